"""Chooses the runs whose turns lack scripts, and generates those of `exact` and `exact-unchanged`.

A script holds nearly every edited turn, and so hides the rules that match records without it. Those still decide about
an older release's turn, accepted code and nested steps. A run with ``scripts="none"`` brings each edit to them.
"""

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
_WITH_EDITS: Final = frozenset({*EDITED, "same-way"})


def draw_scripts(options: Options, workload: str) -> None:
    """Take the scripts from one run in four of the workloads that edit their code."""
    if workload in _WITH_EDITS and stream(options.seed, "scripts").chance(1, 4):
        options.scripts = "none"


def generate_exact(seed: int, workloads: tuple[str, ...], generate: Callable[[int, str], Run]) -> Run:
    """Generate a run of one of these workloads."""
    random = stream(seed, "exact")
    run = generate(seed, random.pick(workloads))
    random.chance(1, 3)
    run.options.exits = run.options.workload == "edits" and bool(random.chance(1, 3))
    return run
