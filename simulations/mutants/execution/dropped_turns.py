"""Mutants of the rule that no turn is dropped while its side effects stand."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.calls import answers
from participant.agents.endings import dropped_turns
from participant.runtime.execution.calls import calls
from participant.runtime.execution.replay.cancellation import RunCancelling
from participant.runtime.execution.scheduling import cancelling
from participant.runtime.execution.steps import attempts, dispatch
from participant.runtime.execution.workflows.compensations import Compensations
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from participant.agents.context import Context
    from simulations.world.patcher import Patcher


@mutant("acted-turn-dropped", caught_by="I170", blind=False, workload="books")
def _acted_turn_dropped(patcher: Patcher) -> None:
    """A rejection or a cancellation drops a turn that has paid."""
    patcher.method(dropped_turns, "applies_to", lambda _: lambda turn: False)


@mutant("cancellation-interrupts-payment", caught_by="I170", blind=False, workload="books", faults=())
def _cancelled_at_once(patcher: Patcher) -> None:
    """A handler is cancelled during its payment, and never gets the receipt."""
    patcher.method(RunCancelling, "waits_for_effects", lambda _: lambda self: False)


@mutant("callees-commit-forgotten", caught_by="I170", blind=False, workload="books", faults=())
def _commit_forgotten(patcher: Patcher) -> None:
    """A callee that is cancelled after its commit answers that it has changed nothing."""
    patcher.method(cancelling, "has_committed_changes", lambda _: lambda host, turn_id: False)


@mutant("callee-changes-nothing", caught_by="I180", blind=False, workload="totals")
def _callee_unchanged(patcher: Patcher) -> None:
    """A callee that has taken a deposit answers that it has changed nothing."""
    patcher.method(answers, "has_made_changes", lambda _: lambda context: False)


@mutant("write-off-covers-later-effects", caught_by="I170", blind=False, workload="books")
def _all_written_off(patcher: Patcher) -> None:
    """A write-off also covers the payment that follows it."""

    def write_off_everything(context: Context) -> None:
        assert context.calls is not None, "the handler has taken a step"
        context.calls.written_off = 1_000

    patcher.method(calls, "write_off", lambda _: write_off_everything)


@mutant("step-denies-inner-payment", caught_by="I170", blind=False, workload="books")
def _inner_payment_denied(patcher: Patcher) -> None:
    """A step passes a NotDone on, although a step inside it has paid."""
    patcher.method(attempts, "effects_inside", lambda _: lambda context, step: {})


@mutant("refund-given-up", caught_by="I180", blind=False, workload="totals")
def _refund_given_up(patcher: Patcher) -> None:
    """A cancelled workflow ends although it has given up its hand-written refund."""

    async def refuse_nothing(_compensations: Compensations) -> None:
        pass

    patcher.method(Compensations, "refuse_lost", lambda _: refuse_nothing)


@mutant(
    "repeated-call-cancelled",
    caught_by="I180",
    blind=False,
    workload="totals",
    faults=setups.repeated("restore", range(700, 4000, 400)),
)
def _repeated_call_cancelled(patcher: Patcher) -> None:
    """After a rollback, a cancellation reaches the call of a finished step, whose result the handler books."""
    patcher.method(dispatch, "is_taken_back", lambda _: lambda turn: True)
