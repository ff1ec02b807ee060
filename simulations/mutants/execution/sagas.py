"""Mutants of final errors, of the cancellation of children and of saga blocks. The `sagas` workload catches them."""

from __future__ import annotations

import asyncio  # noqa: TID251 - it patches a driver
from typing import TYPE_CHECKING, Final

from participant.agents.exchanges.final_errors import FinalErrors
from participant.agents.exchanges.retry_check import RetryCheck
from participant.agents.sagas import rules
from participant.runtime.execution.sagas.turn_sagas import TurnSagas
from participant.runtime.execution.steps import attempts, running
from participant.runtime.execution.workflows.cancelled_child import CancelledChild
from participant.runtime.execution.workflows.child_calls import ChildCalls

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _error_never_final(patcher: Patcher) -> None:
    patcher.method(FinalErrors, "note_action", lambda _: lambda self, description, **_: None)


def _error_always_final(patcher: Patcher) -> None:
    patcher.method(FinalErrors, "among", lambda _: lambda self, fatal: sorted(fatal))


def _background_error_final(patcher: Patcher) -> None:
    patcher.method(FinalErrors, "are_unnoticed", lambda _: lambda self, errors: False)


def _retry_unchecked(patcher: Patcher) -> None:
    patcher.method(RetryCheck, "require", lambda _: lambda self, *_: None)


def _poll_cancels_child(patcher: Patcher) -> None:
    patcher.method(ChildCalls, "is_abandoned", lambda _: lambda self, request: False)


def _handle_cancels_nothing(patcher: Patcher) -> None:
    patcher.method(ChildCalls, "cancel", lambda _: lambda self, *_: None)


def _wait_cancels_nothing(patcher: Patcher) -> None:
    patcher.method(ChildCalls, "_wait_cancelled", lambda _: lambda self, *_: None)


def _always_wanted(patcher: Patcher) -> None:
    patcher.method(attempts, "_is_wanted", lambda _: lambda step: True)


def _attempt_not_awaited(patcher: Patcher) -> None:
    patcher.method(running, "_acts_unawaited", lambda _: lambda step: False)


def _child_never_continues(patcher: Patcher) -> None:
    patcher.method(CancelledChild, "_has_cleaned_up", lambda _: lambda self: True)


def _child_always_continues(patcher: Patcher) -> None:
    patcher.method(CancelledChild, "_has_cleaned_up", lambda _: lambda self: False)


def _call_never_compensated(patcher: Patcher) -> None:
    patcher.method(rules, "has_committed", lambda _: lambda answer: False)


def _cancellation_ends_compensation(patcher: Patcher) -> None:
    async def wait_once(_: TurnSagas, futures: list[asyncio.Future[None]]) -> None:
        await asyncio.gather(*futures, return_exceptions=True)

    patcher.method(TurnSagas, "outlast", lambda _: wait_once)


BUGS: Final = {
    "given-up-step-retried": ("a step that nobody awaits is tried again", _always_wanted),
    "compensation-overtakes-attempt": ("on_cancel does not wait for the running attempt", _attempt_not_awaited),
    "compensated-error-retried": (
        "a retry repeats the call for whose error a saga has compensated",
        _error_never_final,
    ),
    "every-error-final": ("an error that the workflow has not acted on is not retried", _error_always_final),
    "background-error-final": ("an error that only waited in a task is not retried", _background_error_final),
    "background-retry-unchecked": ("a step is retried although another task has compensated", _retry_unchecked),
    "poll-cancels-child": ("a parent that waits again after a timeout has lost its child", _poll_cancels_child),
    "reminder-ends-child": ("a child without a cleanup stays cancelled when called again", _child_never_continues),
    "cleaned-up-child-continues": ("a child continues after it has given its room back", _child_always_continues),
    "child-never-cancelled": ("a cancellation does not reach the child", _handle_cancels_nothing),
    "cancelled-wait-keeps-child": (
        "cancelling the wait for call_workflow leaves the child running",
        _wait_cancels_nothing,
    ),
    "block-keeps-call": ("a saga block does not compensate a call that has committed", _call_never_compensated),
    "block-interrupted": ("a cancellation ends the compensations of a saga block", _cancellation_ends_compensation),
}
"""Mutant name -> (description, patch)."""
