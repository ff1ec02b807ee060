"""Last-resort replay matching for calls that are identified by their input, such as model requests.

If no recorded call has the same input, the call takes a remaining record or runs again, with a warning if that is a
guess. `participant.agents.steps.inputs` has the rules.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, cast

from participant.agents.calls.errors import Rejected
from participant.agents.steps.nested import InnerContext
from participant.effects.entries import intent_digest, plain_name
from participant.state.warn_once import warn_once
from protocol.calls import CALL

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.steps.matching import Matcher
    from participant.agents.steps.rules import Call

log = logging.getLogger("cleancut.participant.turns")


def place_by_input(context: Context, call: Call) -> Rejected | None:
    """Assign a position to a call that equals no remaining record. Return an error if the call must not run."""
    run: Any = context.run
    matcher: Matcher = run.matcher
    scope = context.step_name if isinstance(context, InnerContext) else "a handler"
    label = f"`{plain_name(call.name)}` in {plain_name(scope)}"
    if matcher.inputs.was_lent(call):
        reason = (
            f"{label} already ran, but its recorded result was given to a call with different input. That other call "
            "did not run, whatever its result says. Check what happened before you repeat anything, and make such "
            "calls in a fixed order"
        )
        log.error("agent %s: %s", context.self_id, reason)
        return Rejected(reason)
    host: Any = context.host
    records = matcher.inputs.unclaimed(call)
    for record in records:
        token = run.tokens.get(record.position) or host.steps.dispatcher.token_at(host, context, record.position, 0)
        if token in run.top.have_run:
            matcher.inputs.has_steps(record)
    match = matcher.at_last(call, has_acted=bool(records) and _may_have_acted(context))
    if call.borrows:
        call.diverged = "refuse"
        # An operator approves a specific argument digest. A constant stays valid even if the input changes again.
        call.intent = intent_digest(b"another input")
    elif records and matcher.inputs.is_guess(call, match or records[0]):
        kind = context.self_id.partition("/")[0]
        outcome = "It runs again" if match is None else "It gets that record"
        warn_once(
            f"kind {kind}: in a replay, the input of {label} differs from its record. {outcome}. This is expected "
            "after a deploy that changed instructions or settings. Otherwise the call may be about something else: "
            "make such calls in a fixed order, and read changing data in a tool or an earlier node."
        )
    return None


def _may_have_acted(context: Context) -> bool:
    """Whether a side effect may depend on this run's records. Enclosing steps count only if they have finished."""
    if not isinstance(context, InnerContext):
        run: Any = context.run
        has_nested_work = bool(run.have_run - {""}) or any(position[0] == CALL for position in run.earlier.ended)
        return has_nested_work or not all(record.traits.repeatable for record in run.matcher.earlier.values())
    if (before := context.before) is None:
        return True
    enclosing: set[str] = set()
    while isinstance(context, InnerContext):
        step = cast("Any", context.run).step
        if step is None or not step.claim:
            return True
        context = context.outer
        enclosing.add(context.within)
    return before.has_called or not before.acts <= enclosing
