"""The watchdog: a small child process that tells the coordinators that its parent is busy, not dead.

It is a process because no thread runs while a call into C holds the GIL. It runs as a script and needs the standard
library alone, so it is small and starts quickly.

The parent writes a line of JSON to its standard input several times a second: a list of `Report`. The watchdog passes
on those that say ``busy``. If the lines stop, the GIL is held, and it passes on all. It says nothing for a parent that
is stopped, and it ends with its parent.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Sequence
from typing import Final, TypedDict

NOTIFY_SECONDS: Final = 0.3
"""Interval between notifications. Well below the one-second grace period after a closed connection."""
SILENT_SECONDS: Final = 0.4
"""The parent is busy if it has written nothing for this long."""
ALERT_SECONDS: Final = 1.0
"""Users are alerted when the loop is blocked for this long."""
BUSY_SECONDS_MAX: Final = 3600.0
"""A process whose event loop is held for this long without a break counts as frozen. It may be in a deadlock."""
REQUEST_SECONDS: Final = 2.0
GIL_HELD: Final = "a call into C code holds the GIL, and with it the event loop. Move that call to another process"


class Report(TypedDict):
    """The status of one participant in the parent process, and how to reach its coordinators."""

    coordinators: Sequence[str]
    token: str
    ca_file: str | None
    authority: str | None
    busy: bool
    message: dict[str, str]
    """The fields of `protocol.control.busy.Busy`."""


def is_stopped(pid: int) -> bool:
    """Whether a process has exited or was stopped by a signal or debugger. An unknown state counts as stopped."""
    try:
        if sys.platform == "linux":
            with open(f"/proc/{pid}/stat", "rb") as file:
                state = file.read().rpartition(b")")[2]
        else:
            import subprocess

            state = subprocess.run(["/bin/ps", "-o", "state=", "-p", str(pid)], capture_output=True, check=False).stdout  # noqa: S603 - a number
    except OSError:
        return True
    return state.strip()[:1] in {b"", b"T", b"t", b"Z", b"X"}


def processor_use(pid: int) -> tuple[float, bool]:
    """Return a process's CPU seconds, and whether any of its threads wants a processor. Only Linux reports them."""
    ticks = 0
    runnable = False
    try:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with open(f"/proc/{pid}/task/{thread}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].split()
            runnable |= fields[0] == b"R"
            ticks += int(fields[11]) + int(fields[12])  # user and system time
    except OSError, IndexError:
        return 0.0, False
    return ticks / os.sysconf("SC_CLK_TCK"), runnable


def notify(url: str, report: Report) -> None:
    """Send a busy notification to one coordinator, which forwards it to the leader."""
    import http.client
    import ssl

    scheme, _, address = url.partition("://")
    headers = {"Authorization": f"Bearer {report['token']}", "Content-Type": "application/json"}
    try:
        if scheme == "https":
            trusted = ssl.create_default_context(cafile=report["ca_file"], cadata=report.get("authority"))
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                address, timeout=REQUEST_SECONDS, context=trusted
            )
        else:
            connection = http.client.HTTPConnection(address, timeout=REQUEST_SECONDS)
        try:
            connection.request("POST", "/v1/participant", json.dumps(report["message"]).encode(), headers)
            connection.getresponse().read()
        finally:
            connection.close()
    except OSError, ValueError, http.client.HTTPException:
        return  # It is asked again in a moment. The participant itself logs coordinators that it cannot reach.


class Watchdog:
    """Watches one parent.

    Args:
        parent: Its process id.
    """

    def __init__(self, parent: int) -> None:
        self._parent = parent
        self._cpu_at_silence: float | None = None
        """The parent's CPU seconds when its current silence was noticed."""
        self._notifiers: dict[str, threading.Thread] = {}
        """One thread for each coordinator, so that one that hangs does not delay the others."""

    def run(self) -> None:
        """Watch until the parent ends or closes the pipe."""
        reports: list[Report] = []
        rest = b""
        heard_at = due = time.monotonic()
        while os.getppid() == self._parent:
            if select.select([0], [], [], max(0, due - time.monotonic()))[0]:
                data = os.read(0, 1 << 16)
                if not data:
                    return
                *lines, rest = (rest + data).split(b"\n")
                if lines:
                    reports = json.loads(lines[-1])
                    heard_at = time.monotonic()
                    self._cpu_at_silence = None
            now = time.monotonic()
            if now >= due:
                due = now + NOTIFY_SECONDS
                self._pass_on(reports, now - heard_at)

    def _pass_on(self, reports: list[Report], silent: float) -> None:
        busy = [report for report in reports if report["busy"] or silent > SILENT_SECONDS]
        if not busy or silent > BUSY_SECONDS_MAX or is_stopped(self._parent):
            return
        holds_gil = self._holds_gil(silent)
        by_url: dict[str, list[Report]] = {}
        for report in busy:
            if holds_gil and not report["message"]["sentence"]:
                report["message"]["sentence"] = GIL_HELD
            for url in report["coordinators"]:
                by_url.setdefault(url, []).append(report)
        for url, url_reports in by_url.items():
            if url not in self._notifiers or not self._notifiers[url].is_alive():
                self._notifiers[url] = threading.Thread(target=self._notify_all, args=(url, url_reports), daemon=True)
                self._notifiers[url].start()

    def _holds_gil(self, silent: float) -> bool:
        """Whether the parent's silence is long, and is not explained by waiting for a processor."""
        if silent <= SILENT_SECONDS:
            return False
        cpu, runnable = processor_use(self._parent)
        if self._cpu_at_silence is None:
            self._cpu_at_silence = cpu
        is_starved = runnable and cpu - self._cpu_at_silence < SILENT_SECONDS
        return silent > ALERT_SECONDS and not is_starved

    def _notify_all(self, url: str, reports: list[Report]) -> None:
        for report in reports:
            notify(url, report)


if __name__ == "__main__":
    # These signals often go to the whole group. The parent may still have a long turn to finish then.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    Watchdog(int(sys.argv[1])).run()
