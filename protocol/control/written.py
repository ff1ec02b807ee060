"""Durable high-water marks of a participant's folder, used to detect a lost folder or a stale copy.

The coordinators have two sources. The ledger lists each epoch the participant reported, and the participant records the
cut on disk before reporting. The leader also remembers the last heartbeat, which has the durable log positions. A stale
copy is therefore always detected if an epoch committed after it was taken, and otherwise if the leader received a later
heartbeat.

A process makes this check before taking over the folder, so a folder from a later session has already been checked.
"""

from __future__ import annotations

from typing import Final

import msgspec


class Written(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one session has made durable. A number that is not known is 0."""

    session: int = 0
    epoch: int = 0
    """The newest cut."""
    inputs: int = 0
    """Number of the last record in the input log."""
    effects: int = 0
    """Number of the last record in the local effect ledger."""

    def plus(self, other: Written) -> Written:
        """Merge two sets of marks. The later session wins; within a session, take the maximum of each."""
        if self.session != other.session:
            return self if self.session > other.session else other
        return Written(
            session=self.session,
            epoch=max(self.epoch, other.epoch),
            inputs=max(self.inputs, other.inputs),
            effects=max(self.effects, other.effects),
        )

    def lacks(self, other: Written) -> bool:
        """Whether the other one has something that this one has not."""
        return self.plus(other) != self


NOTHING_WRITTEN: Final = Written()
