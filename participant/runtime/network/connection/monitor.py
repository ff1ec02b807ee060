"""A per-process thread that polls each participant's event loop and reports to the watchdog process."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

import msgspec

from participant.runtime.network.connection import watchdog

log = logging.getLogger("cleancut.participant.loop")

POLL_SECONDS: Final = 0.2
RESTART_SECONDS: Final = 10.0
"""The shortest time between two attempts to replace a watchdog that has ended."""


class Monitor:
    """The thread and the watchdog. Both run only while there is a participant."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Reset all state. Also called in a forked child, which has neither the thread nor the watchdog."""
        self._lock = threading.Lock()
        self._checks: list[Callable[[], watchdog.Report]] = []
        self._stopped = threading.Event()
        self._child: subprocess.Popen[bytes] | None = None
        self._unwritten = b""
        self._failed_at = self._start_at = -RESTART_SECONDS

    def add(self, check: Callable[[], watchdog.Report]) -> None:
        """Call this function several times a second from now on, and pass on what it reports."""
        with self._lock:
            if not self._checks:
                self._stopped = threading.Event()
                threading.Thread(
                    target=self._run, args=(self._stopped,), name="participant-monitor", daemon=True
                ).start()
            self._checks.append(check)
            # Report at once: the caller's next line may take the GIL for long.
            self._report()

    def remove(self, check: Callable[[], watchdog.Report]) -> None:
        """Undo `add`."""
        with self._lock:
            self._checks = [other for other in self._checks if other != check]
            if not self._checks:
                self._stopped.set()
            self._report()

    def _run(self, stopped: threading.Event) -> None:
        while not stopped.wait(POLL_SECONDS):
            with self._lock:
                self._report()

    def _report(self) -> None:
        reports = [report for check in self._checks if (report := check())["coordinators"]]
        now = time.monotonic()
        if not reports:
            self._end_child()
        elif now >= self._start_at:
            try:
                self._write(msgspec.json.encode(reports) + b"\n")
            except OSError as error:
                log.warning(
                    "the watchdog process is not running (%s); restarting it. "
                    "Without it, blocking the event loop for longer than the lease ends the session",
                    error,
                )
                self._end_child()
                self._start_at = self._failed_at + RESTART_SECONDS
                self._failed_at = now

    def _write(self, line: bytes) -> None:
        """Write without waiting. While the watchdog is behind, it gets the rest of an older line instead."""
        if self._child is None:
            self._child = _start_child()
        assert self._child.stdin is not None, "it was started with a pipe"
        data = self._unwritten or line
        self._unwritten = data[self._child.stdin.write(data) or 0 :]

    def _end_child(self) -> None:
        child = self._child
        self._child = None
        self._unwritten = b""
        if child is not None:
            with child:
                child.kill()


def _start_child() -> subprocess.Popen[bytes]:
    if getattr(sys, "frozen", False) or not sys.executable:
        raise OSError("this program has no Python interpreter to run it")
    command = [sys.executable, "-I", "-S", watchdog.__file__, str(os.getpid())]
    child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0)  # noqa: S603 - our own script
    assert child.stdin is not None, "it was started with a pipe"
    os.set_blocking(child.stdin.fileno(), False)
    return child


MONITOR: Final = Monitor()
os.register_at_fork(after_in_child=MONITOR.forget)
