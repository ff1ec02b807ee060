"""The newest events of a coordinator, served as server-sent events.

Each process numbers its events from 1 and keeps the newest. Every stream begins with a ``stream`` event that has the
process's boot id, so a reader notices a restart. A reader that has missed events, because it came late or reads too
slowly, gets a ``gap`` event with their number.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from coordinator.runtime.http.errors import ApiError, query_number
from protocol.lazy import LazyModule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aiohttp import web
else:
    web = LazyModule("aiohttp.web")

EVENTS_KEPT_MAX: Final = 2_000
"""A day of epochs every minute, or some minutes of a busy demo."""
READERS_MAX: Final = 64
"""Open event streams per coordinator."""
KEEPALIVE_SECONDS: Final = 10.0
"""A comment line this often, so that a dead reader is noticed."""
WRITE_SECONDS_MAX: Final = 20.0
"""A reader that takes longer for one write is dropped."""


class EventLog:
    """A ring buffer of recent events. All methods run on the service's loop."""

    def __init__(self, boot_id: str) -> None:
        self.boot_id = boot_id
        self.newest = 0
        self._ring: deque[dict[str, Any]] = deque(maxlen=EVENTS_KEPT_MAX)
        self._wakeup = asyncio.Event()
        self._closed = False
        self.readers = 0

    def record(self, kind: str, at_ms: int, **details: object) -> None:
        """Append an event.

        Args:
            kind: ``epoch-committed`` and the like.
            at_ms: Wall-clock time, for display.
            details: JSON values.
        """
        self.newest += 1
        self._ring.append({"seq": self.newest, "kind": kind, "at_ms": at_ms, **details})
        self._wakeup.set()
        self._wakeup = asyncio.Event()

    def since(self, seq: int) -> tuple[int, list[dict[str, Any]]]:
        """Return the number of evicted events after `seq`, and the events that are still buffered."""
        count = min(len(self._ring), max(0, self.newest - seq))
        kept = list(islice(self._ring, len(self._ring) - count, None))
        oldest = kept[0]["seq"] if kept else self.newest + 1
        return max(0, oldest - seq - 1), kept

    async def wait_for_events(self, seq: int, seconds: float) -> bool:
        """Wait up to `seconds` for an event after `seq`, or for `close`. Returns False on timeout."""
        if self.newest > seq or self._closed:
            return True
        try:
            async with asyncio.timeout(seconds):
                await self._wakeup.wait()
        except TimeoutError:
            return False
        return True

    def close(self) -> None:
        """End all streams."""
        self._closed = True
        self._wakeup.set()

    @property
    def closed(self) -> bool:
        """No more events will come."""
        return self._closed

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Serve `GET /v1/events`, from the header ``Last-Event-ID`` or from ``since`` on.

        Query:
            since: Only events with a higher number. The header takes precedence, because a reconnecting client keeps
                its URL. Default: only new events.
        """
        if self.readers >= READERS_MAX:
            raise ApiError(429, "too-many-readers", f"{READERS_MAX} event streams are open already")
        last = request.headers.get("Last-Event-ID", "")
        seq = query_number(request, "since", self.newest, self.newest)
        if last.isascii() and last.isdigit() and len(last) < 19:
            seq = min(int(last), self.newest)  # an earlier process may have had larger numbers
        response = events_response()
        self.readers += 1
        try:
            await response.prepare(request)
            await write_events(response, _frame({"kind": "stream", "seq": seq, "boot": self.boot_id}))
            while not self._closed:
                if not await self.wait_for_events(seq, KEEPALIVE_SECONDS):
                    await write_events(response, b": keep-alive\n\n")
                    continue
                missed, events = self.since(seq)
                await write_events(response, b"".join(_batch(seq, missed, events)))
                seq = self.newest if not events else events[-1]["seq"]
        except ConnectionError, TimeoutError:
            pass  # The reader is gone or too slow; it comes back with its Last-Event-ID.
        finally:
            self.readers -= 1
        return response


def events_response() -> web.StreamResponse:
    """The answer for server-sent events, with the headers that keep proxies from holding them back."""
    return web.StreamResponse(
        headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    )


async def write_events(response: web.StreamResponse, data: bytes) -> None:
    """Write within a time limit, so that a client that never reads does not keep its stream forever."""
    async with asyncio.timeout(WRITE_SECONDS_MAX):
        await response.write(data)


def _batch(seq: int, missed: int, events: list[dict[str, Any]]) -> Iterator[bytes]:
    if missed:
        yield _frame({"kind": "gap", "seq": seq + missed, "missed": missed})
    for event in events:
        yield _frame(event)


def _frame(event: dict[str, Any]) -> bytes:
    # ASCII JSON on one line: nothing in it can end the field or the event.
    return f"id: {event['seq']}\nevent: {event['kind']}\ndata: {json.dumps(event)}\n\n".encode()
