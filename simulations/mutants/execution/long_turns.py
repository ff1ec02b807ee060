"""Mutants of `ctx.commit()` and nested steps. The `long-turns` workload catches them."""

# ruff: noqa: ANN401 - the patches take whatever the product passes

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.agents.context import Context
from participant.agents.hosting.host import AgentHost
from participant.agents.replay.lanes import Lanes
from participant.logs.turns import replay
from participant.runtime.execution.replay.records import RunRecords
from participant.runtime.execution.replay.repetitions import RestartedHandler
from participant.runtime.execution.steps.dispatch import Dispatcher
from participant.state import held
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("commit-keeps-ids", caught_by="P7 P11", **setups.LONG_TURNS)
def ids_as_before(patcher: Patcher) -> None:
    """The turn after a commit has the ids of the one before."""

    def begin(original: Any) -> Any:
        def same_id(self: Any, message: Any) -> None:
            original(self, message)
            self.turn_id = message.id

        return same_id

    patcher.method(Context, "begin_after_commit", begin)


@mutant("commit-not-counted", caught_by="I17 P7", **setups.LONG_TURNS)
def count_not_replayed(patcher: Patcher) -> None:
    """A replay of the log does not count a commit."""
    patcher.method(replay, "count_commit", lambda _: lambda host: None)


@mutant("lanes-count-on", caught_by="P11", **setups.LONG_TURNS)
def lanes_count_on(patcher: Patcher) -> None:
    """The numbering of child tasks does not restart after a commit."""
    patcher.method(Lanes, "like", lambda _: lambda self, lane: lane)


@mutant("held-list-dropped", caught_by="P7 I6", **setups.LONG_TURNS)
def references_dropped(patcher: Patcher) -> None:
    """A list that is held across a commit is detached from the state."""
    patcher.method(held, "_apply_value", lambda _: lambda cell: cell.apply())


@mutant("others-come-between", caught_by="P7", **setups.LONG_TURNS)
def others_come_between(patcher: Patcher) -> None:
    """Other messages overtake one that has failed after a commit."""

    def aside(self: Any, failure: Any) -> None:
        self.retries.hold(self.mailbox.popleft(), failure)

    patcher.method(
        AgentHost, "hold", lambda hold: lambda self, failure: (hold if self.in_lifecycle_turn else aside)(self, failure)
    )


@mutant("commit-made-again", caught_by="P7 P11", **setups.LONG_TURNS)
def commit_made_again(patcher: Patcher) -> None:
    """A handler that starts again repeats its last commit."""
    patcher.method(RunRecords, "is_behind", lambda _: lambda self, calls_started: False)
    patcher.method(RestartedHandler, "skips_commit", lambda _: lambda self, run: False)


@mutant("inner-steps-anew", caught_by="P11", **setups.LONG_TURNS)
def inner_steps_repeated(patcher: Patcher) -> None:
    """Nested steps get different ids in each execution."""

    def inside(original: Any) -> Any:
        def begin(self: Any, way: Any, call: Any, *args: Any) -> Any:
            begun = original(self, way, call, *args)
            call.nesting_id = f"{self._ledger.now():016x}{call.nesting_id[16:]}"
            return begun

        return begin

    patcher.method(Dispatcher, "_begin_or_join", inside)
