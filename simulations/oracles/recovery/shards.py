"""I50 for the workload `customers`: an agent on demand begins once, and moves of its shard lose and double nothing.

The ghost log judges each cut, handover and restore of these agents, as of all others. This judge reads what the agents
themselves have counted.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.scheduling.timers import is_tick
from protocol.offline.reader import EpochReader
from protocol.shards import SHARDS
from simulations.oracles.delivery.calls import messages_in
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster

SETTLED_NS: Final = 150 * SECOND
"""More than twice the longest pause between two attempts to release shards."""


class ShardJudge:
    """The judge of one run."""

    def __init__(self) -> None:
        self._noted: list[Violation] = []
        self.charges: dict[str, str] = {}
        """What was paid -> its token."""

    def expect(self, holds: bool, otherwise: str, invariant: str = "I50") -> None:  # noqa: FBT001 - as assert
        """Note a violation. Raised in a handler, it would count as the failure of its turn."""
        if not holds:
            self._noted.append(Violation(invariant, otherwise))

    def raise_noted(self) -> None:
        """Raise the first violation that was noted."""
        if self._noted:
            raise self._noted[0]

    def charged(self, what: str, token: str) -> None:
        """The bank has made a charge."""
        self.expect(what not in self.charges, f"{what} is paid as {self.charges.get(what)}, and as {token}", "I29")
        self.charges[what] = token

    def check_epoch(self, cluster: SimulatedCluster, epoch: int) -> None:
        """Each shard is in the epoch once. Each visit that was sent has been handled, or is on its way once.

        Raises:
            Violation: I50, I29.
        """
        reader = EpochReader.open(cluster.store.meant, epoch)
        rows = [member.shards for member in reader.manifest.members if member.shards]
        for cls in cluster.workload.hosted:
            numbers = sorted(number for row in rows for number in row.numbers(cls.kind))
            self.expect(numbers == [*range(SHARDS)], f"epoch {epoch} has not each shard of {cls.kind} once")
        sent: Counter[tuple[str, str, int]] = Counter()
        found: Counter[tuple[str, str, int]] = Counter()
        for agent in reader.agents():
            state = reader.state(agent).fields
            sent.update((agent, to, n + 1) for to, count in state.get("sent", {}).items() for n in range(count))
            found.update((by, agent, n + 1) for by, count in state.get("got", {}).items() for n in range(count))
        for message in messages_in(reader):
            if message.type == "Visit" and (number := msgspec.msgpack.decode(message.body).get("number")):
                found[message.source, message.target, number] += 1
        self.expect(
            sent == found, f"epoch {epoch} lacks the visits {[*sent - found]}, and has {[*found - sent]} too many"
        )
        self.raise_noted()

    def demand_settled(self, cluster: SimulatedCluster) -> None:
        """In a healed world all work ends, and the hosts have equal shares.

        Raises:
            LivenessViolation: I50.
        """
        end = cluster.world.now + SETTLED_NS
        while problem := _unsettled(cluster):
            if cluster.world.now >= end:
                raise LivenessViolation("I50", problem)
            cluster.world.run(cluster.world.now + SECOND // 2)


def _unsettled(cluster: SimulatedCluster) -> str:
    if not cluster.all_members():
        return "not all are members"
    lives = cluster.lives.values()
    for cls in cluster.workload.hosted:
        counts = [life.ghost.shards.count(cls.kind) for life in lives]
        if sum(counts) != SHARDS or max(counts) - min(counts) >= len(counts):
            return f"the hosts have {counts} shards of {cls.kind}"
    waiting = [
        " ".join((host.id, *(each.reason for each in host.retrying())))
        for life in lives
        for host in life.ghost.sleep.hosts()
        if host.unhandled() or not all(is_tick(each[2]) for each in host.timers)
    ]
    waiting += [target for life in lives for target, _ in life.ghost.unrouted]
    return f"messages still wait for {waiting}" if waiting else ""
