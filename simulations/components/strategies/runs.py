"""Simulates all checkpointing strategies on many seeds, in local processes or on a Dask cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import NamedTuple

from simulations.components.strategies.bugs import BUGS
from simulations.components.strategies.machines.catalog import STRATEGIES
from simulations.components.strategies.measures import Losses, Measures, Overhead
from simulations.components.strategies.script import Setup, generate_script
from simulations.components.strategies.world import World
from simulations.world.violations import Violation


class Finding(NamedTuple):
    """A violation or crash that prevented a seed from producing metrics."""

    seed: int
    kind: str
    """``safety`` or ``crash``, as in a sweep."""
    text: str


def run_seed(setup: Setup, names: Sequence[str], seed: int, mutant: str = "") -> dict[str, Measures] | Finding:
    """Run these strategies through the script of one seed."""
    script = generate_script(setup, seed)
    measures = {}
    for name in names:
        strategy = BUGS[mutant] if mutant and BUGS[mutant].__base__ is STRATEGIES[name] else STRATEGIES[name]
        try:
            measures[name] = World(setup, script, strategy).run()
        except Violation as violation:
            return Finding(seed, violation.kind, f"{name}: {violation}")
    return measures


class Comparison:
    """Metrics summed over seeds. Stops at the first finding, since an incorrect strategy's metrics are meaningless."""

    def __init__(self, setup: Setup, names: Sequence[str] = tuple(STRATEGIES)) -> None:
        self.setup = setup
        self.measures = {name: Measures(Overhead(), Losses()) for name in names}
        self.seeds = 0
        self.finding: Finding | None = None

    def add(self, result: dict[str, Measures] | Finding) -> None:
        """Add the result of one seed."""
        if isinstance(result, Finding):
            self.finding = result
            return
        for name, measures in result.items():
            self.measures[name].add(measures)
        self.seeds += 1

    def run(
        self, seeds: range, *, jobs: int, dask: str | None, mutant: str, progress: Callable[[int, int], None]
    ) -> None:
        """Run and add these seeds. Raises `Failure` as a sweep does."""
        from simulations.run import Outcome
        from simulations.sweeps.dask_cluster import run_on_dask
        from simulations.sweeps.pool import run_here

        run_one = partial(run_seed, self.setup, tuple(self.measures))
        if dask is None:
            results = run_here(iter(seeds), jobs=min(jobs, len(seeds)), mutant=mutant, run_one=run_one)
        else:
            results = run_on_dask(iter(seeds), url=dask, mutant=mutant, run_one=run_one)
        with closing(results):
            for result in results:
                if isinstance(result, Outcome):  # its process has died
                    self.add(Finding(result.seed, result.kind, result.text))
                elif result is not None:
                    self.add(result)
                if self.finding is not None:
                    return
                progress(self.seeds, len(seeds))
