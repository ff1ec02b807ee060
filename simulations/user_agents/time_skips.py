"""Advances virtual time to distant timers in runs that start from a recorded epoch (a `Moment`).

Simulating an hour of heartbeats is too expensive. Instead, once the faults have ended and the agents are idle, all
machines are suspended until a timer is due. This is a *leap*. Each leap targets a category of timer that the run has
not leapt to yet. A category is a label such as "the timer Remind of order".

With odd seeds, the simulated users also postpone answering questions and settling steps, so timers can fire first.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from protocol.offline.reader import EpochReader
from simulations.oracles.liveness import require_all_members, require_commits
from simulations.user_agents.environment import POLL_NS, THINK_NS_MAX
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from protocol.envelope import Envelope
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

IDLE_WAIT_NS_MAX: Final = 10 * SECOND
"""How long to wait for agents to become idle. Busy agents get no leap, since it would time out their steps."""


def timer_of(message: Envelope) -> str:
    """Return the category label of a timer message."""
    return of_kind(f"the timer {message.type}", message.target)


def of_kind(event: str, agent: str) -> str:
    """Return a category label that covers all agents of this agent's kind."""
    return f"{event} of {agent.partition('/')[0]}"


ANSWER: Final = "the answer to a question"
TIMEOUT: Final = "the timeout of a question"
SLEEP: Final = "the end of a ctx.sleep"
RECEIVE: Final = "the timeout of a ctx.receive"


def awaited_in(reader: EpochReader) -> dict[str, list[int]]:
    """Map each category that an epoch's agents wait for to the remaining times in ns. Answers have no due time."""
    awaited: defaultdict[str, list[int]] = defaultdict(list)
    for agent in reader.agents():
        for remaining_ns, message in reader.timers(agent):
            awaited[timer_of(message)].append(remaining_ns)
        record = reader.agent_snapshot(agent)
        if (turn := record.waits) is not None and (turn.sleeps or turn.receives) and turn.until is not None:
            awaited[of_kind(RECEIVE if turn.receives else SLEEP, agent)].append(turn.until - reader.timers_age(agent))
        for question in reader.questions(agent):
            awaited.setdefault(of_kind(ANSWER, agent), [])
            if question.left_ns >= 0:
                awaited[of_kind(TIMEOUT, agent)].append(question.left_ns)
    return awaited


class TimeSkips:
    """The leaps of one run.

    Attributes:
        cut: The newest epoch, and the virtual time at which it was checked.
        sleeps: Category -> the end time of each ``ctx.sleep``, and the deadline of each ``ctx.receive``.
        awaited: All categories that agents were seen to wait for.
        made: The categories already leapt to.
    """

    def __init__(self, seed: int, leaps_max: int) -> None:
        self._leaps_max = leaps_max
        self._random = stream(seed, "leaps")
        self._slow = bool(leaps_max and seed % 2)
        self._postponed: dict[str, bool] = {}
        self.cut: tuple[int, int] | None = None
        self.sleeps: defaultdict[str, list[int]] = defaultdict(list)
        self.awaited: set[str] = set()
        self.made: set[str] = set()

    def may_decide(self, token: str) -> bool:
        """Return False while the simulated user is postponing the question or step with this id."""
        if self._slow and token not in self._postponed:
            self._postponed[token] = bool(self._random.chance(3, 4))
        return not self._postponed.get(token)

    def perform(self, cluster: SimulatedCluster) -> None:
        """Perform the leaps after all faults have ended, then release all postponed decisions."""
        for left in range(self._leaps_max, 0, -1):
            dues = sorted(
                (min(times), category, times)
                for category, times in self._due_times(cluster).items()
                if category not in self.made
            )
            if dues and _wait_until_idle(cluster):
                # With more categories than leaps, one leap may pass several of them.
                _, category, times = dues[self._random.below(max(1, len(dues) - left + 1))]
                self.made.add(category)
                cluster.world.leap(
                    max(cluster.world.now, max(times) if self._random.chance(1, 2) else self._random.pick(times))
                )
                _work(cluster)
                self._decide(cluster, everybody=False)
            elif not self._decide(cluster, everybody=True):
                break
        self._slow = False
        self._decide(cluster, everybody=True)

    def _due_times(self, cluster: SimulatedCluster) -> dict[str, list[int]]:
        due_times = dict(self.sleeps)
        if self.cut is not None:
            reader = EpochReader.open(cluster.store.as_written, self.cut[0])
            due_times |= {
                category: [self.cut[1] + delay for delay in delays] for category, delays in awaited_in(reader).items()
            }
        self.awaited.update(due_times)
        return {
            category: later
            for category, times in due_times.items()
            if (later := [due for due in times if due > cluster.world.now])
        }

    def _decide(self, cluster: SimulatedCluster, *, everybody: bool) -> bool:
        """Release some or all postponed decisions. Return whether any were released."""
        tokens = [
            token
            for token, postponed in self._postponed.items()
            if postponed and (everybody or self._random.chance(1, 2))
        ]
        self._postponed |= dict.fromkeys(tokens, False)
        if tokens:
            _work(cluster)
        return bool(tokens)


def _wait_until_idle(cluster: SimulatedCluster) -> bool:
    """Wait until no step is running, no message or agent is in transit, and no epoch is open."""

    def rests() -> bool:
        leader = cluster.log.leader
        return (
            leader is not None
            and not leader.ledger.epochs.open()
            and not leader.ledger.state.suspended
            and cluster.all_members()
            and all(_is_quiet(process) for process in cluster.processes.values())
        )

    return cluster.world.run(cluster.world.now + IDLE_WAIT_NS_MAX, until=rests)


def _is_quiet(process: ParticipantProcess) -> bool:
    steps = process.driver and process.driver.steps
    return process.member and not process.machine.outgoing_bytes and not (steps and steps.running)


def _work(cluster: SimulatedCluster) -> None:
    """Let users and agents do the work that is due, then commit an epoch so that the invariants see it."""
    cluster.world.run(cluster.world.now + POLL_NS + THINK_NS_MAX)
    require_all_members(cluster)
    _wait_until_idle(cluster)
    require_commits(cluster, 1)
