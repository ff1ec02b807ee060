"""Checks that the database's effect ledger does not fence a process that takes part in a rollback (I31).

The fence is meant for processes excluded from the new incarnation. A member may be stopped only if someone else has
settled its step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.storage.step_tables import REFUSED
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantLife


def check_not_refused(life: ParticipantLife) -> None:
    """Raise `Violation` if a process exited because it was fenced while its session was still live."""
    leader = life.cluster.log.leader
    if not life.cluster.options.database or leader is None or REFUSED not in life.ended:
        return
    state = leader.ledger.state
    record = state.participants.get(life.name)
    if record is not None and record.live and record.session == life.ghost.session:
        raise Violation("I31", f"{life.name} takes part in incarnation {state.incarnation}, and ends: {life.ended}")
