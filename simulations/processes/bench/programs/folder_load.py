"""Handles messages at a steady rate while it takes epochs. Each message replaces 100 bytes of an agent's state.

Arguments: agent count, values per agent, messages per second, total messages, and milliseconds between epochs.
It writes two files of doubles, in seconds since the first message was due: ``handled`` and ``snapshots``.
It prints the seconds of CPU from the first message to the last.
"""

import asyncio
import sys
import time
from array import array
from pathlib import Path

import msgspec

from participant import Agent, Context, EpochCommitted, Participant, handler, keyed

KEYS, VALUES, RATE, COUNT, INTERVAL_MS = map(int, sys.argv[1:])
EPOCH_EVERY = RATE * INTERVAL_MS // 1000
handled = array("d", bytes(8 * COUNT))
snapshots = array("d")


class Parcel(msgspec.Struct, frozen=True):
    """A message."""

    number: int
    content: bytes


class Shelf(Agent, kind="shelf", history=False):
    """Keeps each parcel in its state."""

    parcels = keyed(int, bytes)

    @handler
    async def on_parcel(self, ctx: Context, parcel: Parcel) -> None:
        """Store the parcel, and record when it was handled."""
        self.parcels[parcel.number // KEYS % VALUES] = parcel.content
        if parcel.number % EPOCH_EVERY == 0:
            ctx.request_epoch("the interval is over")
        handled[parcel.number] = time.perf_counter()


async def note_epochs(participant: Participant) -> None:
    """Record the time of each epoch commit."""
    async for event in participant.events():
        if isinstance(event, EpochCommitted):
            snapshots.append(time.perf_counter())


async def main() -> float:
    """Ingest the messages that are due every millisecond. Return the start time."""
    shelves = [Shelf(str(key)) for key in range(KEYS)]
    names = [shelf.id for shelf in shelves]
    async with Participant(*shelves, folder="folder", durability="epoch") as participant:
        recorder = asyncio.create_task(note_epochs(participant))
        began = time.perf_counter()
        cpu = time.process_time()
        sent = 0
        while sent < COUNT:
            await asyncio.sleep(0.001)
            first = sent
            sent = min(COUNT, int((time.perf_counter() - began) * RATE))
            for number in range(first, sent):
                participant.ingest_nowait(names[number % KEYS], Parcel(number, number.to_bytes(100)))
        await participant.wait_idle()
        sys.stdout.write(f"{time.process_time() - cpu}\n")
    await recorder
    return began


if __name__ == "__main__":
    start = asyncio.run(main())
    for name, times in (("handled", handled), ("snapshots", snapshots)):
        Path(name).write_bytes(array("d", (timestamp - start for timestamp in times)))
