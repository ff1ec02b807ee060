"""Sends the task requests of a program and its agents to the leader, over the control connection.

The leader forgets a request with its connection, so open ones are repeated after each registration. They are sent in
batches, because the connection has a rate limit and thousands of agents may start to wait together.
"""

from __future__ import annotations

import asyncio
import contextvars
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

from participant.runtime.base.part import Part
from protocol.control.messages import AskTasks, TaskAnswered
from protocol.control.tasks import BulkResult, TaskAction, TaskRequest, TaskStatus
from protocol.errors import Refused

if TYPE_CHECKING:
    from participant.runtime.network.connection.client import Control
    from participant.runtime.shared.core import Core
    from protocol.task_selection import TaskSelection

_BATCH_SECONDS: Final = 0.01
_RETRY_SECONDS: Final = 0.3
_TRANSIENT: Final = frozenset({"not-leader", "busy", "unknown-outcome", "not-found-yet", "still-paused"})


class TaskRequests(Part):
    """The open requests of one participant."""

    def __init__(self, core: Core, control: Control) -> None:
        self._core = core
        self._control = control
        self._numbers = count(1)
        self._open: dict[int, tuple[TaskRequest, asyncio.Future[TaskAnswered | None]]] = {}
        self._unsent: list[int] = []
        self._withdrawn: list[int] = []
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = core.lifetime.ended.is_set()

    async def send(self, token: str, action: TaskAction, seconds: float | None, *, exists: bool = False) -> TaskStatus:
        """Make a request, and repeat it until a leader answers.

        Raises:
            SnapshotError: The leader has refused it, or the participant has ended.
        """
        return msgspec.json.decode(await self._ask(TaskRequest(0, token, action, seconds, exists)), type=TaskStatus)

    async def send_bulk(self, action: TaskAction, selection: TaskSelection) -> BulkResult:
        """Like `send`, to cancel or retry many tasks."""
        return msgspec.json.decode(await self._ask(TaskRequest(0, "", action, selection=selection)), type=BulkResult)

    async def _ask(self, request: TaskRequest) -> bytes:
        while not self._stopped:
            answer = await self._exchange(msgspec.structs.replace(request, number=next(self._numbers)))
            if answer is None:
                break
            if not answer.code:
                return answer.status
            if answer.code not in _TRANSIENT:
                raise Refused(answer.code, answer.sentence)
            await asyncio.sleep(_RETRY_SECONDS)
        self._core.lifetime.check()
        raise Refused("ended", f"{self._core.id} has ended")

    async def _exchange(self, request: TaskRequest) -> TaskAnswered | None:
        future: asyncio.Future[TaskAnswered | None] = asyncio.get_running_loop().create_future()
        self._open[request.number] = request, future
        self._unsent.append(request.number)
        self._flush_soon()
        try:
            return await future
        except asyncio.CancelledError:
            self._withdrawn.append(request.number)
            self._flush_soon()
            raise
        finally:
            del self._open[request.number]

    def answered(self, answer: TaskAnswered) -> None:
        """Deliver the leader's response."""
        _, future = self._open.get(answer.request, (None, None))
        if future is not None and not future.done():
            future.set_result(answer)

    def registered(self) -> None:
        """Repeat all open requests on a new connection."""
        self._unsent = list(self._open)
        if self._unsent:
            self._flush_soon()

    def _flush_soon(self) -> None:
        if self._timer is None and not self._stopped:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(_BATCH_SECONDS, self._flush, context=contextvars.Context())

    def _flush(self) -> None:
        requests = tuple(self._open[number][0] for number in self._unsent if number in self._open)
        message = AskTasks(session=self._core.machine.session, requests=requests, withdrawn=tuple(self._withdrawn))
        self._timer = None
        self._unsent = []
        self._withdrawn = []
        self._control.send(message)

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        for _, future in self._open.values():
            if not future.done():
                future.set_result(None)
