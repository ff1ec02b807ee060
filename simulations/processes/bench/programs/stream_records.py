"""The records of the ``stream`` benchmark, and the meter that all its programs share."""

import json
import os
import sys
import time
from pathlib import Path
from typing import NoReturn

KEYS = 100
CONSUMER_SETTINGS = {"queued.max.messages.kbytes": 4_096, "fetch.queue.backoff.ms": 10, "log_level": 0}
"""Those of `KafkaSource`, so that no program spends more on prefetching than another."""


def value_of(number: int, key: int | None = None) -> bytes:
    """Make a record of 200 bytes. By default, the keys take turns."""
    customer = f"{number % KEYS if key is None else key:02}"
    return json.dumps({"customer": customer, "cents": 1, "note": str(number).zfill(160 - len(customer))}).encode()


def finish(microseconds: float) -> NoReturn:
    """Print the CPU per record and the peak megabytes, and exit. A stream has no end, so no program ends by itself."""
    peak_kb = Path("/proc/self/status").read_text(encoding="utf-8").partition("VmHWM:")[2].split()[0]
    sys.stdout.write(f"{microseconds} {int(peak_kb) * 1024 / 1e6}\n")
    sys.stdout.flush()
    os._exit(0)


class Meter:
    """Measures the CPU of all threads from its creation until `count` records are summed."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._summed = 0
        self._started = time.process_time()

    def add(self, cents: int) -> None:
        """Count records, which have one cent each. At the end, print the microseconds per record."""
        self._summed += cents
        if self._summed >= self._count:
            finish(1e6 * (time.process_time() - self._started) / self._summed)
