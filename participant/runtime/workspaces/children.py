"""Finds child processes that keep using a workspace after their step was interrupted. Requires Linux's ``/proc``.

Such a process started after the step did, and refers to the folder in its working directory, arguments or open files.
It is killed only if it certainly descends from the step's process and the step is repeatable. Otherwise the agent waits
for it, up to a timeout.
"""

from __future__ import annotations

import logging
import os
import re
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from participant.state.workspace import STARTED_BY
from protocol.limits import LEFT_PROGRAMS_SECONDS
from protocol.system.uptime import uptime_ns

log = logging.getLogger("cleancut.participant.files")


class _Process(NamedTuple):
    name: str
    parent: int
    began: int


def _process(pid: int | str) -> _Process | None:
    try:
        name, _, rest = Path(f"/proc/{pid}/stat").read_text(errors="replace").partition("(")[2].rpartition(")")
    except OSError:
        return None
    fields = rest.split()
    return _Process(name, int(fields[1]), int(fields[19])) if fields and fields[0] not in "ZX" else None


def this_process() -> str:
    """Return a unique id for this process ("" if unavailable), and export it for child processes to inherit."""
    with suppress(OSError):
        if own := _process("self"):
            name = f"{Path('/proc/sys/kernel/random/boot_id').read_text()[:8]}/{os.getpid()}/{own.began}"
            if os.environ.get(STARTED_BY) != name:
                os.environ[STARTED_BY] = name
            return name
    return ""


def ticks() -> int:
    """Return the clock ticks since boot, the unit of process start times in ``/proc``."""
    return uptime_ns() * os.sysconf("SC_CLK_TCK") // 1_000_000_000


def wait_for_children(folder: Path, process: str, since: int, *, end: bool) -> None:
    """Wait for the children that `process` started in `folder` since the given `ticks`. `end` allows killing them."""
    if not process or process.partition("/")[0] != this_process().partition("/")[0]:
        return
    deadline = time.monotonic() + LEFT_PROGRAMS_SECONDS
    logged = set[int]()
    while left := _leftover_processes(folder, process, since):
        for pid, name, certain in left:
            if end and certain:
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            if pid not in logged:
                logged.add(pid)
                action = (
                    "killing it" if end and certain else f"the agent waits up to {LEFT_PROGRAMS_SECONDS:g} s for it"
                )
                log.warning(
                    "process %d (%a) is still using %s after a step was interrupted: %s", pid, name, folder, action
                )
        if time.monotonic() > deadline:
            log.warning("process %d is still running; its further writes to %s will be saved", left[0][0], folder)
            return
        time.sleep(0.02)


def any_left(folder: Path, process: str, since: int) -> bool:
    """Whether `wait_for_children` would wait."""
    return bool(process and _leftover_processes(folder, process, since))


def _leftover_processes(folder: Path, process: str, since: int) -> list[tuple[int, str, bool]]:
    """Return (pid, name, certainly descends from `process`) for each leftover process, parents first."""
    running = {int(pid): info for pid in os.listdir("/proc") if pid.isdecimal() and (info := _process(pid))}
    young = {pid: info for pid, info in running.items() if info.began >= since}
    ours = set[int]()
    pid = os.getpid()
    is_here = process == this_process()
    while pid in running and pid not in ours:
        ours.add(pid)
        pid = running[pid].parent
    leftovers: dict[int, bool] = {}
    orphans = {1, *(pid for pid, info in running.items() if info.name == "systemd")}
    own = {os.getpid()} if is_here else set()
    for pid, info in sorted(young.items(), key=lambda item: (item[1].began, item[0])):
        if pid in ours:
            continue
        for family in (orphans, own):
            if info.parent in family:
                family.add(pid)
        with suppress(OSError):
            mark = f"{STARTED_BY}={process}".encode()
            certain = pid in own or mark in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            if (certain or pid in orphans) and (info.parent in leftovers or _works_in(pid, folder)):
                leftovers[pid] = certain
    return [(pid, young[pid].name, certain) for pid, certain in leftovers.items()]


def _works_in(pid: int, folder: Path) -> bool:
    for link in (Path(f"/proc/{pid}/cwd"), *Path(f"/proc/{pid}/fd").iterdir()):
        with suppress(OSError):
            if link.readlink().is_relative_to(folder):
                return True
    return bool(re.search(re.escape(bytes(folder)) + rb"[/\0\s'\";]", Path(f"/proc/{pid}/cmdline").read_bytes()))
