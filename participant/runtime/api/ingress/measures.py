"""Collects the raw data for a participant's metrics."""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING

from protocol.measures import OTHERS, Measures

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.steps.runner import StepRunner


def measures(
    statistics: dict[str, int], hosts: Iterable[AgentHost], scheduler: TurnScheduler, steps: StepRunner | None
) -> Measures:
    """Return counters, timings and mailbox depths, copied so that another thread can read them."""
    mailboxes: dict[str, list[int]] = {}
    for host in hosts:
        kind = host.id.partition("/")[0]
        mailboxes.setdefault(kind if kind in scheduler.times else OTHERS, []).append(
            len(host.mailbox) + sum(1 for _ in host.retries)
        )
    return Measures(statistics, deepcopy(scheduler.times), {} if steps is None else deepcopy(steps.times), mailboxes)
