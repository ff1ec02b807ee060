"""Planted bugs in commits and in steps that are made of steps. The workload `long-turns` finds them."""

# ruff: noqa: ANN401 - the patches take whatever the product passes

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.agents.context import Context
from participant.agents.hosting.host import AgentHost
from participant.agents.replay.lanes import Lanes
from participant.logs.turns import replay
from participant.runtime.execution.replay.run import Run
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
    """Lanes do not count from 0 again after a commit."""
    patcher.method(Lanes, "like", lambda _: lambda self, lane: lane)


def references_dropped(patcher: Patcher) -> None:
    """A list that the handler holds across a commit is no part of the state any more."""
    patcher.method(held, "_apply_value", lambda _: lambda cell: cell.apply())


def others_come_between(patcher: Patcher) -> None:
    """A message that fails after a commit steps aside, as any other does."""

    def aside(self: Any, failure: Any) -> None:
        self.retries.hold(self.mailbox.popleft(), failure)

    patcher.method(
        AgentHost, "hold", lambda hold: lambda self, failure: (hold if self.beginning else aside)(self, failure)
    )


def commit_made_again(patcher: Patcher) -> None:
    """A handler that starts from its top repeats the commit that began its turn."""
    patcher.method(Run, "is_behind", lambda _: lambda self: False)


def inner_steps_anew(patcher: Patcher) -> None:
    """Each run of a step's function has other tokens for its inner steps."""

    def inside(original: Any) -> Any:
        def begin(self: Any, way: Any, call: Any, *more: Any) -> Any:
            begun = original(self, way, call, *more)
            call.inside = f"{self._ledger.now():016x}{call.inside[16:]}"
            return begun

        return begin

    patcher.method(Dispatcher, "_begin_or_join", inside)
