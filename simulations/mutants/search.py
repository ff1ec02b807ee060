"""Finds a seed at which an oracle catches a mutant (a deliberate bug), and maintains the table of those seeds.

The table is in `simulations/mutants/README.md`. A search starts at the recorded seed, so it usually takes one run. If a
code change has altered that run, the search continues from seed 0.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.mutants.catalog import MUTANTS
from simulations.run import run
from simulations.sweeps.seeds import generate_run, run_seed

if TYPE_CHECKING:
    from collections.abc import Mapping

HEAD: Final = "| mutant | bug | caught at seed | by |\n| --- | --- | --- | --- |"
TABLE: Final = re.compile(r"(?<=<!-- mutants: begin -->).*(?=<!-- mutants: end -->)", re.DOTALL)
_ROW: Final = re.compile(r"^\| `(.+?)` \| .* \| (\d+) \| (.+) \|$", re.MULTILINE)


class Caught(NamedTuple):
    """The seed and invariant that caught a mutant."""

    seed: int
    by: str
    """The invariant."""


def search(name: str, first: int, seeds: int) -> Caught | None:
    """Try `first`, then seeds from 0, until an intended oracle catches the mutant. Return None after `seeds` runs."""
    wanted = MUTANTS[name].caught_by
    for seed in [first, *(seed for seed in range(seeds) if seed != first)][:seeds]:
        outcome = run_seed(seed, name)
        if not outcome.ok and outcome.invariant in wanted and _passes_without(name, seed):
            return Caught(seed, outcome.invariant)
    return None


def _passes_without(name: str, seed: int) -> bool:
    """Whether the run passes without the mutant. No sweep covers a custom configuration, so it might fail by itself."""
    if MUTANTS[name].faults is None and not MUTANTS[name].world and not MUTANTS[name].cut_off:
        return True
    spec = generate_run(seed, name)
    spec.options.mutant = ""
    return run(spec).ok


def row(name: str, caught: Caught | None) -> str:
    """One line of the table."""
    seed, by = caught or ("never", "")
    return f"| `{name}` | {MUTANTS[name].what} | {seed} | {by} |"


def read_table(page: str) -> dict[str, Caught]:
    """Parse the caught mutants from a page's table."""
    rows = _ROW.findall("".join(TABLE.findall(page)))
    return {name: Caught(int(seed), by) for name, seed, by in rows}


def with_table(page: str, results: Mapping[str, Caught | None]) -> str:
    """Return the page with these rows updated and the others unchanged."""
    known = {**read_table(page), **results}
    rows = "\n".join(row(name, known[name]) for name in MUTANTS if name in known)
    return TABLE.sub(lambda _: f"\n\n{HEAD}\n{rows}\n\n", page)
