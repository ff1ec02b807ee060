"""The fault `recover`: all coordinators lose their data, and an operator runs `cleancut recover`.

The ledger's backup in the store is `Fault.rate` milliseconds old. If `Fault.nth` is 2, the store counts as restored
from a backup: all participants roll back, and the database has lost the completed steps of the `orders` workload.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger import Ledger, recovery
from coordinator.ledger.records import SEALED
from coordinator.runtime.disasters.copies import copy_of
from coordinator.runtime.disasters.recovery import rebuild_ledger
from simulations.world.event_queue import MS
from simulations.world.storage.offline import without_files_and_threads

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.faults.injection import Injector
    from simulations.options import Fault


def recover(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Schedule the fault. Return False, because it is counted only when it takes effect."""
    world = cluster.world
    random = cluster.fleet.random
    log = cluster.log

    def strike(copied: int) -> None:
        if cluster.healing:
            return
        history = cluster.oracles.history
        # Wait for in-flight manifests: a real operator stops the coordinators before the command reads the store.
        if history.applied < len(log.entries) or SEALED in history.states.values() or not history.recoverable:
            world.after(20 * MS, random, strike, copied if history.recoverable else len(log.entries))
            return
        _rebuild_ledger(cluster, fault, len(log.entries) if not fault.rate else copied)
        injector.count(fault.kind)

    world.after(fault.rate * MS, random, strike, len(log.entries))
    return False


def _rebuild_ledger(cluster: SimulatedCluster, fault: Fault, copied: int) -> None:
    log = cluster.log
    loses_steps = fault.nth == 2
    is_stable = cluster.all_members() and log.leader is not None and not log.leader.ledger.state.topology.leaving
    must_continue = is_stable and copied == len(log.entries) and not loses_steps
    for name in log.names:
        cluster.crash_coordinator(name, fault.for_ns)
    old = Ledger(cluster.name)
    copy = Ledger(cluster.name)
    for entry in log.entries[:copied]:
        old.apply(entry)
    copy.load(copy_of(old.state).ledger)
    at = cluster.wall("")
    with without_files_and_threads():
        rebuilt = rebuild_ledger(
            cluster.store.as_written, cluster.keys, cluster.name, [copy], lambda *_: None, at=at, put_back=loses_steps
        )
    state = rebuilt.ledger.state
    recovery.mark_gap(state, recovery.Evidence(horizon=rebuilt.horizon), at=at)
    # A paired order, or a customer's second visit, may be paid by a different turn after the rollback. A resolver could
    # find that payment only by a step key, so those records are kept.
    if loses_steps and cluster.options.workload == "orders":
        for rows in cluster.fleet.server.tables.steps.rows.values():
            done = [row for row in rows.values() if (row.kind, row.state) == ("step", "done")]
            for token in [row.token for row in done if b"pair " not in row.data]:
                del rows[token]
                cluster.probes.hit("recover.step_lost")
    log.term = state.term
    for name in log.names:
        cluster.keep_dump(name, (copy_of(state, recovered_at=at).ledger, len(log.entries)))
    cluster.oracles.history.recovered(rebuilt.ledger, must_go_on=must_continue)
    cluster.probes.hit("recover.went_back" if state.leap is None else "recover.went_on")
