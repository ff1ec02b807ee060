"""Resumes a tool that was interrupted during a nested agent run, if that cannot repeat a side effect (P7, P14).

A tool's own code is not recorded. `tool_code` finds how many agent runs finish before its first side effect. The
tool's claim records that it begins with such a safe section. An empty step ends the section, before the last of those
runs returns. Until that is recorded, the tool is called again (`participant.agents.steps.interrupted`).

Another empty step marks the start of the section. It is read where no claim can decide: by release 0.7.0, after a
deploy has changed the tool, and after a drain has moved the turn to another effect ledger.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from cleancut.adapters.models import noted_failure
from cleancut.adapters.origins import is_worth_retrying
from cleancut.adapters.tool_code import Analysis
from cleancut.adapters.turns import awaited, setting
from participant import InDoubt, Rejected, current
from participant.agents.failures.retry_after import errors_in
from participant.agents.steps.interrupted import HARMLESS, MAY_ACT, has_run_an_agent, is_resumable
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import INNER

RESUMES: Final = "cleancut_resumes"
"""Marks an error with which a nested run has ended inside the safe section, so that a retry continues the tool."""
_SAFE_SECTION: Final[ContextVar[SafeSection | None]] = ContextVar("cleancut harmless stretch of a tool", default=None)


class SafeSection:
    """Tracks the safe section of one tool call. `reading` is its source analysis, or None if it has a declared rule."""

    def __init__(self, tool: str, reading: Analysis | None) -> None:
        self._tool = tool
        self._has_rule = reading is None
        self._reading = reading or Analysis()
        self._runs_left = self._reading.runs_ended
        self._context: object = None
        self._has_opened = self.is_open = False
        self._is_running = False

    @property
    def begins_safely(self) -> bool:
        """Whether the tool runs an agent before it acts by itself."""
        return self._reading.is_resumable

    def again(self, steps: list[str]) -> bool | InDoubt:
        """Decide from its recorded steps whether the tool may be called again. Implements `WithSteps.again`."""
        if self._has_rule:
            return False
        if self._is_running:
            return self.is_open and is_resumable(steps)  # a drain asks, which must not change what the tool records
        self._has_opened = self.is_open = is_resumable(steps)
        if self.is_open or not has_run_an_agent(steps):
            return self.is_open
        where = f" ({self._reading.act})" if self._reading.act else ""
        return InDoubt(
            f"besides running an agent, the tool may have acted by itself{where}. If you settle it as not happened, it "
            "is called again and that agent resumes. If a second call is always safe, "
            f"declare cut_off={{{self._tool!r}: 'repeat'}}"
        )

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Wrap the tool's function, inside its step."""
        context = self._context = INNER.get()
        if not self._has_rule and isinstance(context, InnerContext) and context.before is not None:
            # After a drain the tool may continue with another effect ledger, where no claim leads to `again`.
            self._has_opened |= is_resumable(list(context.before.names.get(context.within, ())))
        self._is_running = True
        try:
            with setting(_SAFE_SECTION, self):
                yield
        except Exception as error:
            # The mark is recorded with the error. A retry may replay it, or join this call, and not run the tool.
            vars(error).pop(RESUMES, None)  # that of a tool inside this one
            if self.is_open and _is_failure_of_run(error):
                vars(error)[RESUMES] = True
            raise
        finally:
            self._is_running = False

    def first_step(self) -> str:
        """Return the name of the marker step to record before the function, or ""."""
        if self.begins_safely:
            self._has_opened = self.is_open = True
            return HARMLESS
        return self.step_after_run(recorded=False)  # an earlier code version may have opened the section

    def step_after_run(self, *, recorded: bool) -> str:
        """Return the name of the marker step to record before the tool's own code continues, or ""."""
        if not self._has_opened or INNER.get() is not self._context:
            return ""
        self._runs_left -= 1
        if recorded and (self._runs_left > 0 or not self._reading.act):
            return ""
        self.is_open = False
        return MAY_ACT


def _is_failure_of_run(error: Exception) -> bool:
    """Whether a nested run has failed in a way that says nothing about the tool around it."""
    if isinstance(error, Rejected):
        return False
    return any(map(noted_failure, errors_in(error))) or is_worth_retrying(error)


def is_in_safe_section() -> bool:
    """Whether the running tool has only run agents so far, so that a retry would continue it."""
    section = _SAFE_SECTION.get()
    return section is not None and section.is_open


async def _nothing() -> None:
    pass


async def record(name: str) -> None:
    """Record a marker step, unless the name is empty."""
    if name:
        await awaited(current().step, _nothing, name=name, repeatable=True)


def record_blocking(name: str) -> None:
    """`record` for a thread."""
    if name:
        current().blocking.step(_nothing, name=name, repeatable=True)


async def run_has_ended(*, recorded: bool = True) -> None:
    """Call this before a run returns, or with ``recorded=False`` before starting a run that is not recorded."""
    if (stretch := _SAFE_SECTION.get()) is not None:
        await record(stretch.step_after_run(recorded=recorded))


def run_has_ended_blocking() -> None:
    """`run_has_ended` for a thread."""
    if (stretch := _SAFE_SECTION.get()) is not None:
        record_blocking(stretch.step_after_run(recorded=True))
