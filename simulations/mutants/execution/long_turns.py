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

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def ids_as_before(patcher: Patcher) -> None:
    """The turn after a commit has the id of the one before."""

    def begin(original: Any) -> Any:
        def same_id(self: Any, message: Any) -> None:
            original(self, message)
            self.turn_id = message.id

        return same_id

    patcher.method(Context, "begin_after_commit", begin)


def count_not_replayed(patcher: Patcher) -> None:
    """A replay of the log applies a commit, and does not count it."""
    patcher.method(replay, "count_commit", lambda _: lambda host: None)


def lanes_count_on(patcher: Patcher) -> None:
    """The numbering of child tasks does not restart after a commit."""
    patcher.method(Lanes, "like", lambda _: lambda self, lane: lane)


def references_dropped(patcher: Patcher) -> None:
    """A list that is held across a commit is detached from the state."""
    patcher.method(held, "_apply_value", lambda _: lambda cell: cell.apply())


def others_come_between(patcher: Patcher) -> None:
    """Other messages overtake one that has failed after a commit."""

    def aside(self: Any, failure: Any) -> None:
        self.retries.hold(self.mailbox.popleft(), failure)

    patcher.method(
        AgentHost, "hold", lambda hold: lambda self, failure: (hold if self.in_lifecycle_turn else aside)(self, failure)
    )


def commit_made_again(patcher: Patcher) -> None:
    """A handler that starts from its top repeats the commit that began its turn."""
    patcher.method(RunRecords, "is_behind", lambda _: lambda self, calls_started: False)
    patcher.method(RestartedHandler, "skips_commit", lambda _: lambda self, run: False)


def inner_steps_repeated(patcher: Patcher) -> None:
    """Nested steps get different ids in each execution."""

    def inside(original: Any) -> Any:
        def begin(self: Any, way: Any, call: Any, *args: Any) -> Any:
            begun = original(self, way, call, *args)
            call.nesting_id = f"{self._ledger.now():016x}{call.nesting_id[16:]}"
            return begun

        return begin

    patcher.method(Dispatcher, "_begin_or_join", inside)
