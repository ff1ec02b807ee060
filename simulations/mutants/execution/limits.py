"""Mutants of limits. The `limits` workload exposes them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.limits.allocator import Allocator
from coordinator.leader.limits.meter import Meter
from coordinator.leader.limits.pool import Pool
from coordinator.leader.limits.queue import FairQueue
from coordinator.leader.limits.usage import UsageStore
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("limit-skips-recovery", caught_by="I90", blind=False, workload="limits")
def skips_recovery(patcher: Patcher) -> None:
    """A new leader grants permits before it knows the running steps."""
    patcher.method(Allocator, "_has_recovered", lambda _: lambda self, now: True)


@mutant("limit-only-paces", caught_by="I90", blind=False, workload="limits")
def only_paces(patcher: Patcher) -> None:
    """Grants are evenly spaced, but the starts in a period are not counted."""
    patcher.method(Meter, "used", lambda _: lambda self, now: 0)


@mutant("limit-keeps-lost-permits", caught_by="I91", blind=False, workload="limits")
def keeps_lost_permits(patcher: Patcher) -> None:
    """The permits of a dead worker are never freed."""
    patcher.method(
        Allocator, "_is_live", lambda is_live: lambda self, session: session in self._workers or is_live(self, session)
    )


@mutant("limit-ignores-tenants", caught_by="I92", blind=False, workload="limits")
def ignores_tenants(patcher: Patcher) -> None:
    """The oldest step gets the next permit, whoever its tenant is."""
    patcher.method(FairQueue, "choose", lambda _: lambda self, heads, running: min(heads, key=lambda head: head.since))


@mutant("limit-strict-priority", caught_by="I92", blind=False, workload="limits")
def strict_priority(patcher: Patcher) -> None:
    """A lower priority gets no permit while a higher one waits."""
    patcher.method(FairQueue, "serve", lambda serve: lambda self, *given: (serve(self, *given), self._passes.clear()))


@mutant("limit-forgets-usage", caught_by="I130", blind=False, workload="limits")
def forgets_usage(patcher: Patcher) -> None:
    """A new leader renews every budget.

    A new leader does not load the stored usage.
    """
    patcher.method(UsageStore, "load", lambda _: lambda self, key, pool, now: None)


@mutant("limit-checks-one-of-several", caught_by="I130", blind=False, workload="limits")
def checks_one_of_several(patcher: Patcher) -> None:
    """A step with several limits waits for only one."""
    patcher.method(Pool, "can_join", lambda _: lambda self, ticket, now: True)
