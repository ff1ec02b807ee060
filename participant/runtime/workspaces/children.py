"""Finds the programs that a step has started, and that work on in its folder after the step was cut off. Needs Linux's ``/proc``.

Such a program has begun after the step, and has the folder as its directory, in an argument or in an open file. It is ended only
if it certainly comes from the step's process, and the step may be repeated. For any other the agent waits, for a while.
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
    """Names this process, also in the environment that its children inherit. "": the system cannot tell."""
    with suppress(OSError):
        if own := _process("self"):
            name = f"{Path('/proc/sys/kernel/random/boot_id').read_text()[:8]}/{os.getpid()}/{own.began}"
            if os.environ.get(STARTED_BY) != name:
                os.environ[STARTED_BY] = name
            return name
    return ""


def ticks() -> int:
    """The time, as the system notes it when a process begins."""
    return int(time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) * os.sysconf("SC_CLK_TCK"))


def outlast(folder: Path, process: str, since: int, *, end: bool) -> None:
    """Return when the programs are gone that a process has started for a folder since some `ticks`. `end`: they may be killed."""
    if not process or process.partition("/")[0] != this_process().partition("/")[0]:
        return
    until, told = time.monotonic() + LEFT_PROGRAMS_SECONDS, set[int]()
    while left := _left(folder, process, since):
        for pid, name, certain in left:
            if end and certain:
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            if pid not in told:
                told.add(pid)
                what = "it is ended" if end and certain else f"the agent waits {LEFT_PROGRAMS_SECONDS:g} s for its end"
                log.warning("process %d (%a) works on in %s after a step was cut off: %s", pid, name, folder, what)
        if time.monotonic() > until:
            log.warning("process %d has not ended. What it writes to %s from now on is saved", left[0][0], folder)
            return
        time.sleep(0.02)


def _left(folder: Path, process: str, since: int) -> list[tuple[int, str, bool]]:
    """Id and name of each, and whether it certainly comes from that process. Parents come before their children."""
    running = {int(pid): each for pid in os.listdir("/proc") if pid.isdecimal() and (each := _process(pid))}
    young = {pid: each for pid, each in running.items() if each.began >= since}
    ours, pid, is_here = set[int](), os.getpid(), process == this_process()
    while pid in running and pid not in ours:
        ours.add(pid)
        pid = running[pid].parent
    found: dict[int, bool] = {}
    orphans, own = (
        {1, *(pid for pid, each in running.items() if each.name == "systemd")},
        {os.getpid()} if is_here else set(),
    )
    for pid, each in sorted(young.items(), key=lambda item: (item[1].began, item[0])):
        if pid in ours:
            continue
        for family in (orphans, own):
            if each.parent in family:
                family.add(pid)
        with suppress(OSError):
            mark = f"{STARTED_BY}={process}".encode()
            certain = pid in own or mark in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            if (certain or pid in orphans) and (each.parent in found or _works_in(pid, folder)):
                found[pid] = certain
    return [(pid, young[pid].name, certain) for pid, certain in found.items()]


def _works_in(pid: int, folder: Path) -> bool:
    for link in (Path(f"/proc/{pid}/cwd"), *Path(f"/proc/{pid}/fd").iterdir()):
        with suppress(OSError):
            if link.readlink().is_relative_to(folder):
                return True
    return bool(re.search(re.escape(bytes(folder)) + rb"[/\0\s'\";]", Path(f"/proc/{pid}/cmdline").read_bytes()))
