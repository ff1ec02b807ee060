"""Decides how a saga block ends. No I/O.

An *action* is a `Saga.step` or a `Saga.call`. A block ends in one of three ways:
    * It runs to its end. Its actions stand, unless an enclosing block is compensated later.
    * A cancellation or a *final* error leaves it. `participant.agents.sagas.machine` then has it compensated.
    * Any other error leaves it. That ends the attempt even if it is caught, and the retry continues the block.

Each compensation is an ordinary step or call. So a replay must come to the same end: an error for which a block was
compensated is replayed in every later attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.calls.answers import rejection_in
from participant.agents.calls.errors import CallCancelled, Rejected, is_repairable
from participant.agents.sagas.saga import Saga
from participant.agents.sagas.stored import compensated_by_any_run
from participant.agents.steps.rules import StepFailed
from participant.agents.steps.side_effects import Effects, advise_giving_up, side_effects
from participant.effects.entries import step_around
from participant.state.held import changes_so_far
from protocol.calls import CALL, CANCELLED, Answer
from protocol.errors import describe

if TYPE_CHECKING:
    from collections.abc import Collection, Container

    from participant.agents.context import Context
    from protocol.epochs.journal import Position


class CompensationFailed(StepFailed):
    """A compensation was refused. As a `StepFailed`, it makes an operator's retry run the refused step again."""


def is_final(error: BaseException, *, given_up: Collection[BaseException], of_steps: Collection[BaseException]) -> bool:
    """Whether no retry may cure an error. One final member decides for a whole group.

    Args:
        error: What has left the block.
        given_up: The errors of actions whose own ``retry=`` has run out.
        of_steps: The errors that any steps of the run have raised.
    """
    if isinstance(error, BaseExceptionGroup):
        return any(is_final(member, given_up=given_up, of_steps=of_steps) for member in error.exceptions)
    if is_repairable(error):
        return False
    if any(error is other for other in given_up):
        return True
    if isinstance(error, TimeoutError):
        # A step's timeout is an outage like any other. All other timeouts are the program's deadlines.
        return not any(error is other for other in of_steps)
    return is_refusal(error)


def is_refusal(error: BaseException) -> bool:
    """Whether a step or a callee has said no for good, or the program has."""
    return isinstance(error, StepFailed | Rejected | CallCancelled) and not is_repairable(error)


def has_acted(answer: Answer) -> bool | None:
    """Whether a callee has committed anything. None: its message is a dead letter, whose retry may still commit."""
    if answer.value:
        return True
    return answer.has_changed if answer.error or answer.dropped or answer.reason == CANCELLED else None


def unreached_effects(context: Context, calls_reached: Container[Position]) -> Effects:
    """Return what stands of earlier runs, and this run has not come to. Nested side effects go with their step."""
    journal = context.host.journals.get(context.turn_id, {})
    steps_reached = () if context.calls is None else context.calls.asked

    def is_reached(position: Position) -> bool:
        kind, name, _, key = position
        if kind != CALL:
            return position in steps_reached or bool(step_around(name))
        is_own_call = position in journal and not journal[position].shown
        return (CALL, "", 0, key) in calls_reached or not is_own_call

    effects = side_effects(context.host, context.turn_id)
    unreached = {position: effect for position, effect in effects.items() if not is_reached(position)}
    compensated = compensated_by_any_run(context) if unreached else ()
    return {position: effect for position, effect in unreached.items() if position not in compensated}


def advise_on_unreached(agent: str, *, is_edited: bool) -> str:
    """Say what to do about `unreached_effects`. A replay that comes to them is better than any work by hand."""
    if is_edited:
        replay = "Deploy the earlier code, retry the message, and accept that code if the turn is held"
    else:
        replay = "If a setting has changed, restore it and retry the message"
    return (
        f"{replay}: the saga then undoes or keeps everything itself. If that is not possible, give the message up. "
        f"{advise_giving_up(agent)}. Then check what still stands, and undo it by hand"
    )


def rejection_for(cause: BaseException, action: str) -> Rejected:
    """Return what a block raises once it has compensated for a final error, which `action` may have raised."""
    if (rejected := rejection_in(cause)) is not None and not is_repairable(cause):
        return rejected
    rejected = Saga.Rejected("the request could not be completed, and was undone", action=action)
    rejected.__cause__ = cause
    return rejected


def describe_cause(cause: BaseException) -> str:
    """Describe an error. A group's own message only counts its members."""
    if isinstance(cause, BaseExceptionGroup):
        return " and ".join(dict.fromkeys(map(describe_cause, cause.exceptions)))
    return describe(cause)


class Drafts:
    """What a handler would commit at the start of a block.

    Changes after that cannot be rolled back alone, since the handler may hold references into its state. So a turn
    whose compensated block has made any must not commit. A workflow has no drafts.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._fields = changes_so_far(context.host.state)
        self._counts = self._count()

    def _count(self) -> dict[str, int]:
        context = self._context
        return {
            "sent a message": len(context.sends),
            "set or cancelled a timer": len(context.timers),
            "emitted an output": len(context.outputs),
            "called ctx.forget": context.forgets,
        }

    def first_change(self) -> str:
        """Describe one thing that the handler has changed since, or return ""."""
        fields = changes_so_far(self._context.host.state)
        for name in (*fields, *self._fields):
            if fields.get(name) != self._fields.get(name):
                return f"changed self.{name}"
        return next((change for change, count in self._count().items() if count != self._counts[change]), "")
