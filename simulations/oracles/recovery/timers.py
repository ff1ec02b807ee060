"""Checks that timers keep their due time across rollbacks and crashes, even if wall clocks jump (invariant I39)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.event_queue import SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.hosting.host import AgentHost

OFF_NS_MAX: Final = 60 * SECOND
"""Tolerance for a restored timer. An epoch's age counts from its start, but a cut may be up to a deadline later, and a
coordinator may learn of the start late. Injected clock jumps are much larger: up to an hour.
"""


def timers_of(host: AgentHost) -> dict[bytes, int]:
    """An agent's timers: encoded message and when it is due."""
    return {data: due for due, _, _, data in host.timers}


def check_due(where: str, due: Mapping[bytes, int], before: Mapping[bytes, int]) -> None:
    """Compare an agent's timers with those that it had; both in virtual time.

    Raises:
        Violation: I39.
    """
    for data, at in due.items():
        off_ns = at - before.get(data, at)
        if abs(off_ns) > OFF_NS_MAX:
            direction = "late" if off_ns > 0 else "early"
            raise Violation("I39", f"{where}: a timer is due {abs(off_ns) / SECOND:.0f} s too {direction}")
