"""Finds a compensation that a rejection would drop. No I/O.

A handler reserves a seat, learns that the card is declined, sends `Release`, and raises `Rejected`. The rejection drops
the message, but the reservation stays. A message from before the last step or call is different: the handler did not
know that outcome yet, and may rely on the rollback.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.failures.overtaken import is_managed
from participant.agents.failures.side_effects import describe_effects, side_effects
from participant.agents.messaging.message_types import RESERVED_PREFIX
from participant.agents.scheduling.schedules import CANCEL_TIMER_TYPE
from participant.state.warn_once import warn_once
from protocol import checks

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.hosting.turn import Turn


def note_outcome(context: Context) -> None:
    """Remember what the handler had sent when it got the outcome of a step, call, question or sleep."""
    if context.calls is not None:
        context.calls.sent_before_outcome = len(context.sends), len(context.timers), len(context.outputs)


def check_rejection(turn: Turn) -> Exception | None:
    """Return the error that replaces a turn's rejection, if any. Below the check's level, only warn."""
    context = turn.context
    host = context.host
    dropped = _sent_after_last_outcome(context)
    if not dropped or turn.envelope.type.startswith(RESERVED_PREFIX) or is_managed(host, turn.envelope):
        return None
    effects = side_effects(host, turn.envelope.turn_id, context.enabled_checks)
    if not effects:
        return None
    advice = (
        f"raises Rejected, which drops {dropped[0]}. Await a call or a step instead, or return a reply that says no. "
        "If it should be dropped, reject before you send it"
    )
    check = checks.DROPPED_COMPENSATION
    if check in context.enabled_checks:
        return context.fail_turn(check.describe(f"{turn.handler_name} has {describe_effects(effects)}, and {advice}"))
    warn_once(check.describe(f"{turn.handler_name} has had a side effect, and {advice}"))
    return None


def _sent_after_last_outcome(context: Context) -> list[str]:
    if context.calls is None or context.calls.parking is not None:
        return []
    sends, timers, outputs = context.calls.sent_before_outcome
    return [
        *(f"its message {message.type}" for message, _ in context.sends[sends:]),
        *(f"its timer {timer.type}" for _, timer, _ in context.timers[timers:] if timer.type != CANCEL_TIMER_TYPE),
        *(f"its output to {sink}" for _, sink, _ in context.outputs[outputs:]),
    ]
