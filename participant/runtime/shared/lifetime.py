"""Lets callers wait until a participant is a member, or has ended."""

from __future__ import annotations

import asyncio

from protocol.errors import Refused, SnapshotError


class Lifetime:
    """The lifecycle state of one participant."""

    def __init__(self, participant: str) -> None:
        self._participant = participant
        self.member = asyncio.Event()
        """Set when the participant is a member of the cluster, and its agents run."""
        self.ended = asyncio.Event()
        self.closed = False
        """Set once all side effects have stopped. A graceful shutdown first flushes outgoing messages."""
        self.failure: SnapshotError | None = None
        """The error that ended the participant. None while it runs, and after a requested shutdown."""

    def check(self) -> None:
        """Raise the error that ended the participant, if there was one.

        Raises:
            SnapshotError: The error that ended it.
        """
        if self.failure is not None:
            raise self.failure

    async def wait(self, wanted: asyncio.Event) -> None:
        """Wait until this event is set.

        Raises:
            SnapshotError: The participant has ended instead.
        """
        await self.wait_or_end(wanted)
        if not wanted.is_set():
            raise Refused("ended", f"{self._participant} has ended")

    async def wait_or_end(self, wanted: asyncio.Event) -> None:
        """Like `wait`, but return normally if the participant shuts down without an error."""
        if not wanted.is_set() and not self.ended.is_set():
            waits = [asyncio.ensure_future(event.wait()) for event in (wanted, self.ended)]
            try:
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for wait in waits:
                    wait.cancel()
        self.check()
