"""Mutants of epoch retention that need real participants. `simulations.components.retention.bugs` has the others."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def newest_marked_only(patcher: Patcher) -> None:
    """The collector marks only the newest epoch."""
    from coordinator.runtime.collector.work import StoreWork

    patcher.method(
        StoreWork,
        "_mark",
        lambda mark: (
            lambda self, job: mark(
                self, replace(job, kept=dict(list(job.kept.items())[-1:]), retired=job.retired.union(job.kept))
            )
        ),
    )


def steps_expire_at_once(patcher: Patcher) -> None:
    """Step records expire although a retained epoch could replay them."""
    from participant.runtime.execution.steps.runner import StepRunner

    patcher.method(StepRunner, "expire", lambda expire: lambda self, oldest, **kwargs: expire(self, 1 << 40, **kwargs))
