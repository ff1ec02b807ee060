"""Shuts down this process's participants gracefully on SIGTERM or SIGINT. A second signal exits immediately.

Handlers are installed with `signal.signal`, not on the event loop, so the second signal works on a blocked loop too.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any, Final

from protocol.limits import SAME_SIGNAL_SECONDS

log = logging.getLogger("cleancut.participant")

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_SLOW_SECONDS: Final = 5.0


class Signals:
    """Process-wide signal handling. Only participants on the main thread take part."""

    def __init__(self) -> None:
        self._masks = threading.local()
        self._previous_handlers: dict[int, Any] = {}
        """Signal -> the handler that ours has replaced."""
        self._reset()
        os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._forked)

    def _reset(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._shutdowns: dict[object, Callable[[], Awaitable[None]]] = {}
        """Started participant -> its graceful shutdown function."""
        self._stop_events: dict[object, asyncio.Event] = {}
        """Participant in `Participant.run` -> the event that requests its shutdown."""
        self._first_at: float | None = None
        self._exit: asyncio.Task[None] | None = None

    def started(self, participant: object, end: Callable[[], Awaitable[None]]) -> None:
        """Register a participant. If SIGTERM has its default handler, it now calls `end` before the process exits."""
        if threading.current_thread() is threading.main_thread():
            self._shutdowns[participant] = end
            self._loop = asyncio.get_running_loop()
            if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
                self._install(signal.SIGTERM)

    async def stops(self, participant: object) -> None:
        """Unregister a participant. If SIGTERM is already shutting it down, wait for that to finish."""
        if participant not in self._shutdowns:
            return
        try:
            if self._exit is not None:
                await asyncio.wait({self._exit})
        finally:
            del self._shutdowns[participant]
            self._restore_handlers()

    @contextmanager
    def caught(self, participant: object) -> Iterator[asyncio.Event]:
        """Within this block, SIGTERM and SIGINT set the yielded event instead of terminating the process."""
        stop = asyncio.Event()
        if threading.current_thread() is not threading.main_thread():
            yield stop
            return
        self._stop_events[participant] = stop
        self._loop = asyncio.get_running_loop()
        for number in _SIGNALS:
            self._install(number)
        try:
            yield stop
        finally:
            self._stop_events.pop(participant, None)
            self._restore_handlers()

    def request_stop(self, participant: object) -> None:
        """End a participant's `Participant.run` as a signal would, without counting as one."""
        if (stop := self._stop_events.get(participant)) is not None:
            stop.set()

    def _install(self, number: int) -> None:
        if signal.getsignal(number) != self._on_signal:
            self._previous_handlers[number] = signal.signal(number, self._on_signal) or signal.SIG_DFL

    @property
    def _would_kill(self) -> bool:
        return self._previous_handlers.get(signal.SIGTERM) is signal.SIG_DFL

    def _restore_handlers(self) -> None:
        """Restore the previous handlers of the signals that no participant needs any more."""
        if self._stop_events:
            return
        for number in list(self._previous_handlers):
            if not (number == signal.SIGTERM and self._shutdowns and self._would_kill):
                before = self._previous_handlers.pop(number)
                # The program may have set a handler of its own since.
                if signal.getsignal(number) == self._on_signal:
                    signal.signal(number, before)
        if not self._shutdowns:
            self._reset()

    def _on_signal(self, number: int, _frame: object) -> None:
        if signal.getsignal(number) != self._on_signal:
            return  # chained from the application's own handler, which takes precedence
        now = time.monotonic()
        loop = self._loop
        if self._first_at is None and loop is not None and loop.is_running():
            self._first_at = now
            # The signal may have interrupted a handler, whose turn would own the shutdown and cancel it.
            loop.call_soon_threadsafe(self._shut_down, number, context=Context())
        elif self._first_at is None or now - self._first_at > SAME_SIGNAL_SECONDS:
            os._exit(128 + number)  # PID 1 cannot be ended by the signal itself

    def _shut_down(self, number: int) -> None:
        log.info("%s: shutting down gracefully", signal.Signals(number).name)
        asyncio.get_running_loop().call_later(_SLOW_SECONDS, self._warn_slow_shutdown)
        # A participant outside `Participant.run` has no stop event, so SIGTERM must still end the process.
        must_exit = number == signal.SIGTERM and self._would_kill and self._shutdowns.keys() - self._stop_events.keys()
        if self._stop_events and not must_exit:
            for stop in self._stop_events.values():
                stop.set()
        else:
            self._exit = asyncio.create_task(self._end_process(), name="SIGTERM")

    def _warn_slow_shutdown(self) -> None:
        if self._first_at is not None:
            log.warning("shutdown is waiting for running steps and a final epoch; a second signal exits immediately")

    async def _end_process(self) -> None:
        outcomes = await asyncio.gather(*(end() for end in self._shutdowns.values()), return_exceptions=True)
        problems = "; ".join(str(error) or repr(error) for error in outcomes if error is not None)
        # `asyncio.run` then cancels the program's tasks, so their ``finally`` blocks run.
        asyncio.get_running_loop().call_soon(sys.exit, problems or 0)

    # --- forks --------------------------------------------------------------------------------------------------------

    def _block(self) -> None:
        """Block signals across a fork, until the child has reset its handlers."""
        self._masks.before = None if self._loop is None else signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    def _unblock(self) -> None:
        if self._masks.before is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, self._masks.before)

    def _forked(self) -> None:
        if self._loop is not None:
            # `sys.exit` in a forked child unwinds into `asyncio.run`. That would run and close the loop, whose selector
            # is shared with the parent. From a task it arrives as an error, after which the loop would just continue.
            for name in ("run_forever", "run_until_complete", "close", "call_exception_handler"):
                with suppress(AttributeError):  # a loop that is written in C takes no attributes
                    setattr(self._loop, name, _end_child)
            self._reset()
            self._restore_handlers()
            # With `loop.add_signal_handler`, the child would ignore a signal and pass it to the parent's loop.
            signal.set_wakeup_fd(-1)
            for number in _SIGNALS:
                handler = signal.getsignal(number)
                if getattr(getattr(handler, "func", handler), "__module__", "").startswith("asyncio."):
                    signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        self._unblock()


def _end_child(*_: object) -> None:
    error = sys.exception()
    if isinstance(error, RuntimeError):  # asyncio raises this when a task ends outside the running loop
        error = error.__context__
    code = (error.code or 0) if isinstance(error, SystemExit) else 1
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code if isinstance(code, int) else 1)


SIGNALS: Final = Signals()
