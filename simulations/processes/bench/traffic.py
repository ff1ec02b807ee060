"""A participant of the path-overhead benchmark: ``python -m simulations.processes.bench.traffic SPEC.json``.

Its agent holds 500 KB of state, as 5,000 values of 100 bytes. Each message replaces one value and is forwarded to the
other process's agent. Each line on standard input is a command, and gets a one-line reply: ``throw N`` injects N
messages, and ``read`` reports this process's CPU seconds and turn count.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from pathlib import Path

import msgspec

from participant import Agent, Context, Participant, handler, keyed

VALUES = 5_000
VALUE_BYTES = 100


class Spec(msgspec.Struct, frozen=True, kw_only=True):
    """Configuration of the process."""

    id: str
    other: str
    cluster: str
    coordinators: tuple[str, ...]
    store: str
    secret_file: str


class Parcel(msgspec.Struct, frozen=True):
    """A message with 100 bytes for the receiver's state."""

    slot: int
    content: bytes


class Keeper(Agent, kind="keeper"):
    """An agent that keeps each parcel in its state and sends the next one."""

    parcels = keyed(int, bytes)

    def __init__(self, name: str, other: str) -> None:
        super().__init__(name)
        self._other = f"keeper/{other}"
        self.parcels.update({slot: bytes([slot % 251]) * VALUE_BYTES for slot in range(VALUES)})

    @handler
    async def on_parcel(self, ctx: Context, parcel: Parcel) -> None:
        """Keep the parcel, and send the next one with other contents, so that the state always changes."""
        self.parcels[parcel.slot] = parcel.content
        content = parcel.content[1:] + parcel.content[:1]
        ctx.send(self._other, Parcel((parcel.slot + 1) % VALUES, content))


async def run(spec: Spec) -> None:
    """Run until standard input ends."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async with Participant(
        Keeper(spec.id, spec.other),
        id=spec.id,
        cluster=spec.cluster,
        coordinators=spec.coordinators,
        store=spec.store,
        secret_file=spec.secret_file,
    ) as participant:
        await participant.wait_member()
        _answer({"ready": spec.id})
        while line := await reader.readline():
            command, *arguments = line.decode().split()
            if command == "throw":
                for number in range(int(arguments[0])):
                    content = number.to_bytes(4, "big") * (VALUE_BYTES // 4)
                    participant.ingest_nowait(f"keeper/{spec.id}", Parcel(number * 7 % VALUES, content))
            _answer({"cpu": time.process_time(), "turns": participant.statistics()["turns"]})
        await participant.abort()  # nobody needs a last epoch


def _answer(document: dict[str, object]) -> None:
    sys.stdout.write(json.dumps(document) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Spec)))
