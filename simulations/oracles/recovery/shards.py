"""Checks that an on-demand agent is created once and that moving its shard loses or duplicates nothing (I50).

In the `customers` workload, agents send each other numbered `Visit` messages and count those sent and received. This
oracle compares the counts. The general oracles cover these agents' cuts, handovers and restores.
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


class ShardOracle:
    """The oracle's state for one run."""

    def __init__(self) -> None:
        self._deferred: list[Violation] = []
        self.charges: dict[str, str] = {}
        """Charge label -> id of the step that paid it."""

    def expect(self, holds: bool, otherwise: str, invariant: str = "I50") -> None:  # noqa: FBT001 - as assert
        """Record a violation for later. Raising it inside a handler would only fail that turn."""
        if not holds:
            self._deferred.append(Violation(invariant, otherwise))

    def raise_deferred(self) -> None:
        """Raise the first violation that was recorded."""
        if self._deferred:
            raise self._deferred[0]

    def charged(self, charge: str, token: str) -> None:
        """Record a charge and check that it is not a duplicate."""
        self.expect(
            charge not in self.charges, f"{charge} is paid as {self.charges.get(charge)}, and as {token}", "I29"
        )
        self.charges[charge] = token

    def check_epoch(self, cluster: SimulatedCluster, epoch: int) -> None:
        """Each shard is in the epoch once. Each visit that was sent has been handled, or is in flight once.

        Raises:
            Violation: I50, I29.
        """
        reader = EpochReader.open(cluster.store.as_written, epoch)
        rows = [member.shards for member in reader.manifest.members if member.shards]
        for cls in cluster.workload.hosted:
            numbers = sorted(number for row in rows for number in row.numbers(cls.kind))
            self.expect(numbers == [*range(SHARDS)], f"epoch {epoch} does not have each shard of {cls.kind} once")
        sent: Counter[tuple[str, str, int]] = Counter()
        accounted: Counter[tuple[str, str, int]] = Counter()
        for agent in reader.agents():
            state = reader.state(agent).fields
            sent.update((agent, to, n + 1) for to, count in state.get("sent", {}).items() for n in range(count))
            accounted.update((by, agent, n + 1) for by, count in state.get("got", {}).items() for n in range(count))
        for message in messages_in(reader):
            if message.type == "Visit" and (number := msgspec.msgpack.decode(message.body).get("number")):
                accounted[message.source, message.target, number] += 1
        self.expect(
            sent == accounted,
            f"epoch {epoch} lacks the visits {[*sent - accounted]}, and has {[*accounted - sent]} too many",
        )
        self.raise_deferred()

    def require_settled(self, cluster: SimulatedCluster) -> None:
        """Require all work to finish and the shards to be balanced once the faults have ended.

        Raises:
            LivenessViolation: I50.
        """
        deadline = cluster.world.now + SETTLED_NS
        while problem := _unsettled(cluster):
            if cluster.world.now >= deadline:
                raise LivenessViolation("I50", problem)
            cluster.world.run(cluster.world.now + SECOND // 2)


def _unsettled(cluster: SimulatedCluster) -> str:
    if not cluster.all_members():
        return "not all are members"
    processes = cluster.processes.values()
    for cls in cluster.workload.hosted:
        counts = [process.truth.shards.count(cls.kind) for process in processes]
        if sum(counts) != SHARDS or max(counts) - min(counts) > 1:
            return f"the hosts have {counts} shards of {cls.kind}"
    waiting = [
        " ".join((host.id, *(retry.reason for retry in host.retrying())))
        for process in processes
        for host in process.truth.sleep.hosts()
        if host.unhandled() or not all(is_tick(timer[2]) for timer in host.timers)
    ]
    waiting += [target for process in processes for target, _ in process.truth.unrouted]
    waiting += [agent for process in processes for agent in process.truth.sleep.uncreated()]
    return f"messages still wait for {waiting}" if waiting else ""
