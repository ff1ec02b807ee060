"""Passes events on to everybody who iterates over `Participant.events()`."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING

from protocol.limits import EVENTS_WAITING_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator

    from participant.events import ParticipantEvent


class EventStream:
    """A limited queue of events for each listener. A listener that is too slow loses the oldest events."""

    def __init__(self) -> None:
        self._listeners: list[_Listener] = []
        self._kept: _Listener | None = None
        self._ended = False
        self.lost = 0
        """How many events listeners have lost."""

    def tell(self, event: ParticipantEvent) -> None:
        """Give an event to all listeners."""
        for listener in self._listeners:
            if len(listener.waiting) >= EVENTS_WAITING_MAX:
                listener.waiting.popleft()
                self.lost += 1
            listener.waiting.append(event)
            listener.awake.set()

    def end(self) -> None:
        """No more events come. Listeners still get those that wait."""
        self._ended = True
        for listener in self._listeners:
            listener.awake.set()

    @contextmanager
    def kept(self) -> Iterator[None]:
        """The next listener after this block also gets the events from within it."""
        listener = _Listener()
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)
            self._kept = listener

    async def listen(self, *, kept: bool = True) -> AsyncGenerator[ParticipantEvent, None]:
        """Events from now on, until `end`. Without `kept`, those that were kept stay for the next listener."""
        listener = _Listener()
        if kept and self._kept is not None:
            listener, self._kept = self._kept, None
        self._listeners.append(listener)
        try:
            while True:
                while listener.waiting:
                    yield listener.waiting.popleft()
                if self._ended:
                    return
                listener.awake.clear()
                await listener.awake.wait()
        finally:
            self._listeners.remove(listener)


class _Listener:
    __slots__ = ("awake", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[ParticipantEvent] = deque()
        self.awake = asyncio.Event()
