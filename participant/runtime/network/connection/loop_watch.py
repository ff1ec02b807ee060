"""Detects a blocked event loop by checking whether a periodic timer fires late.

While the loop is blocked, the watchdog process keeps the session alive, and the blocking code is logged and reported to
the coordinators. Afterwards, new turns wait for a short cooldown: a connection or an epoch needs many loop iterations,
and would otherwise get only one per long turn.

The monitor thread reads only what the scheduler publishes. Reading a running thread's frames can crash the interpreter.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from time import monotonic
from typing import TYPE_CHECKING, Final

from participant.runtime.network.connection.blocked_time import (
    Sample,
    blocked_between,
    cpu_without_collections,
    seconds_queued,
    time_collections,
)
from participant.runtime.network.connection.monitor import MONITOR, POLL_SECONDS
from participant.runtime.network.connection.watchdog import ALERT_SECONDS, BUSY_SECONDS_MAX, SILENT_SECONDS, Report
from protocol.control.alerts import one_line

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

log = logging.getLogger("cleancut.participant.loop")

PULSE_SECONDS: Final = 0.2
LATE_SECONDS: Final = 0.05
"""A timer delay above this means that the loop was blocked."""
COOLDOWN_SHARE: Final = 0.05
"""Length of the cooldown, as a fraction of the time that the loop was blocked."""
COOLDOWN_SECONDS_MIN: Final = 0.01
COOLDOWN_SECONDS_MAX: Final = 1.0
CATCH_UP_SECONDS: Final = 1.0
"""How long the watchdog keeps reporting after the loop unblocks, while the participant processes its backlog."""
_EVIDENCE_SECONDS: Final = ALERT_SECONDS - PULSE_SECONDS - LATE_SECONDS - POLL_SECONDS
"""The blocking that samples must show before an alert. They miss its start, when the loop is not late yet."""
REPEAT_SECONDS: Final = 60.0
"""The log names the same handler at most this often."""


class LoopWatch:
    """Watches the running loop for one participant.

    Args:
        participant: The participant's id.
        boot_id: Hex digits that name this process.
        coordinators: URLs that the watchdog notifies. If empty, blocking is only logged. The list may change.
        token: Access token with the role ``participant``.
        ca_file: CA certificate file for HTTPS coordinators, or None to use the system's.
        authority: The CA certificate as PEM text, instead of a file.
        wake: Called when the cooldown ends.
        running: Returns the agent and the handler that run in a task, or outside of tasks for None. Both are empty
            for other code. It is called in the monitor thread.
        cooldown: Whether to apply the cooldown. Disabled with a test clock, where a process pause would otherwise make
            the test nondeterministic.
        lacks_database: Whether this is a worker that has lost its database. It is called in the monitor thread.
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
        running: Callable[[asyncio.Task[object] | None], tuple[str, str]],
        cooldown: bool,
        lacks_database: Callable[[], bool] = bool,
    ) -> None:
        self._lacks_database = lacks_database
        self._loop = asyncio.get_running_loop()
        self._running = running
        self._wake = wake
        self._cooldown_enabled = cooldown
        self._idle_report = Report(
            coordinators=coordinators,
            token=token,
            ca_file=None if ca_file is None else os.path.abspath(ca_file),
            authority=authority,
            busy=False,
            message={"participant": participant, "boot_id": boot_id, "sentence": ""},
        )
        self._timer: asyncio.TimerHandle | None = None
        self._cooldown: asyncio.TimerHandle | None = None
        self._late_at = float("inf")
        self._ran_at = self._on_time_at = monotonic()
        self._busy_until = 0.0
        self._blocker: dict[str, str] = {}
        """The `agent` and `sentence` to report while the loop is busy."""
        self._thread = threading.get_native_id()
        self._sample: Sample | None = None
        self._blocked_seconds: dict[str, float] = {}
        """How long each function was seen blocking the loop, since the loop was last on time."""
        self._logged_at: dict[str, float] = {}
        self._stop_timing: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Begin to watch."""
        self._stop_timing = time_collections()
        self._pulse()
        MONITOR.add(self._check)

    def stop(self) -> None:
        """Stop watching."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._late_at = float("inf")
            MONITOR.remove(self._check)
            self._stop_timing()

    def in_cooldown(self) -> bool:
        """Whether new turns must wait for the cooldown."""
        if monotonic() > self._late_at:
            self._pulse()
        return self._cooldown is not None

    def _pulse(self) -> None:
        now = monotonic()
        if now <= self._late_at:
            self._on_time_at = now
        elif self._cooldown_enabled and self._cooldown is None:
            seconds = min(max((now - self._ran_at) * COOLDOWN_SHARE, COOLDOWN_SECONDS_MIN), COOLDOWN_SECONDS_MAX)
            self._cooldown = self._loop.call_later(seconds, self._end_cooldown)
        if self._timer is not None:
            self._timer.cancel()
        self._ran_at = now
        self._late_at = now + PULSE_SECONDS + LATE_SECONDS
        self._timer = self._loop.call_later(PULSE_SECONDS, self._pulse)

    def _end_cooldown(self) -> None:
        self._cooldown = None
        self._wake()

    # --- Called in the monitor thread

    def _check(self) -> Report:
        now = monotonic()
        blocked_for = now - self._ran_at
        behind = now - self._on_time_at
        if now > self._late_at:
            self._find_blocker(now, behind)
        else:
            self._sample = Sample(None, now, cpu_without_collections(), 0.0)
        if self._lacks_database():
            # Each report restarts the leader's timeouts, so a worker that blocks now and then would keep its agents.
            return self._idle_report | {"coordinators": ()}
        if behind > SILENT_SECONDS and blocked_for < BUSY_SECONDS_MAX and not self._loop.is_closed():
            self._busy_until = now + CATCH_UP_SECONDS
        if now >= self._busy_until:
            self._blocker = {}
            return self._idle_report
        report = self._idle_report.copy()
        report["busy"] = True
        report["message"] = report["message"] | self._blocker
        return report

    def _find_blocker(self, now: float, behind: float) -> None:
        """Sample the late loop, and report the running code if it has blocked the loop for long enough."""
        task = asyncio.current_task(self._loop)
        agent, handler = self._running(task)
        function = handler or _describe(task)
        previous = self._sample
        if previous is not None and previous.wall < self._on_time_at:
            self._blocked_seconds.clear()
        holder = (self._ran_at, id(task), agent, function)
        self._sample = Sample(holder, now, cpu_without_collections(), seconds_queued(self._thread))
        blocked = blocked_between(previous, self._sample)
        if not blocked:
            return
        total = self._blocked_seconds[function] = self._blocked_seconds.get(function, 0.0) + blocked
        # The runtime's own callbacks cannot be told apart, so code outside handlers must block without a break.
        duration = behind if agent else now - self._ran_at
        if duration > ALERT_SECONDS and total > _EVIDENCE_SECONDS:
            self._name_blocker(agent, function, behind, now)

    def _name_blocker(self, agent: str, function: str, seconds: float, now: float) -> None:
        sentence = one_line(f"{function} holds the event loop")
        self._blocker = {"agent": agent, "sentence": sentence}
        if now - self._logged_at.get(function, -REPEAT_SECONDS) >= REPEAT_SECONDS:
            self._logged_at[function] = now
            log.warning(
                "%s%s, for %.1f s so far. Other agents here and epochs wait meanwhile: use @handler(blocking=True), "
                "ctx.step or asyncio.to_thread",
                f"agent {agent}: " if agent else "",
                sentence,
                seconds,
            )


def _describe(task: asyncio.Task[object] | None) -> str:
    if task is None:
        return "code outside of handlers"
    return f"the task {getattr(task.get_coro(), '__qualname__', task.get_name())}"
