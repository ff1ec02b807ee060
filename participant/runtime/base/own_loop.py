"""A participant lives on one event loop of one process. Web servers call from threads, other loops and forked workers."""

from __future__ import annotations

import asyncio
import functools
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar, cast

from protocol.errors import Refused

Method = TypeVar("Method", bound=Callable[..., Coroutine[Any, Any, Any]])

_WAY_OUT: Final = "Use a Client there, or in a thread a BlockingClient: it takes the same folder"


class _ThisThread(threading.local):
    """Knows the process and thread where a participant was started. Asking asyncio costs Python 3.11 a system call."""

    place = 0, 0


_this_thread: Final = _ThisThread()
os.register_at_fork(after_in_child=lambda: vars(_this_thread).clear())


class OwnLoop:
    """Where a participant was started."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._process, self._thread = os.getpid(), threading.get_ident()
        _this_thread.place = self._place = self._process, self._thread

    @property
    def forked(self) -> bool:
        """Whether this is another process."""
        return self._process != os.getpid()

    def demand_process(self) -> None:
        """Raise `Refused` in a forked child."""
        if self.forked:
            raise Refused("forked", f"this participant runs in process {self._process}, before a fork. {_WAY_OUT}")

    def runs_this_code(self) -> bool:
        """Whether the caller is on the loop. In a forked child, asyncio knows of no running loop."""
        if _this_thread.place == self._place:
            return self.loop.is_running()
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    @property
    def takes_work(self) -> bool:
        """Whether work can be handed to the loop. If that stands still, it does the work when it runs again."""
        return not self.forked and not self.loop.is_closed()

    def demand(self, what: str) -> None:
        """Raise `Refused` anywhere but on the loop."""
        self.demand_process()
        if self._thread != threading.get_ident() or not self.loop.is_running():
            raise Refused("other-loop", f"{what} needs the event loop that has started the participant. {_WAY_OUT}")


def on_own_loop(method: Method) -> Method:
    """Let a method of a participant be awaited on any loop of its process."""

    @functools.wraps(method)
    async def run(self: Any, /, *arguments: object, **settings: object) -> object:  # noqa: ANN401 - a participant
        own: OwnLoop | None = self._own_loop
        if own is not None:
            own.demand_process()
        if own is None or own.loop is asyncio.get_running_loop() or (self._closed and not own.loop.is_running()):
            return await method(self, *arguments, **settings)
        if not own.loop.is_running():
            own.demand(method.__name__)
        return await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(method(self, *arguments, **settings), own.loop)
        )

    return cast("Method", run)
