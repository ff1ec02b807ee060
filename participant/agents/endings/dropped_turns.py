"""The rule that no turn is dropped while its side effects stand. No I/O.

A wallet books a purchase, pays, and is rejected or cancelled. Dropping the turn would restore the balance, but not undo
the payment. The next purchase would then spend the same money.

Rules:
    1. Such an ending stops the agent instead, whatever its failure policy and even if it has no fields. The message and
       its records stay. A saga, a commit and a write-off (`participant.agents.steps.write_offs`) declare the ending.
    2. A call is a side effect only if its callee has changed something. The answer says so (`Answer.changed`).
    3. A step cannot end with a refusal while a side effect inside it stands, since the handler would believe that.
    4. Workflows and chats commit when they end, so they drop nothing.
    5. A person has decided about input that a restore leaves out, and about a turn that an undo cancels. An undo also
       remembers that turn's side effects (`participant.agents.undo.effects`).
    6. A write-off does not count if the cleanup has sent a message, which may be the undoing and would be dropped.

A cancellation avoids rule 1 where it can (`participant.runtime.execution.replay.cancellation`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.calls.answers import rejection_in
from participant.agents.failures.policies import Stop
from participant.agents.mailbox.cancelling import mark_of, why_left_out
from participant.agents.messaging.message_types import RESERVED_PREFIX
from participant.agents.sagas.stored import compensated_by_any_run
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import IN_ACTION, StepCall, TurnSteps
from participant.agents.steps.side_effects import Effects, advise_repeatable, describe_effects
from participant.agents.steps.write_offs import standing_effects
from participant.effects.entries import Kind, plain_name
from protocol import checks
from protocol.calls import UNDO_PREFIX

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.hosting.turn import Turn


def applies_to(turn: Turn) -> bool:
    """Whether a rejection or a cancellation would drop this turn."""
    context = turn.context
    has_own_rules = turn.envelope.type.startswith((RESERVED_PREFIX, UNDO_PREFIX))
    if has_own_rules or context.is_workflow or context.is_conversation:
        return False
    return not is_taken_back(turn)


def is_taken_back(turn: Turn) -> bool:
    """Whether a restore has left this turn's input out, or an undo has cancelled it."""
    return bool(why_left_out(turn.envelope)) or is_cancelled_by_undo(turn)


def is_cancelled_by_undo(turn: Turn) -> bool:
    """Whether an undo has cancelled this turn, and waits behind it."""
    host = turn.context.host
    if host.undo is None or mark_of(host, turn.envelope) is None:
        return False
    return any(message.type.startswith(UNDO_PREFIX) for message, _ in host.mailbox)


def must_stay(turn: Turn) -> bool:
    """Whether side effects stand that keep a turn from being dropped."""
    return bool(_effects(turn))


def _effects(turn: Turn) -> Effects:
    effects = standing_effects(turn.context) if applies_to(turn) else {}
    compensated = compensated_by_any_run(turn.context) if effects else ()
    return {position: effect for position, effect in effects.items() if position not in compensated}


def note_cleanup(context: Context) -> None:
    """Note that the handler receives its cancellation."""
    calls = context.calls = context.calls or TurnSteps()
    calls.sent_before_cleanup = len(context.sends)


def refuse_drop(turn: Turn, ending: BaseException | None) -> bool:
    """If side effects stand, prepare to stop the agent, and return True. The handler has raised `ending`."""
    context = turn.context
    mistake = _describe_standing(turn, ending) or _describe_dropped_cleanup(turn)
    if not mistake:
        return False
    mistake += f"To drop only this turn: `cleancut turns end {context.self_id}`"
    if context.waives(checks.STANDING_SIDE_EFFECT, mistake):
        return False
    turn.policy = Stop()
    turn.refused_drop = context.fail_turn(checks.STANDING_SIDE_EFFECT.describe(mistake))
    return True


def _describe_standing(turn: Turn, ending: BaseException | None) -> str:
    effects = _effects(turn)
    if not effects:
        return ""
    rejected = rejection_in(ending)
    how = "is cancelled" if rejected is None else f"ends with {type(rejected).__name__}"
    return (
        f"{turn.handler_name} has {describe_effects(effects)}, and {how}. Dropping the turn would not undo that. "
        "Use ctx.saga() to undo it. Or, just before this ending, await ctx.commit() to keep the turn's changes and "
        f"messages, or ctx.write_off() to drop them anyway. {_advice(effects)}"
    )


def _describe_dropped_cleanup(turn: Turn) -> str:
    context = turn.context
    calls = context.calls
    if calls is None or not (calls.written_off and context.cancelled and applies_to(turn)):
        return ""
    sent = context.sends[calls.sent_before_cleanup :]
    if not sent:
        return ""
    message, _ = sent[0]
    return (
        f"the cleanup of {turn.handler_name} has sent {message.type} to {message.target}, which ctx.write_off() would "
        "drop. End that cleanup with await ctx.commit(), or use ctx.call. "
    )


def stays_parked(turn: Turn) -> bool:
    """Whether a turn that is parked before it has received its cancellation keeps waiting for its decision."""
    context = turn.context
    effects = _effects(turn)
    if not effects:
        return False
    mistake = f"{turn.handler_name} has {describe_effects(effects)}, and is cancelled while it is parked"
    return not context.waives(checks.STANDING_SIDE_EFFECT, mistake)


def _advice(effects: Effects) -> str:
    if any(position[0] == Kind.STEP and not effect.is_finished for position, effect in effects.items()):
        return (
            "`cleancut steps list --in-doubt` shows what has no outcome. Record that with `cleancut steps settle`, "
            "and then run `cleancut agent resume`. "
        )
    if not any(effect.is_finished for effect in effects.values()):
        return "Once its outcome is known, `cleancut agent resume` continues the turn. "
    return f"{advice}. " if (advice := advise_repeatable(effects)) else ""


def effects_inside(context: Context, step: StepCall) -> Effects:
    """Return the side effects that stand inside a step, if its error must not deny them. `context` has started it."""
    top = top_of(context)
    if top.is_conversation:
        return {}  # a tool's error belongs to its framework
    return standing_effects(top, inside=step.nesting_id)


def refuse_denial(context: Context, step: StepCall, refusal: Exception) -> Exception | None:
    """Return the error that fails the turn instead of a step's `refusal`, if a side effect inside that step stands."""
    top = top_of(context)
    if IN_ACTION.get():
        return None  # the block compensates an action inside which a step has acted
    effects = effects_inside(context, step)
    if not effects:
        return None
    mistake = (
        f"step {plain_name(step.name)} of {context.self_id} has {describe_effects(effects)}, and raises "
        f"{type(refusal).__name__}, which says that nothing has happened. Return what has happened instead, make it a "
        "step of ctx.saga(), or call ctx.write_off() in its function once the side effects are undone"
    )
    if advice := advise_repeatable(effects):
        mistake += f". {advice}"
    if top.waives(checks.DENIED_SIDE_EFFECT, mistake):
        return None
    error = top.fail_turn(checks.DENIED_SIDE_EFFECT.describe(mistake))
    error.__cause__ = refusal  # so an operator's retry repeats the inner step that was refused
    return error
