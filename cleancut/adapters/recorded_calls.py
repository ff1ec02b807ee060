"""Tells what earlier runs of a turn did with a tool call.

A framework looks up a tool, validates its arguments and decides on an approval before it reaches the tool's step. On
replay it does so with today's tools. The adapters ask here, so that a recorded call keeps its outcome although its
tool has since been renamed, hidden or changed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, cast

from cleancut.adapters.tools import step_name_of
from participant import Context
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import INNER
from participant.effects.entries import Kind, in_step
from participant.state.fields import TURN_CONTEXT

if TYPE_CHECKING:
    from participant.agents.replay.history import RecordedCall
    from participant.runtime.execution.replay.run import HandlerRun

GONE: Final = "This tool does not exist any more."
"""What the model gets for an unfinished call of a tool that is no longer offered."""


class Progress(NamedTuple):
    """How far earlier runs got with a tool call. Records that this run has already replayed do not count."""

    was_asked: bool
    """A person was asked for an approval or a result."""
    has_started: bool
    has_finished: bool

    @property
    def has_record(self) -> bool:
        """Whether the framework accepted the call."""
        return self.was_asked or self.has_started

    @property
    def depends_on_answer(self) -> bool:
        """Whether its approval is open or was refused. That holds even if the tool needs none any more."""
        return self.was_asked and not self.has_started

    @property
    def finished_without_approval(self) -> bool:
        """Whether it is too late for an approval that the tool needs now."""
        return self.has_finished and not self.was_asked


def progress_of(tool: str, call_id: str) -> Progress:
    """Look up a call that a model request of the running handler or step has returned."""
    steps = records_ahead(Kind.STEP, step_name_of(tool), call_id)
    run = cast("HandlerRun | None", _context().run)
    return Progress(
        was_asked=bool(records_ahead(Kind.QUESTION, "", call_id)),
        has_started=bool(steps),
        has_finished=run is not None and bool(steps) and steps[0].position in run.records.earlier.ended,
    )


def records_ahead(kind: Kind, name: str, lane: str) -> list[RecordedCall]:
    """Return the records that this run has not reached, of calls with this name under ``ctx.lane(lane)``."""
    context = _context()
    if context.run is None or not context.run.records.exist:
        return []
    lane_name = context.current_lane().named(lane).name
    return context.run.records.matcher.unmatched_in_lane(kind.value, in_step(name, context.within), lane_name)


def was_started_in_step(tool: str, call_id: str) -> bool:
    """Whether an earlier run of the enclosing step started this call. It works before that step's first call, too."""
    return has_record_in_step(step_name_of(tool), call_id)


def has_record_in_step(name: str, lane: str) -> bool:
    """Whether an earlier run of the enclosing step took a step with this name under ``ctx.lane(lane)``."""
    context = _context()
    if not isinstance(context, InnerContext) or context.before is None:
        return False
    lane_name = context.current_lane().named(lane).name
    return (in_step(name, context.within), lane_name) in context.before.lanes


def _context() -> Context:
    context = INNER.get() or TURN_CONTEXT.get()
    assert isinstance(context, Context), "adapters ask only below a handler"
    return context
