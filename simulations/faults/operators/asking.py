"""The fault ``ask``: an operator asks for something in the instant in which a process passes a point of the protocol.

`Fault.other` is one of `REQUESTS`, or a wish of `simulations.faults.operators.operator`. `simulations.oracles.refusals` judges the answer.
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
from simulations.faults.operators.requests import Wish
from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from coordinator.leader.events import Effect, Event
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorLife
    from simulations.faults.injection import Injector
    from simulations.options import Run
    from simulations.oracles.refusals import Request

ASKS_ONE_OF: Final = 2
"""One of so many worlds with recovery and faults has such an operator."""
PATIENCE_NS: Final = 3 * SECOND
"""Of a trigger: what the API gives one that does not wait for its epoch."""
REQUESTS: Final = ("restore", "trigger", "abort", "pin", "unpin", "forget")
WISHES: Final = ("move", "swap", "back", "wrong")
_ENTRIES: Final = ("register", "mark-lost", "topology", "adopt", "suspend", "resume", "retire")
ENTRY_POINTS: Final = tuple(f"entry.{kind}.{step}" for kind in _ENTRIES for step in ("proposed", "applied"))
"""Points of entries that change who is there, or what is kept. The product has no failpoints at them."""
_COMES_AND_GOES: Final = ENTRY_POINTS[:6]
_RACES: Final = (
    *(("seal.before_propose", "restore"),) * 4,
    ("seal.before_propose", "abort"),
    ("commit.before_propose", "pin"),
    ("start.before_propose", "trigger"),
    ("rollback.before_propose", "restore"),
    ("rollback.applied", "trigger"),
)
"""Points with a request that depends on what is on its way there. A draw from all points would seldom bring them together."""
_CAUSES: Final = ("crash", "deploy", "give-up", "gone", "grow", "leave", "rename", "stop", "takeover")
"""Faults by which a participant comes or goes."""


def add_asks(run: Run) -> None:
    """Add requests at points of epochs and rollbacks, and at those of participants that come and go."""
    from simulations.faults.points import POINTS, RECOVERY_POINTS

    options = run.options
    options.refusals = True
    if options.own_ledgers:
        return  # the judges of steps cannot follow an agent that an operator takes away from its effect ledger
    random = stream(options.seed, "asks")
    anywhere = [
        each for each in (*POINTS, *RECOVERY_POINTS, *ENTRY_POINTS) if not each.startswith(("journal.", "file."))
    ]
    # Customers could not tell whom they mean while two agents swap their names.
    wishes = [each for each in WISHES if options.elsewhere and (each, options.workload) != ("swap", "orders")]
    anything = ("restore", "restore", "trigger", *REQUESTS, *wishes)
    asks = [(random.between(SECOND // 2, options.faults_ns // 2), *random.pick(_RACES)) for _ in range(2)]
    asks += [(random.below(options.faults_ns), random.pick(anywhere), random.pick(anything)) for _ in range(3)]
    causes = [max(0, fault.at_ns - 1) for fault in run.faults if fault.kind in _CAUSES]
    # At the start all participants come.
    asks += [(at, random.pick(_COMES_AND_GOES), random.pick(anything)) for at in (0, *causes[:3])]
    run.faults += [
        Fault(kind="ask", at_ns=at, point=point, other=what, rate=random.below(1000)) for at, point, what in asks
    ]
    run.faults.sort(key=lambda fault: (fault.at_ns, fault.kind))


def pass_entry_points(life: CoordinatorLife, event: Event, effects: tuple[Effect, ...]) -> None:
    """Pass the `ENTRY_POINTS` of one step of a coordinator's machine."""
    if type(event) is CommandApplied and life.machine.leading:
        kind = life.cluster.log.commands[life.applied - 1]["kind"]
        if kind in _ENTRIES:
            life.point(f"entry.{kind}.applied")
    for effect in effects:
        if type(effect) is Propose and effect.command.kind in _ENTRIES:
            life.point(f"entry.{effect.command.kind}.proposed")


def ask(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Ask when the fault's point is passed, or now if it has none. It counts when the operator asks."""
    name = f"ask-{fault.at_ns}-{fault.rate}"

    def strike(who: str) -> None:
        # A coordinator that passes the point is asked itself, also if another one leads by now.
        life = cluster.log.lives.get(who) or cluster.log.leader
        if cluster.healing or life is None or not life.alive:
            return
        injector.count("ask")
        if fault.other in WISHES:
            cluster.operator.wants(Wish(kind=fault.other, variant=fault.rate))
        else:
            life.enter(life.feed, _request(cluster, fault, name))
        cluster.operator.hurry(life)  # also renames and give-ups that have waited for this participant

    if fault.other not in WISHES or cluster.options.elsewhere:
        if fault.other in ("restore", *WISHES) and fault.rate % 4:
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
    """Ask for a restore with a wrong map. The leader reads the manifest for it, so it proposes the next restore without delay."""
    leader = cluster.log.leader
    if leader is not None:
        request = RestoreRequested(
            request=f"{name}-mistyped", epoch=None, reason=name, renames=(("no/such", "no/other"),)
        )
        cluster.operator.asked[name] = (Wish(kind="wrong"), request)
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
