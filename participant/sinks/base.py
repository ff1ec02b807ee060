"""What a sink is: a place outside of the cluster that takes each output once.

A sink of your own implements `Sink`. It has two duties:
    * It stores an output and its token in one atomic step, or has the other side do so (an idempotency key).
    * It refuses writers that are older than the newest that it has seen. Otherwise a process that was declared dead, and
      still runs, could write (T13).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

import msgspec
from blake3 import blake3

from participant.machine.outbox import Outcome, Receipt
from protocol.errors import SnapshotError
from protocol.ids import check_name
from protocol.outputs.output import FencingToken, OlderIncarnation
from protocol.values import moments

__all__ = [
    "FencingToken",
    "OlderIncarnation",
    "Outcome",
    "Receipt",
    "Sink",
    "SinkError",
    "SinkOutput",
    "sink_name",
]

_decode: Final = msgspec.msgpack.Decoder(ext_hook=moments.read_anywhere).decode
IN_DOUBT: Final = "in doubt: "
"""Begins the reason of a refusal if the output may have had its effect. That raises an alert."""
PAYLOAD_DIGEST_BYTES: Final = 16


class SinkError(SnapshotError):
    """A sink did not take what it was given. The same outputs are delivered again.

    Attributes:
        sink: Its name.
    """

    definite = False

    def __init__(self, sink: str, reason: str) -> None:
        self.sink = sink
        super().__init__(f"sink {sink}: {reason}")


class SinkOutput(NamedTuple):
    """One output as a sink sees it."""

    token: str
    """32 hex digits; the same whenever this output is made again."""
    agent: str
    """Who emitted it."""
    payload: bytes
    """msgpack of plain data."""
    after: int = 0
    """The newest epoch whose cut came before this output."""

    @property
    def value(self) -> Any:  # noqa: ANN401 - plain data
        """The payload as plain data."""
        return _decode(self.payload)

    @property
    def digest(self) -> bytes:
        """Digest of the payload. It shows whether the same token came with another payload."""
        return blake3(self.payload).digest(length=PAYLOAD_DIGEST_BYTES)


@runtime_checkable
class Sink(Protocol):
    """Takes outputs. Called from one event loop, one call at a time; only `raise_fence` may run beside another call."""

    @property
    def name(self) -> str:
        """Unique in the cluster. It is a part of every token and is saved in epochs, so it must not change."""
        ...

    async def open(self, writer: FencingToken) -> None:
        """Get ready, and refuse writers older than this one from now on.

        Raises:
            FencedError: The sink has already seen a newer writer.
            SinkError: It does not work now.
        """
        ...

    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        """Take a batch. It is durable when this returns.

        Returns:
            One receipt per output, in order.

        Raises:
            OlderIncarnation: A newer incarnation has begun; nothing was taken.
            FencedError: The writer is a zombie for another reason; nothing was taken.
            SinkError: The batch may or may not have been taken; the same batch comes again.
        """
        ...

    async def raise_fence(self, incarnation: int) -> None:
        """Refuse writers of an older incarnation, from the moment when this returns. Idempotent; works before `open`.

        Raises:
            SinkError: The fence may not be in place.
        """
        ...

    async def close(self) -> None:
        """Let go of files and connections; safe to call twice."""
        ...


def sink_name(name: str) -> str:
    """Check a sink's name and return it. Raises `IllegalName`."""
    return check_name("sink", name)
