"""Runs one benchmark: ``python -m simulations.processes.bench NAME SETTINGS FILE``.

SETTINGS is JSON, and the result rows are written to FILE as JSON. Each benchmark runs in its own process, so that none
inherits another's heap, garbage collector thresholds or peak memory.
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
    except KeyboardInterrupt:  # the parent command is interrupted too, and reports it
        return 130
    Path(file).write_bytes(msgspec.json.encode(rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
