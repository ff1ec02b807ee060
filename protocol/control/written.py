"""How far a participant's folder was written. A folder that has less than the coordinators know of is lost, or an older copy.

The coordinators know of two things. The ledger has each epoch that the participant has reported, and the participant
notes the cut on its disk before it reports. And the leader remembers the newest heartbeat, which says how far the logs
were durable. So an older copy is always noticed if an epoch was committed after it, and otherwise as far as the leader
has heard.

A process compares before it takes the folder over. So a folder of a later session has been dealt with, whatever it holds.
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
        """All that the two say of the later session."""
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
