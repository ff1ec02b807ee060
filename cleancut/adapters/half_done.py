"""Leaves a step in doubt for a tool that has had a side effect of its own, and then ends without a result.

The chat continues, but the rest of the tool never runs, and may have been the booking of a payment. So a step stands
for that rest. It has no outcome until a person settles it, and has an alert meanwhile. The chat does not call that
tool again until then (`participant.agents.steps.unsettled`).
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

from cleancut.adapters.turns import awaited
from participant import Retry, current
from participant.agents.steps.nested import top_of
from participant.agents.steps.unsettled import Unsettled, rest_of
from participant.agents.steps.write_offs import standing_effects

if TYPE_CHECKING:
    from participant.runtime.execution.replay.run import HandlerRun

_OPTIONS: Final[dict[str, Any]] = {"idempotent": True, "retry": Retry(attempts=1)}
"""A replay may repeat the step, and its error does not end the attempt."""
_ADVICE: Final = "it has ended after a side effect; finish or undo its work by hand"


class _HalfDone(Exception):
    """Gives the step an unknown outcome."""


async def _rest(advice: str, *, token: str) -> None:
    raise _HalfDone(advice)


def half_done_step(error: Exception) -> str:
    """In a tool's step that this error ends for good: return its name if a side effect stands, and otherwise ""."""
    ctx = current()
    run = cast("HandlerRun | None", ctx.run)
    step = None if run is None else run.step
    # A tool that does not get to its payment may have had an agent debit it.
    if step is None or not (step.has_own_effect or isinstance(error, Unsettled)):
        return ""
    return step.name if standing_effects(top_of(ctx), inside=step.nesting_id) else ""


async def leave_in_doubt(step_name: str) -> None:
    """Record that the rest of this step is missing."""
    with suppress(_HalfDone):
        await awaited(current().step, _rest, _ADVICE, name=rest_of(step_name), **_OPTIONS)


def leave_in_doubt_blocking(step_name: str) -> None:
    """`leave_in_doubt` for a thread."""
    with suppress(_HalfDone):
        current().blocking.step(_rest, _ADVICE, name=rest_of(step_name), **_OPTIONS)
