"""Chooses the runs that have ``strict=3``: most of each workload, and all of `exact` and `exact-unchanged`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.options import Options, Run

EDITED: Final = ("edits", "edits", "payrolls", "waits")
"""Half of the seeds of `edits` run orders, and the others the next two."""
UNCHANGED: Final = (
    *("same-way", "workflows", "cancels", "cleanups", "long-turns", "mixed-unchanged"),
    *("sagas", "sub-agents"),
)


def draw_level(options: Options) -> None:
    """Give five runs in eight level 3, and move one between the levels 2 and 3. Two keep their workload's level."""
    if options.exact or options.mutant:
        return  # many mutants break a rule that only a lower level has
    if options.change in {"function", "step"}:
        return  # these undeclared edits test the lower levels: level 3 holds them, which `exact` checks
    eighth = stream(options.seed, "level").below(8)
    if eighth < 5:
        options.exact = "always"
    elif eighth == 5:
        options.exact = "mixed"


def generate_exact(seed: int, workloads: tuple[str, ...], generate: Callable[[int, str], Run]) -> Run:
    """Generate a run of one of these workloads. In a third of them, restarts move between the levels 2 and 3."""
    random = stream(seed, "exact")
    run = generate(seed, random.pick(workloads))
    run.options.exact = "mixed" if random.chance(1, 3) else "always"
    run.options.exits = run.options.workload == "edits" and bool(random.chance(1, 3))
    return run
