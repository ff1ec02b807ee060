"""Mutants of step matching and of a turn's child tasks and threads. The `mixed-unchanged` workload catches them."""

# ruff: noqa: ANN401 - the patches take whatever the product passes

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.agents.replay.attempt import Attempt
from participant.agents.steps import rules
from participant.agents.steps.identity import Match
from participant.effects import undone
from participant.runtime.execution.replay import state
from participant.runtime.execution.replay.children import Children
from participant.runtime.execution.scheduling.cancelling import Canceller

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def objects_equal(patcher: Patcher) -> None:
    """A step reuses another turn's result although they act on different objects."""
    patcher.method(undone.StepRequest, "is_same", lambda _: lambda self, entry: True)
    patcher.method(rules, "compare", lambda _: lambda recorded, call, **_: Match.EQUAL)


def child_tasks_not_cancelled(patcher: Patcher) -> None:
    """A cancellation reaches only the handler's own task."""
    patcher.method(Children, "cancelled", lambda _: lambda self: None)


def parked_handler_waits(patcher: Patcher) -> None:
    """A turn is parked only when its handler ends by itself."""
    patcher.method(state, "end_parked", lambda _: lambda context, handler: None)


def started_cleanup_forgotten(patcher: Patcher) -> None:
    """A re-executed cancelled turn forgets that it had started its cleanup."""

    def interrupt(original: Any) -> Any:
        def forgetful(self: Any, context: Any) -> None:
            context.run.cancelling.event.was_seen = False
            original(self, context)

        return forgetful

    patcher.method(Canceller, "interrupt", interrupt)


def errors_kept(patcher: Patcher) -> None:
    """A failed attempt keeps caught errors on which nothing depends."""
    patcher.method(Attempt, "record_no_result", lambda _: lambda self, step, of, number, error: self.pin(number))
