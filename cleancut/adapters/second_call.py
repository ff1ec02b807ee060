"""Lets a tool that was cut off in the run of an agent be called again, where that certainly repeats no act (P7, P14).

What a tool does by itself is in no step. `tool_code` says how many runs end before its first act, and two empty steps
record that stretch: one before the tool's function begins, and one before the last of these runs returns. The tool is
called again only if the first is recorded and the second is not. So the code that has run decides, also after a deploy.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from cleancut.adapters.tool_code import Reading
from cleancut.adapters.turns import awaited, setting
from participant import InDoubt, current
from participant.agents.steps.interrupted import HARMLESS, MAY_ACT, has_run_an_agent, is_resumable
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import INNER

_STRETCH: Final[ContextVar[Stretch | None]] = ContextVar("cleancut harmless stretch of a tool", default=None)


class Stretch:
    """The part of one tool call in which it has not acted. `reading`: None if the tool has a rule of its own."""

    def __init__(self, tool: str, reading: Reading | None) -> None:
        self._tool, self._has_rule, self._reading = tool, reading is None, reading or Reading()
        self._runs_left = self._reading.runs_ended
        self._context: object = None
        self._has_opened = self.is_open = False
        self._is_running = False

    def again(self, steps: list[str]) -> bool | InDoubt:
        """For `WithSteps`."""
        if self._has_rule:
            return False
        if self._is_running:
            return self.is_open and is_resumable(steps)  # a drain asks, which must not change what the tool records
        self._has_opened = self.is_open = is_resumable(steps)
        if self.is_open or not has_run_an_agent(steps):
            return self.is_open
        where = f" ({self._reading.act})" if self._reading.act else ""
        return InDoubt(
            f"beside running an agent, the tool may have acted by itself{where}. If you say that it did not happen, it is "
            f"called again and that agent goes on. If a second call never does harm, say cut_off={{{self._tool!r}: 'repeat'}}"
        )  # fmt: skip

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Goes around the tool's function, inside its step."""
        context = self._context = INNER.get()
        if not self._has_rule and isinstance(context, InnerContext) and context.before is not None:
            # After a drain the tool may continue with another effect ledger, where no claim leads to `again`.
            self._has_opened |= is_resumable(list(context.before.names.get(context.within, ())))
        self._is_running = True
        try:
            with setting(_STRETCH, self):
                yield
        finally:
            self._is_running = False

    def first_step(self) -> str:
        """The step to take before the function; "": none."""
        if self._reading.is_resumable:
            self._has_opened = self.is_open = True
            return HARMLESS
        return self.step_after_run(recorded=False)  # earlier code may have opened the stretch

    def step_after_run(self, *, recorded: bool) -> str:
        """The step to take before the tool's own code goes on; "": none."""
        if not self._has_opened or INNER.get() is not self._context:
            return ""
        self._runs_left -= 1
        if recorded and (self._runs_left > 0 or not self._reading.act):
            return ""
        self.is_open = False
        return MAY_ACT


async def _nothing() -> None:
    pass


async def record(name: str) -> None:
    """Take the step that a `Stretch` has named."""
    if name:
        await awaited(current().step, _nothing, name=name, repeatable=True)


def record_blocking(name: str) -> None:
    """`record` for a thread."""
    if name:
        current().blocking.step(_nothing, name=name, repeatable=True)


async def run_has_ended(*, recorded: bool = True) -> None:
    """Call it before a run returns its result. Call it with ``recorded=False`` before one begins that is not made of steps."""
    if (stretch := _STRETCH.get()) is not None:
        await record(stretch.step_after_run(recorded=recorded))


def run_has_ended_blocking() -> None:
    """`run_has_ended` for a thread."""
    if (stretch := _STRETCH.get()) is not None:
        record_blocking(stretch.step_after_run(recorded=True))
