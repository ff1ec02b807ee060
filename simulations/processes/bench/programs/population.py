"""Streams orders into one agent for each of KEYS customers. Arguments: KEYS RECORDS.

First each customer gets one record. Then RECORDS records have uniformly random keys, and as many follow Zipf's law.
Prints the CPU of a record in each of these three phases, in microseconds, and then the peak memory in MB.
"""

import asyncio
import json
import random
import sys
import time
from itertools import accumulate

from cleancut.streams import Chunk, Cursor, LogSource, Record, Split
from participant import Participant

from .accounts import Account, Order
from .orders import process_figure, say


def route(record: Record) -> tuple[str, Order]:
    """Decode a record, as a program would for a broker."""
    order = json.loads(record.value or b"")
    return f"account/{order['customer']}", Order(order["cents"], order["ref"])


def record_of(key: int, offset: int) -> Record:
    """About 200 bytes of JSON."""
    fields = key, 100 + offset * 7919 % 99991, offset, b"x" * 130
    payload = b'{"customer": "%d", "cents": %d, "ref": "r%09d", "note": "%s"}' % fields
    return Record(None, payload, "0", offset, offset)


class Orders(LogSource):
    """A log that holds only keys, and makes its records as they are read."""

    refresh_seconds: float | None = None

    def __init__(self) -> None:
        super().__init__("orders", route=route)
        self.keys: list[int] = []
        self.grown = asyncio.Event()

    async def connect(self, host: object) -> Orders:
        return self

    async def splits(self) -> dict[str, Split]:
        return {"0": Split(Cursor(10**7, 10**7))}

    async def read(self, split: str, after: Cursor | None, limit: int) -> Chunk:
        if after is None:
            return Chunk([], Cursor(-1, -1))
        start = after.offset + 1
        while start >= len(self.keys):
            self.grown.clear()
            await self.grown.wait()
        records = [record_of(key, offset) for offset, key in enumerate(self.keys[start : start + limit], start)]
        end = start + len(records) - 1
        return Chunk(records, Cursor(end, end))

    async def close(self) -> None:
        pass


async def stream(host: Participant, source: Orders, keys: list[int]) -> float:
    """Return the CPU of a record in microseconds, until an epoch has them all."""
    began = time.process_time()
    source.keys += keys
    source.grown.set()
    while Account.handled < len(source.keys):  # noqa: ASYNC110 - an event would add to each record's cost
        await asyncio.sleep(0.05)
    await host.wait_quiet(timeout=None)
    return 1e6 * (time.process_time() - began) / len(keys)


async def main(keys: int, records: int) -> None:
    """Run the three phases."""
    rng = random.Random(0)  # noqa: S311 - repeatable keys
    zipf_weights = list(accumulate(1 / rank for rank in range(1, keys + 1)))
    phases = (
        rng.sample(range(keys), keys),
        rng.choices(range(keys), k=records),
        rng.choices(range(keys), cum_weights=zipf_weights, k=records),
    )
    source = Orders()
    async with Participant(hosts=[Account], sources=[source], folder="folder") as host:
        figures = [await stream(host, source, phase) for phase in phases]
        say(" ".join(map(str, (*figures, process_figure("status", "VmHWM") / 1000))))
        await host.abort()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2])))
