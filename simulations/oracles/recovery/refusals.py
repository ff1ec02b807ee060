"""I31: the effect ledger in the database ends no process that takes part in a rollback, unless somebody has settled its step.

Its fence is for those that were left out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.storage.step_tables import REFUSED
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantLife


def check_not_refused(life: ParticipantLife) -> None:
    """A process has ended. Raises `Violation`."""
    leader = life.cluster.log.leader
    if not life.cluster.options.database or leader is None or REFUSED not in life.ended:
        return
    state = leader.ledger.state
    record = state.participants.get(life.name)
    if record is not None and record.live and record.session == life.ghost.session:
        raise Violation("I31", f"{life.name} takes part in incarnation {state.incarnation}, and ends: {life.ended}")
