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
from simulations.processes.bench.supervisor import FULL_SECONDS, QUICK_SECONDS, supervised


def main() -> int:
    """Entry point."""
    name, encoded, file = sys.argv[1:]
    settings = msgspec.json.decode(encoded, type=Settings)
    logging.basicConfig(level=logging.ERROR, format="%(levelname)s %(name)s %(message)s")
    with supervised(FULL_SECONDS if settings.size == "full" else QUICK_SECONDS):
        rows = asyncio.run(run_benchmark(name, settings))
        Path(file).write_bytes(msgspec.json.encode(rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
