"""Generates runs in which a host is partitioned from the cluster and replaced, but can still call the external bank.

Run options: `settled` (an operator decides steps in doubt), `deep` (verification also reads chunks), `by_hand`
(rollbacks are manual), `disk` (the store is on a disk that may fail).
"""

from __future__ import annotations

from typing import Final

from simulations.faults.swarm import generate_faults, generate_swarm_run
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

CUT_OFF_ONE_OF: Final = 3
"""One in this many seeds with external services gets such a run."""
_EXTRA_KINDS: Final = (
    "crash",
    "crash-leader",
    "pause",
    "pause-coordinator",
    "split-leader",
    "store-fail",
    "store-stuck",
)
"""Fault kinds that may be added to the partition."""


def generate_partitioned_host(seed: int) -> Run:
    """Generate an `orders` run in which one host is partitioned for longer than its takeover takes."""
    random = stream(seed, "cut off")
    turns = bool(random.chance(1, 2))
    options = generate_swarm_run(
        seed, recovery=True, workload="orders", turns=turns, elsewhere=True, deploys=False
    ).options
    options.leases, options.own_ledgers = True, bool(random.chance(3, 4))
    options.by_hand = options.settled = options.disk = options.deep = False
    options.spares = 0
    options.lease_ns = 1500 * MS
    options.faults_ns = 13 * SECOND
    options.takeover_ns = log_uniform(random, 10 * MS, 2 * SECOND)
    options.tick_ns = max(options.tick_ns, 500 * MS)
    options.burst = 1
    who = random.pick(names_of(options))
    at = random.between(3 * SECOND // 2, 3 * SECOND)
    remaining_ns = options.faults_ns - at
    faults = [Fault(kind=kind, at_ns=at, for_ns=remaining_ns, who=who) for kind in ("block-control", "partition")]
    if random.chance(2, 3):
        # The host loses the store at any time until the takeover, so its last lease renewal may just precede the fence.
        lost_at = at + random.below(options.lease_ns + options.takeover_ns + 500 * MS)
        faults.append(Fault(kind="store-down", at_ns=lost_at, for_ns=remaining_ns, who=who))
    faults += generate_faults(options, [kind for kind in _EXTRA_KINDS if random.chance(1, 8)])
    return Run(options=options, faults=sorted(faults, key=lambda fault: (fault.at_ns, fault.kind)))
