"""Why a channel on which nothing is in flight needs no marker, and the leader's part in that.

A marker does two jobs. It makes the receiver record before a later message, and it tells the receiver that all earlier
messages have come. A channel is *idle* at a cut if its receiver has acknowledged all that was sent. There the two jobs
are split:

1. The sender *defers* the marker. It puts it directly ahead of the next item, which may be the marker of another epoch.
   If the coordinator ends the epoch first, the marker is never sent.
2. Each member tells the leader on which channels it has put a marker at its cut. When all have told, the leader tells
   each member whose markers to await. The member closes its other open channels where they stand.
3. A member sends its deferred markers at once when it registers again, and when a start command does not allow
   deferring.

The cut is that of Chandy and Lamport. Take an epoch that is sealed, and a channel that was idle at the sender's cut,
with n items sent.

* By rule 1, item n + 1 is the epoch's marker or the end, or it was sent after the epoch had ended. The paper asks no
  more of a sender: the marker comes after the cut and before further messages. So the receiver records before it takes
  item n + 1, and a marker closes at n.
* Suppose that the leader's notification closes the channel. The receiver had taken n items before the sender's cut, and
  the notification comes after that cut. It has not taken item n + 1, which would have closed the channel. So the
  channel stands at n, where the marker would have closed it.

An idle channel need not be empty in the cut: a receiver that records first may take and acknowledge items before the
sender records.

Every part completes. Each member gets the start command, so none needs a marker to begin. While all connections to the
leader hold, rule 2 closes the idle channels. A member that has lost its connection registers again, marks all channels,
and gets the notification again. With a new leader all members do so. Therefore nothing of this is in the ledger, and
the next leader may have a build that does not know it.

The leader still checks numbers and digests of all channels (`protocol.snapshot.cut`).

Lai and Yang (1987) colour each message for the first job. A deferred marker is that colour, said once. The epoch in a
frame's header would not do: a frame gets it when it leaves, so a message from before the cut that is sent again would
change its colour.

An epoch does not test idle channels: it commits even if their connections are down. ``tests/model/idle.pml`` is the
model.
"""

from __future__ import annotations

from collections.abc import Iterable


class MarkedChannels:
    """The leader's record of which channels got a marker in one epoch. Grows with members and active channels."""

    def __init__(self, members: Iterable[str]) -> None:
        self._unreported = set(members)
        self._mark_all: set[str] = set()
        self._sources: dict[str, set[str]] = {name: set() for name in self._unreported}

    @property
    def complete(self) -> bool:
        """Whether all members have reported."""
        return not self._unreported

    def report(self, member: str, targets: Iterable[str] | None) -> bool:
        """Record a member's marker targets (None: all), ignoring repeats. Return whether this was the last report."""
        if member not in self._unreported:
            return False
        self._unreported.remove(member)
        if targets is None:
            self._mark_all.add(member)
        for target in targets or ():
            if target in self._sources:
                self._sources[target].add(member)
        return self.complete

    def awaited(self, member: str) -> set[str]:
        """The members whose channel to this one is not known to be idle."""
        return self._unreported | self._mark_all | self._sources[member]
