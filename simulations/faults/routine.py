"""Generates the runs of `--workload routine`: a fleet on one database that sees only routine events.

The orchestrator carries out these operations one after the other. Pauses and database outages overlap with them.

=============================  =========================================================================================
kind                           what happens
=============================  =========================================================================================
``roll-forward, roll-back``    Up to `nth` workers get the new or the old release, `for_ns` apart. A replacement joins
                               before its predecessor stops, or afterwards under the same id if `other` is ``in-place``.
``scale-up``                   A worker joins.
``scale-down``                 Up to `nth` workers stop at the same time. At least one stays.
``canary``                     A worker with the new release joins, works for `for_ns`, and is killed once it is idle.
``unreachable-joiner``         A worker whose port answers nobody tries to join, and is killed after `for_ns`.
=============================  =========================================================================================
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.policy import PolicySettings
from protocol.limits import EPOCH_DEADLINE_NS, SILENCE_NS
from simulations.options import ADDITIONS, LEADER, Fault, Options, Run
from simulations.workloads.routine.workload import Routine
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.world.prng import Prng

OPERATIONS: Final = ("roll-forward", "roll-back", "scale-up", "scale-down", "canary", "unreachable-joiner")
_PLANS: Final = (
    ("roll-forward",),
    ("roll-forward", "roll-back"),
    ("roll-forward", "roll-back"),
    ("roll-forward", "scale-down"),
    ("scale-up", "scale-down"),
    ("scale-down", "scale-up"),
    ("canary",),
    ("canary", "scale-down"),
    ("canary", "roll-forward"),
)
_WORKER_NAMES: Final = 9
_INTERRUPTION_NS: Final = (SECOND, 5 * SECOND)
"""The length of a pause or a database outage. Two in a row are still shorter than the silence that ends a worker."""


def operate(cluster: SimulatedCluster, fault: Fault, _injector: object) -> bool:
    """Give one of `OPERATIONS` to the orchestrator. Returns False in workloads that have none."""
    if not isinstance(cluster.workload, Routine):
        return False
    cluster.workload.orchestrator.submit(fault)
    return True


def generate_routine(seed: int) -> Run:
    """A run with up to three operations, and up to two pauses or database outages."""
    random = stream(seed, "routine worlds")
    options = _generate_options(seed, random)
    faults = []
    at_ns = SECOND
    for kind in random.pick(_PLANS):
        at_ns += random.between(300 * MS, 2 * SECOND)
        operation = Fault(kind=kind, at_ns=at_ns, for_ns=random.below(3 * SECOND), nth=random.pick((1, 1, 3)))
        if kind.startswith("roll") and random.chance(1, 3):
            operation.other = "in-place"
        faults.append(operation)
    for _ in range(random.pick((0, 1, 1, 2))):
        start_ns = random.between(SECOND, at_ns + 3 * SECOND)
        interruption = Fault(kind="database-down", at_ns=start_ns, for_ns=random.between(*_INTERRUPTION_NS))
        if random.chance(3, 5):
            interruption.kind = "pause"
            interruption.who = random.pick((LEADER, f"p{random.between(1, options.nodes + 1)}"))
        faults.append(interruption)
    if random.chance(1, 10):
        faults.append(Fault(kind="unreachable-joiner", at_ns=SECOND, for_ns=random.between(*_INTERRUPTION_NS)))
    options.faults_ns = max(fault.at_ns + fault.for_ns for fault in faults) + MS
    return Run(options=options, faults=sorted(faults, key=lambda fault: fault.at_ns))


def generate_routine_with_raft(seed: int, *, broker: bool) -> Run:
    """The same run with three separate coordinators. Only the workers' logs are in the database."""
    run = generate_routine(seed)
    options = run.options
    options.one_url = options.brisk = False
    options.coordinators = 3
    options.takeover_ns = PolicySettings().takeover_after_ns
    options.broker = broker
    options.listens = not broker
    random = stream(seed, "routine with raft")
    # Separate coordinators need no route to the workers' ports, so they cannot turn away an unreachable worker.
    run.faults = [fault for fault in run.faults if fault.kind != "unreachable-joiner"]
    for fault in run.faults:
        if fault.who == LEADER:
            fault.kind = random.pick(("pause-coordinator", "crash-leader"))
            fault.who = ""
        elif fault.kind == "database-down" and broker and random.chance(1, 2):
            # A broker that restarts drops every frame.
            fault.kind = "lose"
            fault.rate = 1000
    return run


def _generate_options(seed: int, random: Prng) -> Options:
    nodes = random.pick((2, 2, 2, 3))
    burst = random.pick((1, 1, 3))
    additions = [name for name in ADDITIONS if name != "state-version" and random.chance(1, 2)]
    if stream(seed, "routine state versions").chance(1, 3):
        additions.append("state-version")
    return Options(
        seed=seed,
        workload="routine",
        additions=additions,
        nodes=nodes,
        spares=_WORKER_NAMES - nodes,
        coordinators=_WORKER_NAMES,
        burst=burst,
        tick_ns=burst * 900 * MS,
        interval_ns=random.between(2 * SECOND, 4 * SECOND),
        deadline_ns=EPOCH_DEADLINE_NS,
        lease_ns=SILENCE_NS,
        takeover_ns=MS,
        slice_steps=100,
        markers="in-use",
        deep=False,
        recovery=True,
        turns=True,
        listens=True,
        elsewhere=True,
        deploys=True,
        leases=True,
        database=True,
        one_url=True,
        brisk=True,
    )
