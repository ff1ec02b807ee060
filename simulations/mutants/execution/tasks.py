"""Mutants of termination detection and task control. The `tasks` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _ignores_channels(patcher: Patcher) -> None:
    from protocol.offline import task_census

    patcher.method(task_census._Scan, "_count_channels", lambda _: lambda _self, _participant: None)  # noqa: SLF001 - a mutant


def _ignores_timers(patcher: Patcher) -> None:
    from protocol.offline import task_census

    patcher.method(task_census, "_timer_messages", lambda _: lambda _data, _agent: [])


def _gate_ignores_pause(patcher: Patcher) -> None:
    from participant.runtime.execution.steps.gate import StepGate

    patcher.method(StepGate, "_is_paused", lambda _: lambda _self, _context, _controls: False)


def _restart_forgets_controls(patcher: Patcher) -> None:
    from participant.runtime.cluster.tasks.local import LocalTasks

    patcher.method(LocalTasks, "registered", lambda registered: lambda self, _table: registered(self, {}))


BUGS: Final = {
    "wait-ignores-channels": ("termination detection ignores the channel state of an epoch", _ignores_channels),
    "wait-ignores-timers": ("termination detection ignores the timers in an epoch", _ignores_timers),
    "paused-turn-continues": ("a running turn of a paused task starts its next step", _gate_ignores_pause),
    "restart-forgets-pause": ("a new process does not learn of pauses and cancellations", _restart_forgets_controls),
}
