"""A timer comes when it was set to come, whatever clocks say (I39).

The simulator knows when each timer was due before everybody went back, or before its host died. Afterwards it must be due at the same
moment, as far as anybody can know it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.event_queue import SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.hosting.host import AgentHost

OFF_NS_MAX: Final = 60 * SECOND
"""An epoch is as old as its start, and a cut comes up to a deadline later. A coordinator may hear of the start late, too. Clocks that
are set jump by up to an hour."""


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
            word = "late" if off_ns > 0 else "early"
            raise Violation("I39", f"{where}: a timer is due {abs(off_ns) / SECOND:.0f} s too {word}")
