"""Collects the members' load reports, and runs the policy ``rebalance=auto``.

A plan always fits the measurements that it was made from, even if they are noise. So the policy carries a plan out only
after it would also have helped in each of the next `_CONFIRMATIONS` windows. It starts at `_SKEW_MAX`, well above what
plans aim for. Together these rules keep shards from moving back and forth.

Nothing here is replicated. A new leader measures again, and the ledger has the moves that were already decided.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.leader.load_plan import HostLoad, Move, gain, plan_moves
from coordinator.ledger.commands import ReserveCommand
from protocol.control.load import WINDOW_NS, LoadReport
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.leases import Lease

_SKEW_MAX: Final = 1.25
"""The policy tolerates a host with this multiple of the mean load."""
_LOAD_MIN: Final = 0.1
"""A host with less load needs no relief, however idle the others are."""
_CONFIRMATIONS: Final = 2
_CONFIRMED_GAIN: Final = 0.1


class AutoRebalance:
    """The policy's decisions for one placement."""

    def __init__(self) -> None:
        self._candidate: list[Move] = []
        self._gain_required = _CONFIRMED_GAIN
        self._confirmations = 0

    def observe(self, hosts: Mapping[str, HostLoad]) -> list[Move]:
        """Take the loads of the next window, and return the moves to make now."""
        loads = [host.total for host in hosts.values()]
        if not loads or max(loads) <= max(_LOAD_MIN, _SKEW_MAX * sum(loads) / len(loads)):
            self._candidate = []
        elif gain(hosts, self._candidate) < self._gain_required:
            self._candidate = plan_moves(hosts)
            self._gain_required = max(_CONFIRMED_GAIN, gain(hosts, self._candidate) / 2)
            self._confirmations = 0
        else:
            self._confirmations += 1
            if self._confirmations >= _CONFIRMATIONS:
                return self._candidate
        return []


class LoadBalancer:
    """Part of `Leader`."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._policy = AutoRebalance()
        self._placement: dict[str, Shards] = {}
        """What `_policy` has observed."""
        self._observe_at = 0
        self._reserved = NO_SHARDS
        self._reserved_since = 0

    def reported(self, lease: Lease, report: LoadReport, now: int) -> None:
        """Record a member's load, and consult the policy once per window."""
        lease.load = report
        context = self._context
        if context.ledger.policy.rebalance == "off" or now < self._observe_at:
            return
        hosts = self.measured(now, WINDOW_NS)
        if isinstance(hosts, str):
            return
        self._observe_at = now + WINDOW_NS
        placement = {name: context.ledger.state.participants[name].shards for name in hosts}
        if placement != self._placement:
            self._placement = placement
            self._policy = AutoRebalance()
        moves = self._policy.observe(hosts)
        if moves and not context.proposals.full and not context.proposals.busy("reserve"):
            context.propose(("reserve",), self.command(moves))

    def measured(self, now: int, window_ns: int = 0) -> dict[str, HostLoad] | str:
        """Return the loads of the hosts that take shards, measured for at least `window_ns`, or why there are none."""
        ledger = self._context.ledger
        topology = ledger.state.topology
        if topology.leaving or ledger.participants.topology_is_stale:
            return "hosts are joining, leaving or handing shards over"
        reserved = Shards.union(member.reserved for member in topology.members if member.reserved)
        if reserved != self._reserved:
            self._reserved = reserved
            self._reserved_since = now
        # Shards that have not moved within a window are stuck. Plans then leave them alone.
        if reserved and now < self._reserved_since + WINDOW_NS:
            return f"{reserved} are still moving"
        hosts = {}
        for member in topology.members:
            if not member.shards or member.cordoned:
                continue
            lease = self._context.leases.lease(member.session)
            report = None if lease is None else lease.load
            if report is None or report.held != member.shards or report.window_ns < window_ns:
                return f"{member.id} has not reported the load of its current shards yet"
            loads = dict(report.shards)
            movable = member.shards - reserved
            shards = ((kind, number) for kind in movable.kinds for number in movable.numbers(kind))
            hosts[member.id] = HostLoad(report.total, {shard: loads.get(shard, 0.0) for shard in shards})
        return hosts

    def command(self, moves: Sequence[Move]) -> ReserveCommand:
        """Return the command that starts these moves."""
        state = self._context.ledger.state
        reservations = tuple(
            (state.participants[target].session, Shards.of(move.shard for move in moves if move.target == target))
            for target in sorted({move.target for move in moves})
        )
        return ReserveCommand(topology=state.topology.version, reservations=reservations)
