"""The ``ask`` fault: an operator sends a request just as a process passes a failpoint, to provoke races.

`Fault.other` is one of `REQUESTS`, which are sent directly, or of `GOALS`, which are goals that
`simulations.faults.operators.operator` retries. `Fault.rate` is a random number that picks the request's arguments.
`simulations.oracles.refusals` checks the response.

Run option: `elsewhere` (agents move between hosts).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.leader.events import (
    AbortRequested,
    CommandApplied,
    EpochTriggered,
    ForgetRequested,
    PinRequested,
    Propose,
    RestoreRequested,
    UnpinRequested,
)
from simulations.faults.operators.operator import REASON
from simulations.faults.operators.requests import Goal
from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from coordinator.leader.events import Effect, Event
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.faults.injection import Injector
    from simulations.options import Run
    from simulations.oracles.refusals import Request

ASKS_ONE_OF: Final = 2
"""One in this many runs with recovery and faults has these requests."""
PATIENCE_NS: Final = 3 * SECOND
"""Timeout of an epoch trigger. The API uses the same for a request that does not wait for its epoch."""
REQUESTS: Final = ("restore", "trigger", "abort", "pin", "unpin", "forget")
GOALS: Final = ("move", "swap", "back", "wrong")
_ENTRIES: Final = ("register", "mark-lost", "topology", "adopt", "suspend", "resume", "retire")
ENTRY_POINTS: Final = tuple(f"entry.{kind}.{step}" for kind in _ENTRIES for step in ("proposed", "applied"))
"""Simulator-only failpoints at ledger entries that change membership or retention."""
_MEMBERSHIP_POINTS: Final = ENTRY_POINTS[:6]
_RACES: Final = (
    *(("seal.before_propose", "restore"),) * 4,
    ("seal.before_propose", "abort"),
    ("commit.before_propose", "pin"),
    ("start.before_propose", "trigger"),
    ("rollback.before_propose", "restore"),
    ("rollback.applied", "trigger"),
)
"""(failpoint, request) pairs that race with each other. Uniform sampling would rarely produce them."""
_CAUSES: Final = ("crash", "deploy", "give-up", "gone", "grow", "leave", "rename", "stop", "takeover")
"""Fault kinds that make a participant join or leave."""


def add_asks(run: Run) -> None:
    """Add operator requests at the failpoints of epochs, rollbacks and membership changes."""
    from simulations.faults.points import POINTS, RECOVERY_POINTS

    options = run.options
    options.refusals = True
    if options.own_ledgers:
        return  # the step oracles cannot follow an agent that is moved away from its effect ledger
    random = stream(options.seed, "asks")
    points = [
        point for point in (*POINTS, *RECOVERY_POINTS, *ENTRY_POINTS) if not point.startswith(("journal.", "file."))
    ]
    # During a name swap, it would be ambiguous which agent a customer's order is for.
    goals = [goal for goal in GOALS if options.elsewhere and (goal, options.workload) != ("swap", "orders")]
    requests = ("restore", "restore", "trigger", *REQUESTS, *goals)
    asks = [(random.between(SECOND // 2, options.faults_ns // 2), *random.pick(_RACES)) for _ in range(2)]
    asks += [(random.below(options.faults_ns), random.pick(points), random.pick(requests)) for _ in range(3)]
    causes = [max(0, fault.at_ns - 1) for fault in run.faults if fault.kind in _CAUSES]
    # Time 0 is included because all participants join at startup.
    asks += [(at, random.pick(_MEMBERSHIP_POINTS), random.pick(requests)) for at in (0, *causes[:3])]
    run.faults += [
        Fault(kind="ask", at_ns=at, point=point, other=request, rate=random.below(1000)) for at, point, request in asks
    ]
    run.faults.sort(key=lambda fault: (fault.at_ns, fault.kind))


def pass_entry_points(process: CoordinatorProcess, event: Event, effects: tuple[Effect, ...]) -> None:
    """Pass the `ENTRY_POINTS` of one step of a coordinator's machine."""
    if type(event) is CommandApplied and process.machine.leading:
        kind = process.cluster.log.commands[process.applied - 1]["kind"]
        if kind in _ENTRIES:
            process.point(f"entry.{kind}.applied")
    for effect in effects:
        if type(effect) is Propose and effect.command.kind in _ENTRIES:
            process.point(f"entry.{effect.command.kind}.proposed")


def ask(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Send the request at the fault's failpoint, or now if it has none. The fault is counted when it is sent."""
    name = f"ask-{fault.at_ns}-{fault.rate}"

    def strike(who: str) -> None:
        # Ask the coordinator that passed the failpoint, even if it is no longer the leader.
        process = cluster.log.processes.get(who) or cluster.log.leader
        if cluster.healing or process is None or not process.alive:
            return
        injector.count("ask")
        if fault.other in GOALS:
            cluster.operator.add_goal(Goal(kind=fault.other, variant=fault.rate))
        else:
            process.enter(process.feed, _request(cluster, fault, name))
        cluster.operator.advance_goals(process)  # also retries the goals that were waiting for this participant

    if fault.other not in GOALS or cluster.options.elsewhere:
        if fault.other in ("restore", *GOALS) and fault.rate % 4:
            _mistype(cluster, name)
        random = stream(cluster.options.seed, name)
        # The log may reorder entries that are proposed together, so wait until the first one is well on its way.
        delay = min(cluster.options.latency_ns, 2 * MS) if "propose" in fault.point else 0
        if fault.point:
            cluster.probes.arm(fault.point, fault.nth, lambda who: cluster.world.after(delay, random, strike, who))
        else:
            strike("")
    return False


def _mistype(cluster: SimulatedCluster, name: str) -> None:
    """Request a restore with an invalid rename. This loads the manifest, so the next restore is proposed at once."""
    leader = cluster.log.leader
    if leader is not None:
        request = RestoreRequested(
            request=f"{name}-mistyped", epoch=None, reason=name, renames=(("no/such", "no/other"),)
        )
        cluster.operator.asked[name] = (Goal(kind="wrong"), request)
        leader.enter(leader.feed, request)


def _request(cluster: SimulatedCluster, fault: Fault, name: str) -> Request:
    newest = max(cluster.oracles.history.states, default=1)
    savepoint = f"kept-{fault.rate % 2}"
    match fault.other:
        case "trigger":
            return EpochTriggered(request=name, reason="an operator", patience_ns=PATIENCE_NS)
        case "abort":
            return AbortRequested(request=name, epoch=newest, reason=REASON)
        case "pin":
            return PinRequested(request=name, epoch=max(1, newest - fault.rate % 3), name=savepoint)
        case "unpin":
            return UnpinRequested(request=name, name=savepoint)
        case "forget":
            return ForgetRequested(
                request=name, participant=cluster.participants[fault.rate % len(cluster.participants)]
            )
        case _:
            return RestoreRequested(request=name, epoch=None, reason=REASON)
