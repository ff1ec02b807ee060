"""Places the calls that are known by their input (`participant.agents.steps.inputs`), and warns of guesses."""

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
    """Give its place to a call that equals no record that is left. Returns an error if it must not be made."""
    run: Any = context.run
    matcher: Matcher = run.matcher
    where = context.step_name if isinstance(context, InnerContext) else "a handler"
    what = f"`{plain_name(call.name)}` in {plain_name(where)}"
    if matcher.inputs.was_lent(call):
        why = (
            f"{what} was done before, and a call with another input has got its record. That one was not done, whatever its "
            "result says. Check what has happened before you repeat anything, and make such calls in a fixed order"
        )
        log.error("agent %s: %s", context.self_id, why)
        return Rejected(why)
    host: Any = context.host
    records = matcher.inputs.unclaimed(call)
    for record in records:
        token = run.tokens.get(record.position) or host.steps.dispatcher.token_at(host, context, record.position, 0)
        if token in run.top.have_run:
            matcher.inputs.has_steps(record)
    made = matcher.at_last(call, has_acted=bool(records) and _may_have_acted(context))
    if call.borrows:
        call.diverged = "refuse"
        # An operator accepts an intent. This one is the same in the next run, even if the input changes again.
        call.intent = intent_digest(b"another input")
    elif records and matcher.inputs.is_guess(call, made or records[0]):
        kind = context.self_id.partition("/")[0]
        outcome = "It runs again" if made is None else "It gets that record"
        warn_once(
            f"kind {kind}: in a replay, the input of {what} differs from its record. {outcome}. This is expected after a "
            "deploy that changed instructions or settings. Otherwise the call may be about something else: make such "
            "calls in a fixed order, and read changing data in a tool or an earlier node."
        )
    return None


def _may_have_acted(context: Context) -> bool:
    """Whether anything may rest on the records of this run. The steps around it do not, unless they have their ends."""
    if not isinstance(context, InnerContext):
        run: Any = context.run
        has_more = bool(run.have_run - {""}) or any(each[0] == CALL for each in run.earlier.ended)
        return has_more or not all(made.traits.repeatable for made in run.matcher.earlier.values())
    if (before := context.before) is None:
        return True
    around: set[str] = set()
    while isinstance(context, InnerContext):
        if (step := cast("Any", context.run).step) is None or not step.claim:
            return True
        around.add((context := context.outer).within)
    return before.has_called or not before.acts <= around
