"""Determines whether the previous process crashed, ran out of memory, or was killed externally.

None of these leaves a log entry. But the kernel counts OOM kills, and `faulthandler` writes to a file on a segfault or
abort. This is set up only while some message is suspected of crashing the process.
"""

from __future__ import annotations

import faulthandler
import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from participant.agents.failures.deaths import CRASHED, KILLED, UNKNOWN
from protocol.system.descriptors import keep_from_children
from protocol.system.reading import read_small

log = logging.getLogger("cleancut.participant.turns")

FILE: Final = "crash.txt"
_COUNTERS: Final = Path("/proc/vmstat")
_SHOWN_CHARS_MAX: Final = 4_000


class CauseOfDeath:
    """Manages the crash file in the participant's folder: the OOM kill count, followed by any fault dump."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE
        self._handle: int | None = None
        self.previous = UNKNOWN
        """What is known about the death of the previous process."""
        with suppress(OSError):
            oom_kills, _, dump = read_small(self._path).decode(errors="replace").partition("\n")
            self._path.unlink()
            self.previous = CRASHED if dump or oom_kills != _oom_kills() else KILLED
            if dump:
                log.warning("the previous process crashed: %s", dump[:_SHOWN_CHARS_MAX])

    def prepare(self) -> None:
        """Create the crash file for the next process to read. If that fails, the cause will be unknown."""
        oom_kills = _oom_kills()
        if oom_kills is None or faulthandler.is_enabled():
            return
        with suppress(OSError):
            self._handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            os.write(self._handle, f"{oom_kills}\n".encode())
            keep_from_children(self._handle)  # the crash of a forked child is not this process's
            faulthandler.enable(self._handle)

    def close(self) -> None:
        """Remove the crash file once no message is under suspicion."""
        handle = self._handle
        self._handle = None
        if handle is not None:
            faulthandler.disable()
            os.close(handle)
            with suppress(OSError):
                self._path.unlink()


def _oom_kills() -> str | None:
    """Return the kernel's OOM kill counter line, or None if it is unavailable."""
    try:
        return next((line for line in _COUNTERS.read_text().splitlines() if line.startswith("oom_kill ")), None)
    except OSError:
        return None
