"""Long-polls participants for stream events. One request serves all the clients (listeners) of a participant.

The participant responds when a stream has new events, or when the next poll arrives. A listener asks for more only
after writing out its previous events, so a slow one delays no other and nothing accumulates here.
"""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any, Final

from coordinator.runtime.http.errors import ApiError
from protocol.control.messages import Consult, Consulted
from protocol.control.operator_requests import Listener, ReadStreams

if TYPE_CHECKING:
    from coordinator.runtime.participants.connections import ParticipantHub

_WAIT_MS: Final = 5_000
_GRACE_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 0.001
"""Minimum interval between polls of one participant."""
_PAUSE_SECONDS_EACH: Final = 0.000_05
"""Added to the interval per listener, since each makes the request larger."""
_LATENESS_EACH: Final = 0.05
_PAUSE_SECONDS_MAX: Final = 1.0

Events = list[dict[str, Any]]


class StreamReader:
    """The listeners that wait for one session."""

    def __init__(self, hub: ParticipantHub, session: int) -> None:
        self._hub = hub
        self._session = session
        self.waiting: dict[asyncio.Future[Events | None], Listener] = {}
        self._asking: list[asyncio.Task[None]] = []
        self._due = False
        self._timer: asyncio.TimerHandle | None = None
        self._free_at = 0.0

    def read(self, listener: Listener) -> asyncio.Future[Events | None]:
        """The listener's next events; None: the participant has not answered. Cancel it to give up."""
        future: asyncio.Future[Events | None] = asyncio.get_running_loop().create_future()
        self.waiting[future] = listener
        future.add_done_callback(self.waiting.pop)
        self._due = True
        self._ask_soon()
        return future

    def _ask_soon(self) -> None:
        # At most two polls are outstanding, even if the participant hangs.
        if self._timer is None and (self._due or not self._asking) and len(self._asking) < 2:
            loop = asyncio.get_running_loop()
            at = max(self._free_at, loop.time())
            self._timer = loop.call_at(at, self._ask_now, at)

    def _ask_now(self, due: float) -> None:
        self._timer = None
        self._due = False
        if asked := {future: listener for future, listener in self.waiting.items() if not future.done()}:
            now = asyncio.get_running_loop().time()
            # A late timer shows that the leader has much to do. Then many listeners get fewer and longer pages.
            per_listener = _PAUSE_SECONDS_EACH + max(0.0, now - due) * _LATENESS_EACH
            self._free_at = now + min(_PAUSE_SECONDS + len(asked) * per_listener, _PAUSE_SECONDS_MAX)
            self._asking.append(asyncio.create_task(self._ask(asked), name="streams of a participant"))
            self._asking[-1].add_done_callback(self._answered)

    def _answered(self, task: asyncio.Task[None]) -> None:
        self._asking.remove(task)
        if not task.cancelled():
            self._ask_soon()

    async def _ask(self, asked: dict[asyncio.Future[Events | None], Listener]) -> None:
        futures = list(asked)
        query = ReadStreams(listeners=tuple(asked.values()), wait_ms=_WAIT_MS)
        pages: list[tuple[int, Events | None]] = [(index, None) for index in range(len(futures))]
        try:
            answer = await self._hub.asks.ask(
                self._hub,
                self._session,
                lambda number: Consult(session=self._session, request=number, what=query),
                _WAIT_MS / 1000 + _GRACE_SECONDS,
            )
            if isinstance(answer, Consulted):
                pages = json.loads(answer.body)
        except ApiError:
            pass
        finally:
            for index, events in pages:
                if not futures[index].done():
                    futures[index].set_result(events)
