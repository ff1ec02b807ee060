"""Assigns messages to flows, and decides which flows may start more turns. No I/O.

A *flow* is the messages of one type to one kind of agent that belong to one tenant. Tenants are told apart by the
labels that the kind's limits name in ``per=`` and ``fair_by=``.

A flow is closed while enough of its turns have a step that is *queueing*: waiting for a slot, a thread, a permit, a
workspace or a read of the effect ledger. Starting more would only use memory. Other waits never close a flow.
Each tenant may have at least one queueing turn, because a limit can only be fair between steps that have reached it.
A long wait for a permit stops counting (`participant.agents.admission.throttle`).
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Final

from participant.agents.admission.breaker import Breaker
from participant.agents.admission.fair_queue import Flow, Group
from participant.agents.admission.throttle import Line, PermitWait, Throttle
from participant.agents.messaging.message_types import RESERVED_PREFIX
from protocol.envelope import Envelope, priority_of
from protocol.headers import labels_in
from protocol.limits import QUEUEING_TENANTS_MAX, STEPS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping

    from participant.agents.hosting.host import AgentHost

_QUEUEING_SHARE: Final = 8
"""A group's queueing turns are about ``max_steps`` divided by this: enough to refill freed slots immediately."""
_HOOKS_MAX: Final = 3
"""A migration, ``on_start`` and ``on_restored`` can precede an agent's first message."""


@lru_cache(maxsize=1_024)
def _shared_flow(group: tuple[str, str, bool, int]) -> Flow:
    """Return a group's flow without a tenant. Under load, each message asks for several."""
    return Flow(Group(*group))


class Flows:
    """The flows of one participant."""

    def __init__(self, max_steps: int = STEPS_MAX) -> None:
        self.max_steps = max_steps
        self.breaker = Breaker(max_steps)
        self.throttle = Throttle(max_steps)
        self.priorities: dict[str, int] = {}
        """Kind -> its priority."""
        self.labels: dict[str, tuple[str, ...]] = {}
        """Kind -> the labels that identify a tenant. They are learned when a step first waits for a limit."""
        self.queueing: dict[Group, dict[Flow, dict[str, int]]] = {}
        """The number of queueing steps by group, flow and agent, without empty entries."""
        self.paced: dict[Flow, None] = {}
        """Flows that are paused because they send too fast (`participant.agents.admission.pacing`)."""
        self.overloaded: Container[str] = ()
        """Agents with very large mailboxes. Each has its own flows, so pacing its senders does not pause it too."""
        self.on_open: Callable[[Flow], None] = lambda _: None
        """Called when a flow may have opened."""
        self.on_labels: Callable[[], None] = lambda: None
        """Called when a kind has gained a label, which changes the flows of its messages."""
        self.on_retry: Callable[[AgentHost, type[Exception]], None] = lambda _host, _error: None
        """Called when an operator has ended the ``Retry-After`` of an error that an agent got."""
        self._steps: dict[object, tuple[AgentHost, Flow]] = {}

    def of(self, message: Envelope) -> Flow:
        """Return a message's flow."""
        kind = message.target.partition("/")[0]
        is_awaited = message.is_call and not message.is_child_start
        flow = _shared_flow((kind, message.type, is_awaited, priority_of(message, self.priorities.get(kind, 0))))
        if message.target in self.overloaded:
            return Flow(flow.group, (message.target,))
        if kind not in self.labels:
            return flow
        return self.of_tenant(flow.group, labels_in(message.headers))

    def of_tenant(self, group: Group, labels: Mapping[str, str]) -> Flow:
        """Return the flow of a group's messages that have these labels."""
        return Flow(group, tuple(labels.get(name, "") for name in self.labels.get(group.kind, ())))

    def special(self, agent: str, name: str) -> Flow:
        """Return a flow of the agent's kind for work that is not classified by its message."""
        kind = agent.partition("/")[0]
        return _shared_flow((kind, RESERVED_PREFIX + name, False, self.priorities.get(kind, 0)))

    def of_turn(self, host: AgentHost) -> Flow:
        """Return the flow of an agent's current turn. ``on_start`` counts towards the message that it precedes."""
        if host.wake_flow is not None:
            return host.wake_flow
        for message, _ in islice(host.mailbox, _HOOKS_MAX + 1):
            if not message.type.startswith(RESERVED_PREFIX):
                return self.of(message)
        return self.special(host.id, "hooks")

    def is_open(self, flow: Flow) -> bool:
        """Whether a flow may start another turn, provided that `has_capacity` holds for its group."""
        if flow in self.paced or not self.throttle.is_open(flow):
            return False
        tenants = self.queueing.get(flow.group)
        if tenants is None:
            return True
        turns = len(tenants.get(flow, ()))
        # A priority only helps steps that are in the queue when slots become free, which can be all of them at once.
        share = 1 if flow.group.priority > min(self.priorities.values(), default=0) else _QUEUEING_SHARE
        return turns * len(tenants) * share < self.max_steps

    def limited(self) -> dict[Flow, tuple[str, str]]:
        """Return the flows that have a step waiting for a permit, each with the limit and the tenant."""
        return {line.flow: (line.limit, line.tenant) for _, line, _ in self.throttle.waits.values()}

    def has_capacity(self, group: Group) -> bool:
        """Whether a group may start more turns. Otherwise a label with a value per message would admit them all."""
        return len(self.queueing.get(group, ())) < QUEUEING_TENANTS_MAX and self.throttle.has_capacity(group)

    @contextmanager
    def queueing_step(self, host: AgentHost, labels: Iterable[str] = ()) -> Iterator[None]:
        """`add` and `remove` around a wait."""
        step = object()
        self.add(step, host, labels)
        try:
            yield
        finally:
            self.remove(step)

    @contextmanager
    def permit_wait(self, host: AgentHost, labels: Iterable[str], queue: tuple[str, str], since: int) -> Iterator[None]:
        """Like `queueing_step`, for a wait in the `queue` of a limit and a tenant."""
        step = object()
        self.add(step, host, labels)
        flow = self._steps[step][1]
        if host.wake_flow is not None and host.mailbox:
            flow = self.of(host.mailbox[0][0])  # its line must not depend on what has woken it
        self.throttle.add(step, PermitWait(host, Line(flow, *queue), since))
        try:
            yield
        finally:
            self.remove(step)
            self.throttle.remove(step)

    def add(self, step: object, host: AgentHost, labels: Iterable[str] = ()) -> None:
        """Count a step as queueing. `labels` are those by which its limits tell tenants apart."""
        self.remove(step)
        kind = host.id.partition("/")[0]
        known = self.labels.get(kind, ())
        new = sorted({label for label in labels if label and label not in known})
        if new:
            self.labels[kind] = (*known, *new)
            self.queueing.clear()
            for other_step, (other_host, _) in list(self._steps.items()):
                self._count(other_step, other_host)
            self.on_labels()
        self._count(step, host)

    def remove(self, step: object) -> None:
        """Stop counting a step, if it was counted."""
        if step not in self._steps:
            return
        host, flow = self._steps.pop(step)
        tenants = self.queueing[flow.group]
        agents = tenants[flow]
        agents[host.id] -= 1
        if agents[host.id]:
            return
        del agents[host.id]
        if not agents:
            del tenants[flow]
        if not tenants:
            del self.queueing[flow.group]
        self.on_open(flow)

    def _count(self, step: object, host: AgentHost) -> None:
        flow = self.of_turn(host)
        self._steps[step] = host, flow
        agents = self.queueing.setdefault(flow.group, {}).setdefault(flow, {})
        agents[host.id] = agents.get(host.id, 0) + 1


def may_take_slot(held_by_group: int, free: int) -> bool:
    """Whether a group may start another step. One group leaves some slots free, even if its steps never return.

    Source: Choudhury & Hahne 1998, "Dynamic queue length thresholds for shared-memory packet switches".
    """
    return held_by_group < 16 * free
