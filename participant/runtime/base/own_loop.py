"""Routes calls to the event loop that started the participant, or refuses them.

A participant runs on one loop in one process, but web servers call it from threads, other loops and forked workers.
"""

from __future__ import annotations

import asyncio
import functools
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, cast

from protocol.errors import Refused

_REMEDY: Final = "Use a Client with the same folder instead, or a BlockingClient in a thread"


class _ThisThread(threading.local):
    """Caches the process and thread id, since asking for the former costs a system call."""

    ids = 0, 0


_this_thread: Final = _ThisThread()
os.register_at_fork(after_in_child=lambda: vars(_this_thread).clear())


class OwnLoop:
    """The process, thread and event loop in which a participant was started."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._thread = threading.get_ident()
        _this_thread.ids = self._ids = self._process, self._thread

    @property
    def forked(self) -> bool:
        """Whether the caller is in a forked child process."""
        return self._process != os.getpid()

    def require_process(self) -> None:
        """Raise `Refused` in a forked child."""
        if self.forked:
            raise Refused("forked", f"this participant runs in process {self._process}, before a fork. {_REMEDY}")

    def is_current(self) -> bool:
        """Whether the caller runs on the participant's loop. Always false in a forked child."""
        if _this_thread.ids == self._ids:
            return self.loop.is_running()
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:
            return False

    def require(self, operation: str) -> None:
        """Raise `Refused` unless the caller runs on the participant's loop."""
        self.require_process()
        if self._thread != threading.get_ident() or not self.loop.is_running():
            raise Refused("other-loop", f"{operation} needs the event loop that has started the participant. {_REMEDY}")


def on_own_loop[Method: Callable[..., Coroutine[Any, Any, Any]]](method: Method) -> Method:
    """Let a method of a participant be awaited on any loop of its process."""

    @functools.wraps(method)
    async def run(self: Any, /, *arguments: object, **settings: object) -> object:  # noqa: ANN401 - a participant
        owner: OwnLoop | None = self._own_loop
        if owner is not None:
            owner.require_process()
        if owner is None or owner.loop is asyncio.get_running_loop() or (self._closed and not owner.loop.is_running()):
            return await method(self, *arguments, **settings)
        if not owner.loop.is_running():
            owner.require(method.__name__)
        return await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(method(self, *arguments, **settings), owner.loop)
        )

    return cast("Method", run)
