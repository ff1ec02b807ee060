"""The pure rules of admission: the fair queue, flows, the backlog, pacing and jitter."""

from collections import Counter

import pytest

from participant import Agent, Backoff, Retry
from participant.agents.admission import flows as flow_rules
from participant.agents.admission.backlog import Backlog
from participant.agents.admission.fair_queue import FairQueue, Flow, Group
from participant.agents.admission.flows import Flows
from participant.agents.admission.pacing import pause_ns, paused_until
from participant.agents.admission.turn_queue import TurnQueue
from participant.agents.failures.policies import DEFAULT_RETRY, RetryAfter, decide
from participant.agents.hosting.host import AgentHost
from participant.agents.messaging.messages import MessageRegistry, encode_envelope
from participant.state.fields import CutClock
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.manifest import AgentSnapshot
from protocol.epochs.sleeping_turns import SleepingTurn
from protocol.headers import LABEL
from protocol.ids import AgentId
from protocol.limits import MIB, PACING_BYTES, PACING_PAUSE_NS_MAX


class Job(Agent, kind="job"):
    pass


def message(name: str, tenant: str = "", version: int = 1, source: str = OUTSIDE) -> tuple[Envelope, bytes]:
    headers = ((LABEL + "tenant", tenant),)
    target = AgentId(f"job/{name}")
    envelope = Envelope(name.encode().ljust(16), AgentId(source), target, "Work", version, b"", headers=headers)
    return envelope, encode_envelope(envelope)


def host_of(name: str, tenant: str = "") -> AgentHost:
    host = AgentHost(Job(name), MessageRegistry.of_agents([Job]), CutClock())
    host.deliver(*message(name, tenant))
    return host


def new_queue() -> TurnQueue:
    turns = TurnQueue(Flows(max_steps=8), Backlog())
    turns.flows.on_labels = turns.regroup
    turns.flows.on_open = lambda flow: turns.queue.unblock(flow)  # noqa: PLW0108 - `regroup` replaces the queue
    return turns


def admitted(turns: TurnQueue) -> list[str]:
    return [agent for agent, _ in filter(None, iter(lambda: turns.pop(()), None))]


def serve(flows: list[Flow], count: int) -> list[int]:
    queue: FairQueue[Flow] = FairQueue()
    for flow in flows:
        for _ in range(count):
            queue.push(flow, flow)
    served = Counter(queue.pop(queue.next_flow() or flows[0]) for _ in range(count))
    return [served[flow] for flow in flows]


def test_kinds_get_equal_shares_however_many_tenants_they_have() -> None:
    batch = Group("batch", "Work")
    assert serve([Flow(batch, ("a",)), Flow(batch, ("b",)), Flow(Group("chat", "Say"))], 40) == [10, 10, 20]


def test_lower_priorities_share_an_eighth() -> None:
    assert serve([Flow(Group(str(rank), "Work", priority=rank)) for rank in (-1, 0, 5)], 80) == [5, 5, 70]


def test_a_tenant_at_the_end_of_the_backlog_is_admitted_once_a_limit_names_its_label() -> None:
    turns = new_queue()
    first = host_of("first", "north")
    turns.flows.add("step", first)
    for name, tenant in (("1", "north"), ("2", "north"), ("3", "south")):
        assert turns.defers(*message(name, tenant), crowded=False)
    assert admitted(turns) == []
    turns.flows.add("step", first, ["tenant"])
    assert admitted(turns) == ["job/3"]
    turns.flows.remove("step")
    assert admitted(turns) == ["job/1", "job/2"]


def test_a_label_with_a_value_per_message_does_not_admit_them_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_rules, "QUEUEING_TENANTS_MAX", 2)
    turns = new_queue()
    for name in "ab":
        turns.flows.add(name, host_of(name, name), ["tenant"])
    assert not turns.allows(host_of("c", "c"))
    turns.flows.remove("a")
    assert admitted(turns) == ["job/c"]


def test_an_agent_that_another_one_has_called_does_not_wait() -> None:
    turns = new_queue()
    turns.flows.add("step", host_of("first"))
    called = host_of("called")
    called.deliver(*message("called", version=-1, source="job/first"))
    assert not turns.allows(host_of("other"))
    assert turns.allows(called)
    assert not turns.defers(*message("new", version=-1, source="job/first"), crowded=True)


def test_a_due_turn_that_another_agent_awaits_does_not_wait_for_other_timers() -> None:
    turns = new_queue()
    turns.add_due("job/first", AgentSnapshot(id="job/first"))
    first = host_of("first")
    popped = turns.pop(())
    assert popped is not None
    turns.admit(first, popped[1])
    turns.flows.add("step", first)
    call, _ = message("called", version=-1, source="job/first")
    turns.add_due("job/other", AgentSnapshot(id="job/other"))
    turns.add_due("job/called", AgentSnapshot(id="job/called", waits=SleepingTurn((call,))))
    assert admitted(turns) == ["job/called"]


def test_a_failing_tenant_is_probed_from_both_ends_and_delays_no_other() -> None:
    turns = new_queue()
    turns.breaker.on_release = turns.queue.push
    turns.flows.labels["job"] = ("tenant",)
    for number in range(turns.breaker.threshold):
        turns.breaker.add(number, f"job/failed{number}", turns.flows.of(message("any", "north")[0]))
    for name, tenant in (("1", "north"), ("2", "north"), ("3", "north"), ("4", "south")):
        turns.defers(*message(name, tenant), crowded=True)
    for name in "4132":
        assert admitted(turns) == [f"job/{name}"]
        turns.probe()


def test_pauses_grow_with_the_load_are_finite_and_spare_the_most_loaded_agent() -> None:
    assert pause_ns(MIB, PACING_BYTES, 0) == 0
    assert pause_ns(MIB, 3 * PACING_BYTES, 0) == 256 * pause_ns(MIB, 2 * PACING_BYTES, 0) > 0
    assert pause_ns(MIB, 3 * PACING_BYTES, 3 * PACING_BYTES) == 0
    assert paused_until(0, pause_ns(MIB, 10**15, 0), 5) == 5 + PACING_PAUSE_NS_MAX


def waits(policy: Retry, attempt: int) -> list[int]:
    outcomes = [
        decide(
            policy, agent="job/a", message=message(str(number))[0], data=b"", error=OSError(), attempt=attempt, now=0
        )
        for number in range(50)
    ]
    return [outcome.at for outcome in outcomes if isinstance(outcome, RetryAfter)]


@pytest.mark.parametrize("policy", [DEFAULT_RETRY, Retry()])
def test_default_backoff_has_jitter_that_depends_only_on_the_message(policy: Retry) -> None:
    assert waits(policy, 2) == waits(policy, 2)
    assert len({*waits(policy, 2)}) == 50
    assert all(160_000_000 <= wait <= 200_000_000 for wait in waits(policy, 2))


def test_an_explicit_backoff_is_exact_unless_it_asks_for_jitter() -> None:
    assert {*waits(Retry(backoff=Backoff(first=1)), 1)} == {1_000_000_000}
    with pytest.raises(ValueError, match="jitter"):
        Backoff(jitter=2)
