"""Sums over many seeds: failures, and what was never reached.

`simulations.sweeps.pool` (processes on this machine) or `simulations.sweeps.dask_cluster` (several machines) run the seeds. A seed gives
the same run everywhere, so the sums do not depend on the place; `Totals.digest` shows that.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from simulations.faults.blocked_loops import add_blocked_loop
from simulations.faults.cut_off import CUT_OFF_ONE_OF, draw_cut_off
from simulations.faults.fleet import draw_fleet
from simulations.faults.left_out import draw_left_out
from simulations.faults.mixed import draw_mixed
from simulations.faults.one_url import draw_one_url
from simulations.faults.operators.asking import ASKS_ONE_OF, add_asks
from simulations.faults.routine import draw_routine
from simulations.faults.ruled import draw_ruled
from simulations.faults.same_way import draw_same_way
from simulations.faults.swarm import draw_faults, draw_rota, draw_run
from simulations.faults.undo import draw_undo
from simulations.faults.waiters import draw_waiters
from simulations.mutants.catalog import MUTANTS
from simulations.options import ASKED_FOR
from simulations.run import CRASH, Outcome, run
from simulations.workloads.catalog import kind_of
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from simulations.options import Options, Run

FAILURES_KEPT: Final = 20
_DIGESTS: Final = 1 << 128
LOST: Final = "ProcessLost"
"""Stands for an invariant if the process that ran the seed has died."""
AMONG_ALL: Final = ("same-way", "long-turns", "cancels", "fleet", "rules", "rota", "routine")
"""The workloads that `--workload all` runs beside the worlds that seeds draw by themselves."""
WITHOUT_RECOVERY_ONE_OF: Final = 6
"""One of so many worlds without recovery keeps its place there."""
_DRAWS: Final[dict[str, Callable[[int], Run]]] = {
    "mixed": draw_mixed,
    "mixed-unchanged": partial(draw_mixed, changes=False),
    "fleet": draw_fleet,
    "one-url": draw_one_url,
    "rules": draw_ruled,
    "rota": draw_rota,
    "waiters": draw_waiters,
    "undo": draw_undo,
    "left-out": draw_left_out,
    "routine": draw_routine,
}


@dataclass(kw_only=True)
class Totals:
    """Sums over many runs."""

    seeds: int = 0
    events: int = 0
    virtual_ns: int = 0
    commits: int = 0
    aborts: int = 0
    recorded: int = 0
    probes: Counter[str] = field(default_factory=Counter)
    """Probe -> seeds in which it was reached."""
    fired: Counter[str] = field(default_factory=Counter)
    """Fault kind -> how often it had an effect."""
    failed: Counter[str] = field(default_factory=Counter)
    """Kind and invariant -> seeds that broke it."""
    kinds: Counter[str] = field(default_factory=Counter)
    """``safety``, ``liveness``, ``crash`` -> seeds."""
    failures: list[Outcome] = field(default_factory=list)
    """Failures of the smallest seeds, in order."""
    _sum: int = 0

    def add(self, outcome: Outcome) -> None:
        """Add an outcome. The order of outcomes makes no difference."""
        self.seeds += 1
        self.events += outcome.events
        self.virtual_ns += outcome.virtual_ns
        self.commits += outcome.commits
        self.aborts += outcome.aborts
        self.recorded += outcome.recorded
        self.probes.update(outcome.probes.keys())
        self.fired.update(outcome.fired)
        if outcome.digest:
            self._sum = (self._sum + int(outcome.digest, 16)) % _DIGESTS
        if not outcome.ok:
            self.kinds[outcome.kind] += 1
            self.failed[f"{outcome.kind} {outcome.invariant}"] += 1
            insort(self.failures, outcome, key=lambda each: each.seed)
            del self.failures[FAILURES_KEPT:]

    @property
    def failures_count(self) -> int:
        """Seeds that failed."""
        return sum(self.kinds.values())

    @property
    def digest(self) -> str:
        """Digest over the events of all runs."""
        return f"{self._sum:032x}"


def drawn(seed: int, mutant: str = "", *, workload: str = "") -> Run:
    """The run of a seed. With a planted bug, the world is one in which that bug can have an effect.

    `workload` asks for one of those that no seed draws by itself.
    """
    planted = MUTANTS.get(mutant)
    if not workload and planted is not None and planted.workload in ASKED_FOR:
        workload = planted.workload
    if workload:
        draw = _DRAWS.get(workload)
        what = draw_same_way(seed, workload) if draw is None else draw(seed)
        what.options.mutant = mutant
        if workload == "fleet" and planted is not None and planted.faults is not None:
            what.faults = [each for each in planted.faults if not isinstance(each, str)]
        what.options.history = bool(planted.world.get("history") if planted else stream(seed, "history").chance(1, 4))
        if not mutant and workload in {"fleet", "rules"}:
            draw_api(what.options)
        return what
    if planted is None:
        what = draw_run(seed)
        if what.options.workload == "orders" and stream(seed, "is cut off").chance(1, CUT_OFF_ONE_OF):
            what = draw_cut_off(seed)
        what.options.leases = what.options.recovery
        draw_api(what.options)
        what.options.sealed = bool(stream(seed, "sealed").chance(1, 6))
        what.options.reader = bool(stream(seed, "reader").chance(1, 4))
        what.options.transports = bool(stream(seed, "has transports").chance(1, 2))
        what.options.history = bool(stream(seed, "history").chance(1, 4))
        what.options.history_refused = what.options.history and bool(stream(seed, "history refused").chance(1, 8))
        what.options.offline = bool(stream(seed, "offline").chance(1, 4))
        what.options.refusals = True
        if what.options.recovery and what.faults and stream(seed, "has asks").chance(1, ASKS_ONE_OF):
            add_asks(what)
        what.options.mutant = mutant  # whoever runs it says that there is no such bug
        return what
    if planted.cut_off:
        what = draw_cut_off(seed)
        what.options = replace(what.options, mutant=mutant, **planted.world)
        return what
    what = draw_run(
        seed,
        recovery=planted.recovery,
        workload=planted.workload,
        turns=planted.turns or None,
        elsewhere=planted.elsewhere or None,
        deploys=planted.deploys,
    )
    what.options = options = replace(what.options, mutant=mutant, markers=planted.markers, **planted.world)
    options.collects |= planted.collects
    if planted.adaptive:
        options.policy = "adaptive"
    if planted.faults is not None:
        what.faults = draw_faults(options, [each for each in planted.faults if isinstance(each, str)])
        what.faults += [each for each in planted.faults if not isinstance(each, str)]
    if planted.blocked:
        add_blocked_loop(what)
    if planted.asks:
        add_asks(what)
    return what


def workload_among_all(seed: int) -> str:
    """What `sweep --workload all` runs for this seed; "": the world that the seed draws by itself.

    More than half of the seeds draw a world without recovery, which few users run. Most of those give their place to a workload that
    no seed draws by itself.
    """
    random = stream(seed, "all workloads")
    if draw_run(seed).options.recovery or random.chance(1, WITHOUT_RECOVERY_ONE_OF):
        return ""
    return random.pick(AMONG_ALL)


def run_among_all(seed: int, mutant: str = "") -> Outcome:
    """Run one seed of `sweep --workload all`."""
    return run_seed(seed, mutant, workload=workload_among_all(seed))


def draw_api(options: Options) -> None:
    """Give the HTTP API to half of the worlds with outside input, and to a few others."""
    if stream(options.seed, "api").chance(1, 2 if kind_of(options).outside_world else 32):
        options.api, options.listens = True, options.recovery and not options.broker


def run_seed(seed: int, mutant: str = "", *, workload: str = "") -> Outcome:
    """Run one seed with the options and faults that the swarm draws."""
    return run(drawn(seed, mutant, workload=workload))


def lost(seed: int, how: str) -> Outcome:
    """The outcome of a seed whose process has died."""
    return Outcome(seed=seed, kind=CRASH, invariant=LOST, text=f"{LOST}: the process that ran it {how}")


def missing_probes(totals: Totals, wanted: Iterable[str]) -> list[str]:
    """Those of these states that no seed has reached."""
    return [name for name in wanted if not totals.probes.get(name)]
