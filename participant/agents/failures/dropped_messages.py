"""Finds a compensation that a rejection or a cancellation would drop. No I/O.

A handler reserves a seat, learns that the card is declined, sends `Release`, and raises `Rejected`. The rejection drops
the message, but the reservation stays. So a turn fails if its rejection or cancellation would drop a message, a timer
or an output from after the start of its first side effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.calls.answers import rejection_in
from participant.agents.failures.overtaken import is_managed
from participant.agents.failures.side_effects import describe_effects, side_effects
from participant.agents.messaging.message_types import RESERVED_PREFIX
from participant.agents.scheduling.schedules import CANCEL_TIMER_TYPE
from participant.agents.steps.nested import top_of
from protocol import checks

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.failures.side_effects import Effects
    from participant.agents.hosting.turn import Turn
    from protocol.epochs.journal import Position


def note_start(context: Context, position: Position) -> None:
    """Remember what the handler had sent when a step or a call began. `position` is the one in the journal."""
    top = top_of(context)
    if top.calls is not None:
        top.calls.sent_before_call.setdefault(position, (len(top.sends), len(top.timers), len(top.outputs)))


def check_cancellation(turn: Turn, error: BaseException) -> Exception | None:
    """Return what replaces the `error` with which a cancelled handler has ended, if any."""
    has_failed = isinstance(error, Exception) and rejection_in(error) is None
    if has_failed or not turn.context.cancelled:
        return None
    return _check_since_first_effect(turn, "is cancelled", "or call ctx.commit() after it")


def check_rejection(turn: Turn) -> Exception | None:
    """Return the error that replaces a turn's rejection, if any."""
    return _check_since_first_effect(turn, "raises Rejected", "or return a reply that says no")


def _check_since_first_effect(turn: Turn, ending: str, remedy: str) -> Exception | None:
    context = turn.context
    if context.calls is None or not (context.sends or context.timers or context.outputs):
        return None
    effects = _effects(turn)
    # If this attempt has reached none of them, they all precede its messages.
    starts = (counts for position, counts in context.calls.sent_before_call.items() if position in effects)
    dropped = _sent_since(context, next(starts, (0, 0, 0)))
    if not (effects and dropped):
        return None
    mistake = (
        f"{turn.handler_name} has {describe_effects(effects)}, and {ending}, which drops {dropped[0]}. Await a "
        f"call or a step instead, {remedy}. If it should be dropped, send it only at the handler's end"
    )
    if context.waives(checks.DROPPED_COMPENSATION, mistake):
        return None
    return context.fail_turn(checks.DROPPED_COMPENSATION.describe(mistake))


def _effects(turn: Turn) -> Effects:
    """Return a turn's side effects, unless it is one that commits when it is rejected or cancelled, or a hook."""
    host = turn.context.host
    if turn.envelope.type.startswith(RESERVED_PREFIX) or is_managed(host, turn.envelope):
        return {}
    return side_effects(host, turn.envelope.turn_id)


def _sent_since(context: Context, counts: tuple[int, int, int]) -> list[str]:
    if context.calls is None or context.calls.parking is not None:
        return []
    sends, timers, outputs = counts
    return [
        *(f"its message {message.type}" for message, _ in context.sends[sends:]),
        *(f"its timer {timer.type}" for _, timer, _ in context.timers[timers:] if timer.type != CANCEL_TIMER_TYPE),
        *(f"its output to {sink}" for _, sink, _ in context.outputs[outputs:]),
    ]
