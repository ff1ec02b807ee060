"""The Bytewax side of the ``load`` benchmark: one worker, and one recovery partition in the working directory.

Like `folder_load`, it updates keyed state at a steady rate, and writes timestamps to ``handled`` and ``snapshots``.
"""

import sys
import time
from array import array
from datetime import timedelta
from pathlib import Path

from bytewax import operators
from bytewax.dataflow import Dataflow
from bytewax.inputs import FixedPartitionedSource, StatefulSourcePartition
from bytewax.recovery import RecoveryConfig, init_db_dir
from bytewax.run import cli_main
from bytewax.testing import TestingSink

KEYS, VALUES, RATE, COUNT, INTERVAL_MS = map(int, sys.argv[1:])
handled = array("d", bytes(8 * COUNT))
snapshots = array("d")
began = cpu = 0.0

Parcel = tuple[int, bytes]


class Clock(StatefulSourcePartition):
    """Emits the messages that are due. If there are none, Bytewax polls again after a millisecond."""

    sent = 0

    def next_batch(self) -> list[tuple[str, Parcel]]:
        """The messages since the last call."""
        global began, cpu  # noqa: PLW0603 - shared with the sink
        if not began:
            began = time.perf_counter()
            cpu = time.process_time()
        if self.sent == COUNT:
            sys.stdout.write(f"{time.process_time() - cpu}\n")
            raise StopIteration
        first = self.sent
        self.sent = min(COUNT, int((time.perf_counter() - began) * RATE))
        return [(str(number % KEYS), (number, number.to_bytes(100))) for number in range(first, self.sent)]

    def snapshot(self) -> int:
        """Record the snapshot's time, and return the source's position."""
        snapshots.append(time.perf_counter() - began)
        return self.sent


class Source(FixedPartitionedSource):
    """A source with a single partition."""

    def list_parts(self) -> list[str]:
        """Return the partition's name."""
        return ["clock"]

    def build_part(self, *_: object) -> Clock:
        """Create the partition."""
        return Clock()


class Shelf(operators.StatefulBatchLogic):
    """Keeps each parcel in its state."""

    def __init__(self, parcels: dict[int, bytes] | None) -> None:
        self.parcels = parcels or {}

    def on_batch(self, batch: list[Parcel]) -> tuple[list[None], bool]:
        """Store the parcels, and record when each was handled."""
        for number, content in batch:
            self.parcels[number // KEYS % VALUES] = content
            handled[number] = time.perf_counter() - began
        return [], self.RETAIN

    def snapshot(self) -> dict[int, bytes]:
        """A shallow copy is enough. The deep copy of `stateful_map` would take many times as long."""
        return self.parcels.copy()


if __name__ == "__main__":
    flow = Dataflow("load")
    shelves = operators.stateful_batch("shelves", operators.input("clock", flow, Source()), Shelf)
    operators.output("nothing", shelves, TestingSink([]))
    init_db_dir(Path.cwd(), 1)
    cli_main(flow, epoch_interval=timedelta(milliseconds=INTERVAL_MS), recovery_config=RecoveryConfig(Path.cwd()))
    Path("handled").write_bytes(handled)
    Path("snapshots").write_bytes(snapshots)
