"""Mutants of undo, which reverts an agent and those it affected to an earlier state.

The `undo` workload catches them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.undo import handlers
from participant.agents.undo.effects import UndoneTasks
from participant.agents.undo.manager import UndoManager
from participant.agents.undo.stack import UndoStack, UndoTarget
from protocol.undo.cascade import Cascade
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


def _instead(patcher: Patcher, owner: object, name: str, function: Callable[..., object]) -> None:
    patcher.method(owner, name, lambda _: function)


def _nothing(*_: object) -> None:
    pass


async def _nobody(*_: object) -> list[object]:
    return []


_ORDER = handlers._CommandTurn  # noqa: SLF001 - mutants patch internals


@mutant("undo-goes-alone", caught_by="I63", blind=False, workload="undo")
def undo_goes_alone(patcher: Patcher) -> None:
    """An undo does not reach downstream agents."""
    _instead(patcher, _ORDER, "_pass_on", _nobody)


@mutant("undo-by-an-old-plan", caught_by="I63", blind=False, workload="undo")
def undo_by_an_old_plan(patcher: Patcher) -> None:
    """An undo reverts an agent that received new work after it was planned."""
    _instead(patcher, _ORDER, "_is_outdated", _nothing)


@mutant("undo-takes-others-work", caught_by="I63", blind=False, workload="undo")
def undo_takes_others_work(patcher: Patcher) -> None:
    """An undo reverts an agent's unrelated later work."""
    _instead(patcher, Cascade, "_tie_agents_with_later_work", _nothing)


@mutant("undo-loses-messages", caught_by="I63", blind=False, workload="undo")
def undo_loses_messages(patcher: Patcher) -> None:
    """A message is undone but its send is not."""
    _instead(patcher, Cascade, "_tie_senders", _nothing)


@mutant("undo-leaves-timers", caught_by="I63", blind=False, workload="undo")
def undo_leaves_timers(patcher: Patcher) -> None:
    """The timer of an undone input fires."""
    _instead(patcher, UndoManager, "timers", lambda *_: {})


@mutant("undo-pays-again", caught_by="I63", blind=False, workload="undo")
def undo_pays_again(patcher: Patcher) -> None:
    """The input that replaces an undone one pays again."""
    _instead(patcher, UndoneTasks, "task_begins", _nothing)


@mutant("undo-timer-pays-again", caught_by="I63", blind=False, workload="undo")
def undo_timer_pays_again(patcher: Patcher) -> None:
    """A restored timer pays again."""
    _instead(patcher, UndoTarget, "timer_tasks", lambda _: [])


@mutant("undo-misses-hooks", caught_by="I63", blind=False, workload="undo")
def undo_misses_hooks(patcher: Patcher) -> None:
    """Changes made by on_restored are not recorded."""
    _instead(patcher, UndoStack, "add_hook", _nothing)
