"""Mutants of limits. The `limits` workload exposes them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.limits.allocator import Allocator
from coordinator.leader.limits.meter import Meter
from coordinator.leader.limits.pool import Pool
from coordinator.leader.limits.queue import FairQueue
from coordinator.leader.limits.usage import UsageStore

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def skips_recovery(patcher: Patcher) -> None:
    """A new leader grants permits before it knows the running steps."""
    patcher.method(Allocator, "_has_recovered", lambda _: lambda self, now: True)


def only_paces(patcher: Patcher) -> None:
    """Grants are evenly spaced, but nothing counts the starts in a period."""
    patcher.method(Meter, "used", lambda _: lambda self, now: 0)


def keeps_lost_permits(patcher: Patcher) -> None:
    """The permits of a dead worker are never freed."""
    patcher.method(
        Allocator, "_is_live", lambda is_live: lambda self, session: session in self._workers or is_live(self, session)
    )


def ignores_tenants(patcher: Patcher) -> None:
    """The oldest step goes first, whoever its tenant is."""
    patcher.method(FairQueue, "choose", lambda _: lambda self, heads, running: min(heads, key=lambda head: head.since))


def strict_priority(patcher: Patcher) -> None:
    """A lower priority gets nothing while a higher one waits."""
    patcher.method(FairQueue, "serve", lambda serve: lambda self, *given: (serve(self, *given), self._passes.clear()))


def forgets_usage(patcher: Patcher) -> None:
    """A new leader does not load the stored usage."""
    patcher.method(UsageStore, "load", lambda _: lambda self, key, pool, now: None)


def checks_one_of_several(patcher: Patcher) -> None:
    """A step with several limits starts as soon as one of them allows it."""
    patcher.method(Pool, "can_join", lambda _: lambda self, ticket, now: True)
