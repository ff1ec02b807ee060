"""Checks that the database's effect ledger does not fence a process that takes part in a rollback (I31).

The fence is meant for processes excluded from the new incarnation. A member may be stopped only if someone else has
settled its step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.storage.step_tables import REFUSED
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantProcess


def check_not_refused(process: ParticipantProcess) -> None:
    """Raise `Violation` if a process exited because it was fenced while its session was still live."""
    leader = process.cluster.log.leader
    if not process.cluster.options.database or leader is None or REFUSED not in process.ended:
        return
    state = leader.ledger.state
    record = state.participants.get(process.name)
    if record is not None and record.live and record.session == process.truth.session:
        raise Violation(
            "I31", f"{process.name} takes part in incarnation {state.incarnation}, and ends: {process.ended}"
        )
