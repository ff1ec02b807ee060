"""Generates the runs of `exact` and `exact-unchanged`: those of other workloads, under ``strict=3``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.options import Run

EDITED: Final = ("edits", "edits", "payrolls", "waits")
"""Half of the seeds of `edits` run orders, and the others the next two."""
UNCHANGED: Final = (
    *("same-way", "workflows", "cancels", "cleanups", "long-turns", "mixed-unchanged"),
    *("sagas", "sub-agents"),
)


def generate_exact(seed: int, workloads: tuple[str, ...], generate: Callable[[int, str], Run]) -> Run:
    """Generate a run of one of these workloads. In a third of them, restarts move between the levels 2 and 3."""
    random = stream(seed, "exact")
    run = generate(seed, random.pick(workloads))
    run.options.exact = "mixed" if random.chance(1, 3) else "always"
    run.options.exits = run.options.workload == "edits" and bool(random.chance(1, 3))
    return run
