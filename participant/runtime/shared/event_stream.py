"""Broadcasts events to all consumers of `Participant.events()`."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from protocol.limits import EVENTS_WAITING_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator

    from participant.events import ParticipantEvent


class EventStream:
    """A bounded queue of events for each listener. A listener that is too slow loses the oldest events.

    Listeners may be on any event loop.
    """

    def __init__(self) -> None:
        self._listeners: list[_Listener] = []
        self._buffered: _Listener | None = None
        self._ended = False
        self.lost = 0
        """How many events listeners have lost."""

    def publish(self, event: ParticipantEvent) -> None:
        """Publish an event to all listeners."""
        for listener in tuple(self._listeners):
            if len(listener.waiting) >= EVENTS_WAITING_MAX:
                listener.waiting.popleft()
                self.lost += 1
            listener.waiting.append(event)
            listener.wake()

    def end(self) -> None:
        """End the stream. Listeners still receive their queued events."""
        self._ended = True
        for listener in tuple(self._listeners):
            listener.wake()

    @contextmanager
    def buffering(self) -> Iterator[None]:
        """Buffer the events published within this block for the next listener."""
        listener = _Listener()
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)
            self._buffered = listener

    async def listen(self, *, kept: bool = True) -> AsyncGenerator[ParticipantEvent]:
        """Yield events until `end`. With `kept`, start with the buffered events; otherwise leave them buffered."""
        listener = _Listener()
        if kept and self._buffered is not None:
            listener = self._buffered
            self._buffered = None
        listener.consumer = threading.get_ident(), asyncio.get_running_loop()
        self._listeners.append(listener)
        try:
            while True:
                # Clear the flag and read `_ended` before draining, so no event from another thread is missed.
                listener.awake.clear()
                ended = self._ended
                while listener.waiting:
                    yield listener.waiting.popleft()
                if ended:
                    return
                await listener.awake.wait()
        finally:
            self._listeners.remove(listener)


class _Listener:
    __slots__ = ("awake", "consumer", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[ParticipantEvent] = deque()
        self.awake = asyncio.Event()
        self.consumer: tuple[int, asyncio.AbstractEventLoop] | None = None
        """The consumer's thread id and loop, or None before it starts listening."""

    def wake(self) -> None:
        if self.consumer is None or self.consumer[0] == threading.get_ident():
            self.awake.set()
        else:
            with suppress(RuntimeError):  # its loop is closed
                self.consumer[1].call_soon_threadsafe(self.awake.set)
