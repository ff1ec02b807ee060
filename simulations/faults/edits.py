"""Generates the runs of `edits`, `sagas`, `mistakes` and similar workloads: crashes, deploys and rollbacks."""

from __future__ import annotations

from typing import Final

from simulations.options import Fault, Options, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_KINDS: Final = ("crash", "crash", "deploy", "deploy", "crash-at", "restore")
_POINTS: Final = ("effect.claimed", "effect.called", "effect.before_record", "effect.recorded")


def generate_edits(seed: int) -> Run:
    """Generate a run with orders for an even seed, and one with payrolls or edited waits for an odd seed."""
    return generate_restarts(seed, ("edits", "payrolls", "edits", "waits")[seed % 4])


def generate_restarts(seed: int, workload: str, *, database_in: int = 5) -> Run:
    """Generate one host with a disk, or in one of `database_in` runs two hosts with a database. 0: in none.

    With epoch durability, each crash is a rollback.
    """
    random = stream(seed, "edits worlds")
    database = bool(database_in and random.chance(1, database_in))
    options = Options(
        seed=seed,
        workload=workload,
        nodes=2 if database else 1,
        spares=0,
        coordinators=1,
        interval_ns=random.between(SECOND, 3 * SECOND),
        lease_ns=1500 * MS,
        takeover_ns=60 * SECOND,
        slice_steps=100,
        markers="in-use",
        deep=False,
        recovery=True,
        turns=database or bool(random.chance(2, 3)),
        elsewhere=database,
        deploys=True,
        leases=True,
        database=database,
        brisk=True,
    )
    faults = []
    at_ns = SECOND
    for _ in range(random.between(2, 4)):
        at_ns += random.between(400 * MS, 1200 * MS)
        fault = Fault(kind=random.pick(_KINDS), at_ns=at_ns, for_ns=log_uniform(random, 20 * MS, 200 * MS))
        if fault.kind == "crash-at":
            fault.point = random.pick(_POINTS)
        else:
            fault.who = random.pick(names_of(options))
        faults.append(fault)
    options.faults_ns = at_ns + 500 * MS
    return Run(options=options, faults=faults)
