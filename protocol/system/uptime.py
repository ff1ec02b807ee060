"""Measures the time since a recorded moment, regardless of wall clock changes.

Uptime, including sleep, cannot be set and is shared by all processes of a machine, so it is used for two readings from
the same boot. After a reboot, or between machines, only the wall clocks can be compared.
"""

from __future__ import annotations

import sys
import time  # noqa: TID251 - for drivers; machines are given what was read
from functools import cache
from pathlib import Path

import msgspec

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_BOOTTIME = 7
"""Linux's `CLOCK_BOOTTIME`. A Python that was built for old systems, as conda's is, lacks the name."""
_CLOCK = _BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC
"""Linux's monotonic clock stops during sleep. That of macOS keeps running, unlike `time.monotonic` there."""


class Clocks(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One reading of a machine's clocks."""

    wall: int
    """Nanoseconds since 1970, as the machine is set."""
    uptime: int = 0
    """Nanoseconds for which it has been up; 0: not read."""
    boot: str = ""
    """Identifies the current boot; empty if the system has no boot id."""

    def since(self, earlier: Clocks) -> int:
        """Nanoseconds from an earlier reading to this one; never negative."""
        if self.boot and self.boot == earlier.boot and earlier.uptime:
            return max(0, self.uptime - earlier.uptime)
        return max(0, self.wall - earlier.wall)


def uptime_ns() -> int:
    """Nanoseconds since this machine was started."""
    return time.clock_gettime_ns(_CLOCK)


def read_clocks() -> Clocks:
    """Read this machine's clocks."""
    return Clocks(time.time_ns(), uptime_ns(), boot_id())


@cache
def boot_id() -> str:
    """Return an id for the current boot, or "" if the system has none."""
    try:
        # Uptimes stored without this suffix exclude sleep. The suffix makes those fall back to the wall clock.
        return f"{_BOOT_ID.read_text().strip()}+sleep"
    except OSError:
        return ""
