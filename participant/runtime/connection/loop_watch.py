"""Notices that the event loop of a participant is held, by a timer that comes late.

Three things follow. The watchdog keeps the session. The log and the coordinators learn which code holds the loop. And no
turn begins for a moment afterwards: a new connection or an epoch needs many rounds of the loop, and would otherwise get
one round for each long turn.

`holder_of` finds in the stack of the event loop's thread which agent, handler and line hold the loop.
"""

from __future__ import annotations

import asyncio
import logging
import os
import selectors
import sys
import threading
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from participant.agents.agent import Agent
from participant.agents.turn import Turn
from participant.runtime.connection.monitor import MONITOR
from participant.runtime.connection.watchdog import BUSY_SECONDS_MAX, NAMED_SECONDS, SILENT_SECONDS, Report
from protocol.control.alerts import one_line

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import FrameType

log = logging.getLogger("cleancut.participant.loop")

PULSE_SECONDS: Final = 0.2
LATE_SECONDS: Final = 0.05
"""A timer that is later than this was held up."""
REST_SHARE: Final = 0.05
"""Turns rest for this part of the time for which the loop was held."""
REST_SECONDS_MIN: Final = 0.01
REST_SECONDS_MAX: Final = 1.0
CATCH_UP_SECONDS: Final = 1.0
"""The watchdog goes on for this long after the loop is free, while the participant reads what has come meanwhile."""
REPEAT_SECONDS: Final = 60.0
"""The log names the same handler at most this often."""

_PACKAGES: Final = Path(__file__).parents[3]
_LIBRARIES: Final = (f"{Path(os.__file__).parent}/", f"{_PACKAGES}/participant/", f"{_PACKAGES}/protocol/", "<frozen")


class LoopWatch:
    """Watches the running loop for one participant.

    Args:
        participant: Its id.
        boot_id: Hex digits that name this process.
        coordinators: URLs of those that the watchdog tells; without any, only the log is told. The list may change.
        token: Bearer token of role ``participant``.
        ca_file: The authority of HTTPS coordinators; None: those that this machine trusts.
        authority: The same as PEM, in place of a file.
        wake: Called when turns may begin again.
        rests: Whether turns rest after the loop was held. On a test's clock they do not: a pause of the process would
            decide what the test sees.
    """

    def __init__(
        self,
        participant: str,
        boot_id: str,
        *,
        coordinators: Sequence[str],
        token: str,
        ca_file: str | None,
        authority: str | None = None,
        wake: Callable[[], None],
        rests: bool,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._wake = wake
        self._rests = rests
        self._free = Report(
            coordinators=coordinators,
            token=token,
            ca_file=None if ca_file is None else os.path.abspath(ca_file),
            authority=authority,
            busy=False,
            message={"participant": participant, "boot_id": boot_id, "sentence": ""},
        )
        self._timer: asyncio.TimerHandle | None = None
        self._rest: asyncio.TimerHandle | None = None
        self._late_at = float("inf")
        self._ran_at = self._punctual_at = monotonic()
        self._busy_until = 0.0
        self._holder: Holder | None = None
        self._logged_at: dict[str, float] = {}

    def start(self) -> None:
        """Begin to watch."""
        self._pulse()
        MONITOR.add(self._look)

    def stop(self) -> None:
        """Watch no longer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self._late_at = None, float("inf")
            MONITOR.remove(self._look)

    def resting(self) -> bool:
        """Whether turns have to wait, because the loop was held a moment ago."""
        if monotonic() > self._late_at:
            self._pulse()
        return self._rest is not None

    def _pulse(self) -> None:
        now = monotonic()
        if now <= self._late_at:
            self._punctual_at = now
        elif self._rests and self._rest is None:
            seconds = min(max((now - self._ran_at) * REST_SHARE, REST_SECONDS_MIN), REST_SECONDS_MAX)
            self._rest = self._loop.call_later(seconds, self._rested)
        if self._timer is not None:
            self._timer.cancel()
        self._ran_at, self._late_at = now, now + PULSE_SECONDS + LATE_SECONDS
        self._timer = self._loop.call_later(PULSE_SECONDS, self._pulse)

    def _rested(self) -> None:
        self._rest = None
        self._wake()

    # --- in the monitor's thread ------------------------------------------------------------------------------------------

    def _look(self) -> Report:
        now = monotonic()
        held, behind = now - self._ran_at, now - self._punctual_at
        if behind > SILENT_SECONDS and held < BUSY_SECONDS_MAX and not self._loop.is_closed():
            self._busy_until = now + CATCH_UP_SECONDS
        if now >= self._busy_until:
            self._holder = None
            return self._free
        if behind > NAMED_SECONDS and now > self._late_at:
            holder = holder_of(self._thread)
            # Short delays in a row are named only if an agent causes them. An overloaded machine has them, too.
            if holder is not None and (holder.agent or held > NAMED_SECONDS):
                self._holder = holder
                self._log(holder, behind, now)
        report = self._free.copy()
        report["busy"] = True
        if self._holder is not None:
            report["message"] = {**report["message"], "agent": self._holder.agent, "sentence": _sentence(self._holder)}
        return report

    def _log(self, holder: Holder, seconds: float, now: float) -> None:
        if now - self._logged_at.get(holder.function, -REPEAT_SECONDS) >= REPEAT_SECONDS:
            self._logged_at[holder.function] = now
            log.warning(
                "%s%s, for %.1f s so far. Other agents here and epochs wait meanwhile: use @handler(blocking=True), "
                "ctx.step or asyncio.to_thread",
                f"agent {holder.agent}: " if holder.agent else "",
                _sentence(holder),
                seconds,
            )


def _sentence(holder: Holder) -> str:
    return one_line(f"{holder.function} holds the event loop at {holder.line[-150:]}")


class Holder(NamedTuple):
    """The code that holds an event loop."""

    agent: str
    """"": the code belongs to no agent."""
    function: str
    """The handler, if there is one."""
    line: str
    """``file:number`` of the innermost call that is not in a library."""


def holder_of(thread: int) -> Holder | None:
    """What a thread runs now; None: it waits for events, or has ended."""
    frame = sys._current_frames().get(thread)  # noqa: SLF001 - documented, in spite of its name
    stack: list[FrameType] = []
    # The frames outside of the loop's callback only started the loop.
    while frame is not None and frame.f_code.co_qualname != "Handle._run":
        stack.append(frame)
        frame = frame.f_back
    if not stack or (frame is None and stack[0].f_code.co_filename == selectors.__file__):
        return None
    agent, handler = _agent_in(stack)
    # An agent may be installed like a library.
    home = None if agent is None else type(agent).__module__
    own = next((each for each in stack if each.f_globals.get("__name__") == home or not _in_library(each)), stack[0])
    line = f"{own.f_code.co_filename}:{own.f_lineno}"
    return Holder(getattr(agent, "id", ""), handler or own.f_code.co_qualname, line)


def _agent_in(stack: list[FrameType]) -> tuple[Agent | None, str]:
    """The agent whose code runs, and its handler. A task that a handler started, or a migration, has an agent and no handler."""
    for frame in reversed(stack):
        for name in ("turn", "self", "agent"):
            found = frame.f_locals.get(name) if name in frame.f_code.co_varnames + frame.f_code.co_cellvars else None
            if isinstance(found, Turn):
                return getattr(found.context.host, "agent", None), found.handler_name
            if isinstance(found, Agent):
                return found, ""
    return None, ""


def _in_library(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return file.startswith(_LIBRARIES) or "-packages/" in file
