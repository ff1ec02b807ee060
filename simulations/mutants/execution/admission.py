"""Mutants of admission control. The `backlog` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.admission.backlog import Backlog
from participant.agents.admission.fair_queue import FairQueue
from participant.agents.admission.flows import Flows
from participant.agents.admission.throttle import Throttle
from participant.agents.admission.turn_queue import TurnQueue
from participant.runtime.execution.steps.step_slots import StepSlots
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("unbounded-steps", caught_by="I85", **setups.BACKLOG)
def unbounded_steps(patcher: Patcher) -> None:
    """A step gets a slot although none is free."""
    patcher.method(StepSlots, "_has_capacity", lambda _: lambda self, group: True)


@mutant("admits-all-turns", caught_by="I85", **setups.BACKLOG)
def admits_all_turns(patcher: Patcher) -> None:
    """Turns start although steps like theirs are queueing."""
    patcher.method(Flows, "is_open", lambda _: lambda self, flow: True)


@mutant("flow-stays-closed", caught_by="I50", **setups.BACKLOG)
def flow_stays_closed(patcher: Patcher) -> None:
    """Queued turns stay queued when steps have stopped queueing."""
    patcher.method(FairQueue, "unblock", lambda unblock: lambda self, flow: self.flows.get(flow) or unblock(self, flow))


@mutant("backlog-not-saved", caught_by="I26", **setups.BACKLOG)
def backlog_not_saved(patcher: Patcher) -> None:
    """A cut leaves the backlog out."""
    patcher.method(Backlog, "freeze", lambda _: lambda self: ())


@mutant("backlog-not-resumed", caught_by="I50", **setups.BACKLOG)
def backlog_not_resumed(patcher: Patcher) -> None:
    """A restored backlog is never admitted."""
    patcher.method(TurnQueue, "regroup", lambda _: lambda self: None)


@mutant("limit-blocks-its-flow", caught_by="I131", **setups.BACKLOG)
def long_waits_block(patcher: Patcher) -> None:
    """A long queue for a limit holds back turns that do not need it.

    A wait for a permit closes its flow, however long it lasts.
    """
    patcher.method(Throttle, "is_long", lambda _: lambda self, wait, now: False)


@mutant("limit-never-recalls", caught_by="I50", **setups.BACKLOG)
def throttled_not_recalled(patcher: Patcher) -> None:
    """A turn that was suspended in a limit's queue never runs again."""
    patcher.method(Throttle, "recall", lambda recall: lambda self, line, at_most: recall(self, line, 0))
