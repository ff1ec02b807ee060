"""Mutants of the drain, which lets running steps finish before agents move.

Each one interrupts a step in the `routine` workload, so that its outcome is unknown.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.steps.nested import top_of
from participant.runtime.cluster.hosting.departure import Departure
from participant.runtime.cluster.hosting.release import ShardRelease
from participant.runtime.execution.steps.gate import StepGate
from protocol.shards import NO_SHARDS
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("drain-keeps-claiming", caught_by="P16", blind=False, workload="routine")
def keeps_claiming(patcher: Patcher) -> None:
    """Handlers start steps during a drain."""
    patcher.method(StepGate, "is_open", lambda is_open: lambda self, ctx: not ctx.within or is_open(self, ctx))


@mutant("drain-never-suspends-wrappers", caught_by="P16", blind=False, workload="routine")
def never_suspends_wrappers(patcher: Patcher) -> None:
    """A long repeatable step is never suspended.

    A long repeatable step starts nested steps until the grace period is over.
    """
    patcher.method(StepGate, "is_open", lambda is_open: lambda self, ctx: bool(ctx.within) or is_open(self, ctx))


@mutant("drain-blocks-nested-steps", caught_by="P16", blind=False, workload="routine")
def blocks_nested_steps(patcher: Patcher) -> None:
    """A step that must finish cannot start nested steps."""
    patcher.method(StepGate, "is_open", lambda is_open: lambda self, ctx: is_open(self, top_of(ctx)))


@mutant("drain-no-grace", caught_by="P16", blind=False, workload="routine")
def no_grace(patcher: Patcher) -> None:
    """A shutdown does not wait for running steps."""
    patcher.method(Departure, "_is_quiet", lambda _: lambda self: True)


@mutant("drain-releases-busy-shards", caught_by="P16", blind=False, workload="routine")
def releases_busy_shards(patcher: Patcher) -> None:
    """Shards move in the middle of a step."""
    patcher.method(ShardRelease, "_busy", lambda _: lambda self, among: NO_SHARDS)
