"""Mutants of termination detection and task control. The `tasks` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("wait-ignores-channels", caught_by="I95", blind=False, workload="tasks")
def _ignores_channels(patcher: Patcher) -> None:
    """Termination detection ignores the channel state of an epoch."""
    from protocol.offline import task_census

    patcher.method(task_census._Scan, "_count_channels", lambda _: lambda _self, _participant: None)  # noqa: SLF001 - a mutant


@mutant("wait-ignores-timers", caught_by="I95", blind=False, workload="tasks")
def _ignores_timers(patcher: Patcher) -> None:
    """Termination detection ignores the timers in an epoch."""
    from protocol.offline import task_census

    patcher.method(task_census, "_timer_messages", lambda _: lambda _data, _agent: [])


@mutant("paused-turn-continues", caught_by="I96", blind=False, workload="tasks")
def _gate_ignores_pause(patcher: Patcher) -> None:
    """A running turn of a paused task starts its next step."""
    from participant.runtime.execution.steps.gate import StepGate

    patcher.method(StepGate, "_is_paused", lambda _: lambda _self, _context, _controls: False)


@mutant("restart-forgets-pause", caught_by="I96", blind=False, workload="tasks")
def _restart_forgets_controls(patcher: Patcher) -> None:
    """A new process does not learn of pauses and cancellations."""
    from participant.runtime.cluster.tasks.local import LocalTasks

    patcher.method(LocalTasks, "registered", lambda registered: lambda self, _table: registered(self, {}))
