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
from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.world.event_queue import SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant(
    "objects-equal",
    caught_by="P7",
    workload="mixed-unchanged",
    faults=setups.repeated("restore", (2500, 3500, 4500)),
    world={"features": ["objects", "bills", "timers", "calls"]},
)
def objects_equal(patcher: Patcher) -> None:
    """A step reuses another turn's result although they act on different objects."""
    patcher.method(undone.StepRequest, "is_same", lambda _: lambda self, entry: True)
    patcher.method(rules, "compare", lambda _: lambda recorded, call, **_: Match.EQUAL)


@mutant(
    "strands-go-on",
    caught_by="I47",
    workload="mixed-unchanged",
    faults=(),
    world={"features": ["background", "queues", "cancels", "calls"], "faults_ns": 15 * SECOND},
)
def child_tasks_not_cancelled(patcher: Patcher) -> None:
    """A cancellation reaches only the handler's own task."""
    patcher.method(Children, "cancelled", lambda _: lambda self: None)


@mutant(
    "parked-handler-waits",
    caught_by="P10",
    workload="mixed-unchanged",
    faults=setups.repeated("crash-at", (1500, 2500, 3500), point="effect.called"),
    world={"features": ["background", "queues", "doubts", "calls"]},
)
def parked_handler_waits(patcher: Patcher) -> None:
    """A turn is parked only when its handler ends by itself."""
    patcher.method(state, "end_parked", lambda _: lambda context, handler: None)


@mutant("tidying-unknown", caught_by="P11", workload="mixed-unchanged")
def started_cleanup_forgotten(patcher: Patcher) -> None:
    """A re-executed cancelled turn forgets that it had started its cleanup."""

    def interrupt(original: Any) -> Any:
        def forgetful(self: Any, context: Any) -> None:
            context.run.cancelling.event.was_seen = False
            original(self, context)

        return forgetful

    patcher.method(Canceller, "interrupt", interrupt)


@mutant("errors-kept", caught_by="P10", workload="mixed-unchanged", faults=(), world={"features": ["outages", "calls"]})
def errors_kept(patcher: Patcher) -> None:
    """A failed attempt keeps caught errors on which nothing depends."""
    patcher.method(Attempt, "record_no_result", lambda _: lambda self, step, of, number, error: self.pin(number))
