"""Generates the runs of `--workload fleet`: small clusters with logs in a database, whose hosts vanish or are isolated.

`simulations.faults.hosts` implements the fault kinds, and says what `rate` and `nth` mean for each.

Run options: `settled` (an operator decides steps in doubt), `refuse` (no automatic fallback from a corrupt epoch),
`deep` (verification also reads chunks), `by_hand` (rollbacks are manual), `disk` (the store is on a disk that may
fail).
"""

from __future__ import annotations

from typing import Final

from simulations.faults.swarm import generate_faults, generate_swarm_run
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_WORKLOADS: Final = ("orders", "orders", "calls", "customers")
_EXTRA_KINDS: Final = (
    "crash",
    "crash-leader",
    "cut",
    "cut-control",
    "deploy",
    "go-back",
    "move",
    "pause",
    "pause-coordinator",
    "restore",
    "split-leader",
    "store-fail",
    "store-stuck",
    "twin",
)
"""General fault kinds that may be added to the host losses."""
_NOT_IN_A_DATABASE: Final = ("local-lost", "local-rot", "local-fails")


def generate_fleet(seed: int) -> Run:
    """Generate a run in which at least one host is lost for longer than `takeover_after`."""
    random = stream(seed, "fleet worlds")
    workload = random.pick(_WORKLOADS)
    turns = bool(random.chance(3, 4))
    options = generate_swarm_run(
        seed, recovery=True, workload=workload, turns=turns, elsewhere=True, deploys=True
    ).options
    options.database = options.leases = True
    options.by_hand = options.refuse = options.settled = options.disk = options.deep = False
    options.nodes, options.spares, options.coordinators = (
        random.pick((2, 2, 3)),
        random.below(3),
        random.pick((1, 1, 3)),
    )
    options.lease_ns, options.takeover_ns = 1500 * MS, log_uniform(random, 10 * MS, SECOND)
    options.faults_ns = log_uniform(random, 5 * SECOND, 8 * SECOND)
    options.tick_ns = max(options.tick_ns, 700 * MS)
    options.burst = 1
    options.interval_ns, options.store_ns = max(options.interval_ns, 700 * MS), min(options.store_ns, 20 * MS)
    options.collects = bool(random.chance(1, 4))
    names = names_of(options)
    at = random.between(SECOND // 2, options.faults_ns // 2)
    faults = generate_faults(options, [kind for kind in _EXTRA_KINDS if random.chance(1, 12)])

    def add(kind: str, at_ns: int, who: str = "", rate: int = 0, least_ns: int = 50 * MS) -> None:
        faults.append(
            Fault(kind=kind, at_ns=at_ns, for_ns=log_uniform(random, least_ns, 6 * SECOND), who=who, rate=rate)
        )

    for _ in range(random.pick((1, 1, 2, 3))):
        who = random.pick(names)
        kind = random.pick(("vanish", "vanish", "cut-off", "crash"))
        add(kind, at, who, least_ns=50 * MS if kind == "vanish" else options.lease_ns)
        if kind == "cut-off" and random.chance(1, 2):
            add("database-down", at + random.below(SECOND), who, least_ns=SECOND)
        at += random.pick((0, 1)) * random.below(2 * SECOND)
    if random.chance(1, 3):
        add("vanish-standing-in", 0, rate=log_uniform(random, 10, 2000))
    if random.chance(1, 4):
        add("database-down", random.below(options.faults_ns), random.pick(("", *names)))
    if random.chance(1, 4):
        start = random.below(options.faults_ns) // 2
        rate = log_uniform(random, 30, 400)
        add("database-unheard", start, rate=rate, least_ns=2 * SECOND)
    if random.chance(1, 4):
        add("vanish-arriving", random.below(at + 1), rate=random.below(2))
    if workload == "customers" and options.spares:
        joiner_random = stream(seed, "fleet joiners")
        rate = log_uniform(joiner_random, 1, 200)
        for_ns = log_uniform(joiner_random, SECOND, 4 * SECOND)
        faults.append(
            Fault(kind="vanish-joining", at_ns=0, for_ns=for_ns, rate=rate, nth=joiner_random.pick((1, 1, 2)))
        )
    restore_random = stream(seed, "fleet restores")
    if workload != "calls" and restore_random.chance(1, 3):
        at_ns = restore_random.below(options.faults_ns // 2)
        for_ns = restore_random.between(50 * MS, 700 * MS)
        faults.append(Fault(kind="restore-in-step", at_ns=at_ns, for_ns=for_ns))
    move_random = stream(seed, "fleet moves")
    if workload == "orders" and turns and move_random.chance(1, 2):
        faults.append(Fault(kind="move-in-claim", at_ns=move_random.below(options.faults_ns // 2), for_ns=300 * MS))
    disaster = stream(seed, "fleet disasters")
    if disaster.chance(1, 6):
        at_ns = disaster.below(options.faults_ns - SECOND)
        for_ns = log_uniform(disaster, 50 * MS, 2 * SECOND)
        age = disaster.pick((0, 1)) * disaster.below(1000)
        nth = disaster.pick((1, 1, 2))
        faults.append(Fault(kind="recover", at_ns=at_ns, for_ns=for_ns, rate=age, nth=nth))
    run = Run(options=options, faults=faults)
    kept = (fault for fault in run.faults if fault.kind not in _NOT_IN_A_DATABASE)
    run.faults = sorted(kept, key=lambda fault: (fault.at_ns, fault.kind))
    return run
