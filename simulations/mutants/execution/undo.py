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

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


def _instead(owner: object, name: str, function: Callable[..., object]) -> Callable[[Patcher], None]:
    return lambda patcher: patcher.method(owner, name, lambda _: function)


def _nothing(*_: object) -> None:
    pass


async def _nobody(*_: object) -> list[object]:
    return []


_ORDER = handlers._CommandTurn  # noqa: SLF001 - mutants patch internals

BUGS = {
    "undo-goes-alone": ("an undo does not reach downstream agents", _instead(_ORDER, "_pass_on", _nobody)),
    "undo-by-an-old-plan": (
        "an undo reverts an agent that received new work after it was planned",
        _instead(_ORDER, "_is_outdated", _nothing),
    ),
    "undo-takes-others-work": (
        "an undo reverts an agent's unrelated later work",
        _instead(Cascade, "_tie_agents_with_later_work", _nothing),
    ),
    "undo-loses-messages": ("a message is undone but its send is not", _instead(Cascade, "_tie_senders", _nothing)),
    "undo-leaves-timers": ("the timer of an undone input fires", _instead(UndoManager, "timers", lambda *_: {})),
    "undo-pays-again": (
        "the input that replaces an undone one pays again",
        _instead(UndoneTasks, "task_begins", _nothing),
    ),
    "undo-timer-pays-again": ("a restored timer pays again", _instead(UndoTarget, "timer_tasks", lambda _: [])),
    "undo-misses-hooks": ("changes made by on_restored are not recorded", _instead(UndoStack, "add_hook", _nothing)),
}
"""Mutant name -> (description, patch)."""
