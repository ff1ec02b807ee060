"""How much time has passed since a moment that was written down, whatever was done to wall clocks since.

A machine counts the time that it is up, with the time for which it slept. Nobody can set that clock, and all processes of the machine see the same one. So two looks
at the clocks of one machine are as far apart as its uptime says. If the machine was started again in between, or the first look was
another machine's, only the two wall clocks are left to tell.
"""

from __future__ import annotations

import sys
import time  # noqa: TID251 - for drivers; machines are given what was read
from functools import cache
from pathlib import Path
from typing import NamedTuple

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_BOOTTIME = 7
"""Linux's `CLOCK_BOOTTIME`. A Python that was built for old systems, as conda's is, lacks the name."""
_CLOCK = _BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC
"""Linux's monotonic clock stands still while the machine sleeps. That of macOS goes on, unlike `time.monotonic` there."""


class Clocks(NamedTuple):
    """One look at a machine's clocks."""

    wall: int
    """Nanoseconds since 1970, as the machine is set."""
    uptime: int = 0
    """Nanoseconds for which it has been up; 0: not read."""
    boot: str = ""
    """Names the time since its last start; "": the system has no such name."""

    def since(self, earlier: Clocks) -> int:
        """Nanoseconds from an earlier look to this one; never negative."""
        if self.boot and self.boot == earlier.boot and earlier.uptime:
            return max(0, self.uptime - earlier.uptime)
        return max(0, self.wall - earlier.wall)


def uptime_ns() -> int:
    """Nanoseconds since this machine was started."""
    return time.clock_gettime_ns(_CLOCK)


def read_clocks() -> Clocks:
    """Look at this machine's clocks."""
    return Clocks(time.time_ns(), uptime_ns(), boot_id())


@cache
def boot_id() -> str:
    """The name of the time since this machine's last start; "" where the system gives none."""
    try:
        # Stored uptimes under the bare name leave sleep out. They cannot be compared with ours, so wall clocks decide.
        return f"{_BOOT_ID.read_text().strip()}+sleep"
    except OSError:
        return ""
