"""Generates the runs of `--workload one-url`: small fleets whose workers elect their leader through the database.

Run options: `brisk` (the leader acts as in database mode), `one_url` (database mode, with a coordinator in each
worker).
"""

from __future__ import annotations

from typing import Final

from protocol.limits import LEAD_NS
from simulations.faults.failovers import generate_failover
from simulations.faults.fleet import generate_fleet
from simulations.options import LEADER, Fault, Run
from simulations.oracles.election import STEP_DOWN_NS
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

FAILOVER_EVERY: Final = 16
"""Every n-th seed measures a failover with the default silence timeout."""
_BUSY_ONE_OF: Final = 10
"""One in this many two-node runs keeps its fleet workload. The rest use `ring`, at a fifth of the cost."""
_LONELY_ONE_OF: Final = 100
"""In one in this many runs, the leader can reach only the database for a long time."""
# "twin" freezes a participant and starts a second process with its name.
_EXCLUDED_KINDS: Final = ("recover", "split-leader", "twin", "pause-coordinator", "crash-leader")
# Repeats add weight. "vanish" removes a host for good, and "cut-off" partitions it from peers and coordinators.
_LEADER_FAULTS: Final = (
    "pause",
    "pause",
    "database-down",
    "database-down",
    "crash",
    "vanish",
    "deploy",
    "cut-off",
    "block-loop",
)
# Failpoints in an epoch's commit, at which the leader crashes or pauses.
_POINTS: Final = (
    "start.applied",
    "seal.before_propose",
    "seal.applied",
    "manifest.before_put",
    "manifest.after_put",
    "commit.applied",
)


def generate_database_mode(seed: int) -> Run:
    """Generate a run based on `generate_fleet`, with faults that target the current leader."""
    run = generate_fleet(seed)
    random = stream(seed, "one url")
    options = run.options
    options.one_url = options.brisk = True
    # Idle channels get no marker at the cut.
    options.markers = "in-use"
    options.lease_ns = LEAD_NS
    options.takeover_ns = MS
    if (seed + 1) % FAILOVER_EVERY == 0:
        return generate_failover(options, seed // FAILOVER_EVERY)
    options.tick_ns, options.interval_ns = max(options.tick_ns, 1500 * MS), max(options.interval_ns, 1500 * MS)
    faults = [fault for fault in run.faults if fault.kind not in _EXCLUDED_KINDS and random.chance(1, 2)]
    if options.nodes > 2 or not random.chance(1, _BUSY_ONE_OF):
        faults = []
        options.workload = "ring"
        options.faults_ns = 4500 * MS
        options.nodes, options.spares = random.pick((1, 2, 2, 2, 2, 2, 2, 3)), random.below(2)
        options.resend_ns = 500 * MS
        options.resend_ns_max = 2 * SECOND
    if random.chance(1, _LONELY_ONE_OF):
        options.workload = "ring"
        options.nodes = 3
        options.spares = 0
        options.coordinators = 3
        options.tick_ns = options.interval_ns = 5 * SECOND
        options.faults_ns = STEP_DOWN_NS + 2 * SECOND
        return Run(options=options, faults=[Fault(kind="cut-off", at_ns=SECOND, for_ns=options.faults_ns, who=LEADER)])
    options.coordinators = options.nodes + options.spares

    def add(kind: str, at_ns: int, **fields: int | str) -> None:
        faults.append(Fault(kind=kind, at_ns=at_ns, for_ns=log_uniform(random, SECOND, 5 * SECOND), **fields))  # type: ignore[arg-type]

    def random_time() -> int:
        return random.between(300 * MS, options.faults_ns - 2500 * MS)

    for _ in range(random.pick((1, 1, 2))):
        if random.chance(1, 4):
            add(random.pick(("crash-at", "pause-coordinator")), random_time(), point=random.pick(_POINTS))
        else:
            add(random.pick(_LEADER_FAULTS), random_time(), who=LEADER)
    if random.chance(1, 4):
        # Database connections break at random.
        add("database-unheard", random_time(), rate=log_uniform(random, 30, 400))
    if random.chance(1, 6):
        add("database-down", random_time())
    if random.chance(1, 6):
        kind = random.pick(("vanish", "crash", "deploy"))
        at_ns = random_time()
        for name in names_of(options):
            add(kind, at_ns, who=name)
    early = stream(seed, "one url beginnings")
    if early.chance(1, 8 if options.workload == "ring" else 2):
        at_ns = early.pick((0, 1)) * early.below(2 * SECOND)
        for_ns = log_uniform(early, SECOND, 4 * SECOND)
        # Lose a host after the ledger has admitted it, but before it learns of that.
        faults.append(Fault(kind="vanish-beginning", at_ns=at_ns, for_ns=for_ns, nth=early.pick((1, 1, 2))))
    run.faults = sorted(faults, key=lambda fault: (fault.at_ns, fault.kind))
    return run
