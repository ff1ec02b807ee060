"""Brings a future of a moment to its later timers, and lets people be slower than these.

An hour of heartbeats is too dear to simulate. So after the faults, while the agents rest, all machines sleep until a timer is
due. Each leap goes to a sort of timer that this run has not been to. In runs with an odd seed, people put decisions off.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from protocol.offline.reader import EpochReader
from simulations.oracles.liveness import demand_all_members, demand_commits
from simulations.user_agents.outside import LOOK_NS, THINK_NS_MAX
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from protocol.envelope import Envelope
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife

REST_NS_MAX: Final = 10 * SECOND
"""Agents that work for longer get no leap, since it would end their steps by their time limits."""


def timer_of(message: Envelope) -> str:
    """A sort of timer, for people."""
    return of_kind(f"the timer {message.type}", message.target)


def of_kind(what: str, agent: str) -> str:
    """Something that all agents of a kind may wait for, for people."""
    return f"{what} of {agent.partition('/')[0]}"


ANSWER: Final = "the answer to a question"
TIMEOUT: Final = "the timeout of a question"
SLEEP: Final = "the end of a ctx.sleep"


def awaited_in(reader: EpochReader) -> dict[str, list[int]]:
    """What the agents of an epoch wait for -> the nanoseconds until each is due. An answer has no time."""
    found: defaultdict[str, list[int]] = defaultdict(list)
    for agent in reader.agents():
        for left, message in reader.timers(agent):
            found[timer_of(message)].append(left)
        record = reader.agent_snapshot(agent)
        if (turn := record.waits) is not None and turn.sleeps and turn.until is not None:
            found[of_kind(SLEEP, agent)].append(turn.until - reader.timers_age(agent))
        for question in reader.questions(agent):
            found.setdefault(of_kind(ANSWER, agent), [])
            if question.left_ns >= 0:
                found[of_kind(TIMEOUT, agent)].append(question.left_ns)
    return found


class Leaps:
    """Those of one run.

    Attributes:
        cut: The newest epoch, and the instant at which it was judged.
        sleeps: Sort -> the instants at which each ``ctx.sleep`` ends.
        awaited: All that agents were seen to wait for.
        made: The sorts to which it has leapt.
    """

    def __init__(self, seed: int, most: int) -> None:
        self._most = most
        self._random = stream(seed, "leaps")
        self._slow = bool(most and seed % 2)
        self._put_off: dict[str, bool] = {}
        self.cut: tuple[int, int] | None = None
        self.sleeps: defaultdict[str, list[int]] = defaultdict(list)
        self.awaited: set[str] = set()
        self.made: set[str] = set()

    def may_decide(self, token: str) -> bool:
        """See `Outside.may_decide`."""
        if self._slow and token not in self._put_off:
            self._put_off[token] = bool(self._random.chance(3, 4))
        return not self._put_off.get(token)

    def go_on(self, cluster: SimulatedCluster) -> None:
        """Make the leaps of a healed world. Afterwards nobody puts anything off."""
        for left in range(self._most, 0, -1):
            dues = sorted((min(at), sort, at) for sort, at in self._dues(cluster).items() if sort not in self.made)
            if dues and _rest(cluster):
                # With more sorts than leaps, some come together.
                _, sort, at = dues[self._random.below(max(1, len(dues) - left + 1))]
                self.made.add(sort)
                cluster.world.leap(
                    max(cluster.world.now, max(at) if self._random.chance(1, 2) else self._random.pick(at))
                )
                _work(cluster)
                self._decide(cluster, everybody=False)
            elif not self._decide(cluster, everybody=True):
                break
        self._slow = False
        self._decide(cluster, everybody=True)

    def _dues(self, cluster: SimulatedCluster) -> dict[str, list[int]]:
        found = dict(self.sleeps)
        if self.cut is not None:
            reader = EpochReader.open(cluster.store.meant, self.cut[0])
            found |= {sort: [self.cut[1] + each for each in left] for sort, left in awaited_in(reader).items()}
        self.awaited.update(found)
        return {sort: later for sort, at in found.items() if (later := [x for x in at if x > cluster.world.now])}

    def _decide(self, cluster: SimulatedCluster, *, everybody: bool) -> bool:
        """Let some people come to what they have put off. Returns whether any did."""
        tokens = [token for token, waits in self._put_off.items() if waits and (everybody or self._random.chance(1, 2))]
        self._put_off |= dict.fromkeys(tokens, False)
        if tokens:
            _work(cluster)
        return bool(tokens)


def _rest(cluster: SimulatedCluster) -> bool:
    """Wait until no step runs, no message or agent is on its way, and no epoch is open."""

    def rests() -> bool:
        leader = cluster.log.leader
        return (
            leader is not None
            and not leader.ledger.epochs.open()
            and not leader.ledger.state.suspended
            and cluster.all_members()
            and all(_is_quiet(life) for life in cluster.lives.values())
        )

    return cluster.world.run(cluster.world.now + REST_NS_MAX, until=rests)


def _is_quiet(life: ParticipantLife) -> bool:
    steps = life.driver and life.driver.steps
    return life.member and not life.machine.outgoing_bytes and not (steps and steps.running)


def _work(cluster: SimulatedCluster) -> None:
    """Let people and agents do what is due, and the rules see it."""
    cluster.world.run(cluster.world.now + LOOK_NS + THINK_NS_MAX)
    demand_all_members(cluster)
    _rest(cluster)
    demand_commits(cluster, 1)
