"""The benchmarks by name, in the order in which they run. Each is a module with a docstring, `NAME` and ``async def run``."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from simulations.real.bench.measure import Row, Settings

MODULES: Final = {
    "path-overhead": "path_overhead",
    "latency-in-epoch": "latency_in_epoch",
    "turn-path": "turn_path",
    "capture-stall": "capture_stall",
    "capture-memory": "capture_memory",
    "incremental": "incremental",
    "idle-epoch": "idle_epoch",
    "epoch-bulk": "epoch_bulk",
    "kill-to-work": "kill_to_work",
    "recover-all": "recover_all",
    "recover-one": "recover_one",
    "one-folder": "one_folder",
    "peers": "peers",
}
USUAL: Final = tuple(name for name in MODULES if name != "peers")
"""What runs if nothing is named. The peers must be installed first, and take minutes."""
RETIRED: Final = {
    "wire-tax": "turn-path",
    "epoch-scale": "epoch-bulk",
    "real-epoch": "epoch-bulk",
    "durable-append": "one-folder",
    "raft-commit": "kill-to-work",
    "participant-start": "one-folder",
    "cli-start": "one-folder",
    "simulator": "turn-path",
}
"""Names that scripts may still use -> the nearest benchmark that there is."""


def module_of(name: str) -> Any:  # noqa: ANN401 - a benchmark's module
    """The module of a benchmark."""
    return importlib.import_module(f"simulations.real.bench.measurements.{MODULES[name]}")


def title_of(name: str) -> str:
    """The first line of a benchmark's docstring."""
    return str(module_of(name).__doc__).partition("\n")[0]


async def run_benchmark(name: str, settings: Settings) -> list[Row]:
    """Run a benchmark in this process."""
    rows: list[Row] = await module_of(name).run(settings)
    return rows
