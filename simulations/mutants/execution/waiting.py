"""Mutants of sleeping turns, which are evicted from memory during a long wait. The `waiters` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.agents.hosting.turn import Turn
from participant.agents.steps.nested import InnerContext
from participant.runtime.execution.calls.calls import CallRunner
from participant.runtime.execution.scheduling import suspension
from participant.runtime.execution.sleep import waker
from participant.runtime.execution.steps.dormant_entries import DormantEntries
from participant.runtime.execution.steps.runner import StepRunner
from participant.snapshots import agents
from protocol.epochs import turn_index

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def suspended_inside_a_tool(patcher: Patcher) -> None:
    """A turn is suspended inside a step that must not be interrupted."""
    patcher.method(suspension, "may_be_interrupted", lambda _: lambda step: True)


def answer_overslept(patcher: Patcher) -> None:
    """A sleeping turn misses answers given after the restored epoch."""
    patcher.method(StepRunner, "wake_answered_turns", lambda _: lambda self: None)


def answer_stays_closed(patcher: Patcher) -> None:
    """The entry of a sleeping question is not opened again for its answer."""

    async def reopen(_self: Any, _entry: Any) -> None:  # noqa: ANN401 - mirrors the patched method
        return

    patcher.method(DormantEntries, "reopen", lambda _: reopen)


def wait_without_end(patcher: Patcher) -> None:
    """A sleeping turn's deadline is not saved."""
    patcher.method(suspension, "SleepingTurn", lambda make: lambda **kwargs: make(**kwargs | {"until": None}))


def wakes_without_journal(patcher: Patcher) -> None:
    """A turn wakes without its recorded steps."""
    patcher.method(waker, "read_agent", lambda read: lambda *args: read(*args)._replace(journal=[]))


def answer_before_journal(patcher: Patcher) -> None:
    """A call's answer is consumed before the sleeping turn's steps are loaded."""

    def early(take: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
        def taken(self: Any, host: Any, count: int) -> Any:  # noqa: ANN401 - mirrors the patched method
            stored = host.stored_snapshot
            host.stored_snapshot = None
            size = take(self, host, count)
            host.stored_snapshot = stored
            return size

        return taken

    patcher.method(CallRunner, "take", early)


def mailbox_not_joined(patcher: Patcher) -> None:
    """A cut does not count the stored messages of an agent that wakes."""
    patcher.method(agents, "_stored_message_count", lambda _: lambda agent: 0)


def old_question_listed(patcher: Patcher) -> None:
    """Questions are listed from an outdated record of a sleeping agent."""
    patcher.method(turn_index, "_in_file", lambda read: lambda view, _, *args: read(view, (view,), *args))


def ignores_stay_awake(patcher: Patcher, owner: type) -> None:
    """A turn sleeps although it, or one of its steps, must stay awake."""
    patcher.method(owner, "stays_awake", lambda _: property(lambda _self: False, lambda _self, _value: None))


def awake_turn_sleeps(patcher: Patcher) -> None:
    """A turn sleeps although it holds an unsavable object."""
    ignores_stay_awake(patcher, Turn)


def awake_step_sleeps(patcher: Patcher) -> None:
    """A turn sleeps inside a nested run."""
    ignores_stay_awake(patcher, InnerContext)
