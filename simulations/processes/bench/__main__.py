"""Runs one benchmark: ``python -m simulations.processes.bench NAME SETTINGS FILE`` writes its rows to FILE. Both are JSON.

Each benchmark has a process of its own, so that none inherits another's heap, collector thresholds or peak memory.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path

import msgspec

from simulations.processes.bench.catalog import run_benchmark
from simulations.processes.bench.measure import Settings


def main() -> int:
    """Entry point."""
    name, settings, file = sys.argv[1:]
    logging.basicConfig(level=logging.ERROR, format="%(levelname)s %(name)s %(message)s")
    try:
        rows = asyncio.run(run_benchmark(name, msgspec.json.decode(settings, type=Settings)))
    except KeyboardInterrupt:  # the command has got it, too, and says so
        return 130
    Path(file).write_bytes(msgspec.json.encode(rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
