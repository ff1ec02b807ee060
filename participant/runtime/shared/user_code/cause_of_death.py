"""Tells a process that crashed or ran out of memory from one that somebody killed.

Both end without a word. But the kernel counts the processes that it kills for memory, and `faulthandler` writes to a file
at a segfault or an abort. Only a process that has suspect messages prepares for this.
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
    """The file for the last words of this process, in the participant's own folder."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE
        self._handle: int | None = None
        self.previous = UNKNOWN
        """What is known about the death of the previous process."""
        with suppress(OSError):
            counted, _, words = read_small(self._path).decode(errors="replace").partition("\n")
            self._path.unlink()
            self.previous = CRASHED if words or counted != _memory_kills() else KILLED
            if words:
                log.warning("the process before this one has crashed: %s", words[:_SHOWN_CHARS_MAX])

    def prepare(self) -> None:
        """Let the next process know how this one has died. If that is not possible, the cause is unknown."""
        counted = _memory_kills()
        if counted is None or faulthandler.is_enabled():
            return
        with suppress(OSError):
            self._handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            os.write(self._handle, f"{counted}\n".encode())
            keep_from_children(self._handle)  # the crash of a forked child is not this process's
            faulthandler.enable(self._handle)

    def close(self) -> None:
        """No verdict depends on the death of this process any more."""
        handle, self._handle = self._handle, None
        if handle is not None:
            faulthandler.disable()
            os.close(handle)
            with suppress(OSError):
                self._path.unlink()


def _memory_kills() -> str | None:
    """The kernel's line that says how many processes it has killed for memory; None: the system does not tell."""
    try:
        return next((line for line in _COUNTERS.read_text().splitlines() if line.startswith("oom_kill ")), None)
    except OSError:
        return None
