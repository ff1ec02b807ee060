"""Generates and checks runs in which one worker fails, and must lose its session in time (invariant I82)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.limits import SILENCE_NS
from simulations.options import FOLLOWER, LEADER, Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options

_DEAD_NS: Final = 5 * SECOND
_UNFIT_NS: Final = SILENCE_NS + 10 * SECOND
"""Includes the time until a statement or a request counts as unanswered."""
_SCENARIOS: Final = (
    ("crash", (LEADER,), _DEAD_NS),
    ("crash", (FOLLOWER, LEADER), _DEAD_NS),
    ("unreachable", (FOLLOWER,), _UNFIT_NS),
    ("database-down", (FOLLOWER,), _UNFIT_NS),
    ("database-down", (LEADER,), _UNFIT_NS),
    ("pause", (LEADER,), SILENCE_NS + 2 * SECOND),
)
"""The kind of fault, its victims, and the time within which they are replaced."""
_STAYS_OUT_NS: Final = 3 * SECOND


def generate_failover(options: Options, number: int) -> Run:
    """Turn the options of a `one-url` run into one of the scenarios. Consecutive numbers cover them all."""
    kind, victims, limit_ns = _SCENARIOS[number % len(_SCENARIOS)]
    at_ns = stream(options.seed, "failover").between(4 * SECOND, 6 * SECOND)
    options.workload = "ring"
    options.nodes = options.coordinators = len(victims) + 1
    options.spares = 0
    options.listens = True
    options.broker = False
    options.lease_ns = SILENCE_NS
    options.tick_ns = options.interval_ns = 2 * SECOND
    options.resend_ns = 500 * MS
    options.resend_ns_max = 2 * SECOND
    duration_ns = limit_ns + _STAYS_OUT_NS + SECOND
    options.faults_ns = at_ns + duration_ns
    faults = [Fault(kind="expect-failover", at_ns=at_ns - MS, for_ns=limit_ns, who=victim) for victim in victims]
    faults += [Fault(kind=kind, at_ns=at_ns, for_ns=duration_ns, who=victim) for victim in victims]
    return Run(options=options, faults=faults)


def expect_failover(cluster: SimulatedCluster, fault: Fault, _injector: object) -> bool:
    """Check that a worker has no session after `for_ns`, and does not get a new one while its failure lasts."""
    process = cluster.participant(fault.who)
    if process is None:
        return False

    def check() -> None:
        is_impaired = fault.who in (*cluster.fleet.unreachable, *cluster.fleet.server.down)
        is_stopped = not process.alive or process.asleep is not None
        leader = cluster.log.leader
        if cluster.healing or leader is None or not (is_impaired or is_stopped):
            return  # a shrunk run may lack the failure
        record = leader.ledger.state.participants.get(fault.who)
        is_worker = record is not None and record.live and not record.stands_in
        if record is not None and is_worker and (is_impaired or record.session == process.truth.session):
            raise LivenessViolation("I82", f"{fault.who} has a session {fault.for_ns / 1e9:g} s after it failed")
        cluster.probes.hit("failover.in_time")

    for delay_ns in (fault.for_ns, fault.for_ns + _STAYS_OUT_NS):
        cluster.world.after(delay_ns, cluster.fleet.random, check)
    return True
