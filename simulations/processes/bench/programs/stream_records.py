"""The records of the ``stream`` benchmark, and the meter that all its programs share."""

import json
import os
import sys
import time
from typing import NoReturn

KEYS = 100
CONSUMER_SETTINGS = {"queued.max.messages.kbytes": 4_096, "fetch.queue.backoff.ms": 10, "log_level": 0}
"""Those of `KafkaSource`, so that no program spends more on prefetching than another."""


def value_of(number: int) -> bytes:
    """Make a record of 200 bytes."""
    return json.dumps({"customer": f"{number % KEYS:02}", "cents": 1, "note": f"{number:0158}"}).encode()


def finish(figure: float) -> NoReturn:
    """Print the result and exit. A stream has no end, so no program would end by itself."""
    sys.stdout.write(f"{figure}\n")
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
