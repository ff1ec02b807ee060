"""The history of a scenario: each client's operations with their times, in one file for each process.

A request and its end are separate lines, so the operation of a client that was killed stays open.
"""

from __future__ import annotations

import os
import time
from itertools import count
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from collections.abc import Awaitable
    from pathlib import Path


class Operation(msgspec.Struct, kw_only=True):
    """One request. Times are nanoseconds on the machine's monotonic clock, which all processes share."""

    id: str
    client: str
    what: str
    agent: str
    item: str = ""
    """What it appends, if anything."""
    began: int
    ended: int | None = None
    """None if it has failed or timed out. It may then take effect at any later time, or never."""
    shown: Any = None
    """What the client got."""


class Recorder:
    """Writes the operations of this process."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / f"history-{os.getpid()}.jsonl"
        self._numbers = count(1)

    def unique(self) -> str:
        """Return a text that no other call in any process returns."""
        return f"{os.getpid()}.{next(self._numbers)}"

    async def record(self, client: str, what: str, agent: str, request: Awaitable[object], item: str = "") -> None:
        """Await a request that has not been sent yet."""
        operation = Operation(
            id=self.unique(), client=client, what=what, agent=agent, item=item, began=time.monotonic_ns()
        )
        self._write(operation)
        try:
            operation.shown = await request
        except Exception:  # noqa: BLE001 - whatever a client gets instead of an answer leaves the operation open
            return
        operation.ended = time.monotonic_ns()
        self._write(operation)

    def _write(self, operation: Operation) -> None:
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(operation) + b"\n")


def load(folder: Path) -> list[Operation]:
    """Read the operations of all processes, in the order of their requests."""
    lines = (line for path in folder.glob("history-*.jsonl") for line in path.read_bytes().splitlines())
    operations = (msgspec.json.decode(line, type=Operation) for line in lines)
    latest = {operation.id: operation for operation in operations}
    return sorted(latest.values(), key=lambda operation: operation.began)
