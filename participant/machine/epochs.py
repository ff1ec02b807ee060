"""The open epochs of one participant: channel positions at the cut, closed channels, deadlines and reports.

The snapshot machine decides which items are channel state. This module keeps their numbers and digests, and what the
coordinator has not answered yet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.machine.events import ChannelsRecorded, RecordedChannel
from protocol.channels.fifo import continued_digest
from protocol.limits import CONCURRENT_EPOCHS_MAX, EPOCH_DEADLINE_NS

if TYPE_CHECKING:
    from participant.machine.positions import Received
    from protocol.control.messages import EpochFailed, LocalReport
    from protocol.ids import Epoch, Instant
    from protocol.snapshot.chandy_lamport import ChannelClosed

_NEVER: Final = 1 << 62
_FAILURES_KEPT: Final = 4 * CONCURRENT_EPOCHS_MAX
"""Maximum failures resent after a reconnect. The coordinator's own deadline covers older ones."""


class _Part:
    __slots__ = (
        "channels",
        "closed",
        "deadline",
        "deadline_ns",
        "encoded",
        "hashers",
        "report",
        "started_at",
    )

    def __init__(self, now: int, deadline: int, positions: Received) -> None:
        self.deadline = deadline
        self.deadline_ns = max(0, deadline - now) or EPOCH_DEADLINE_NS
        self.channels, self.hashers = positions
        self.closed = not self.channels
        """No channel is open."""
        self.encoded = False
        self.started_at: int | None = None
        """The start time from `StartEpoch`, or None until that command arrives."""
        self.report: LocalReport | None = None


class LocalEpochs:
    """The local parts of open epochs."""

    def __init__(self) -> None:
        self._parts: dict[Epoch, _Part] = {}
        self._failures: dict[Epoch, EpochFailed] = {}
        self.next_deadline = _NEVER
        """Earliest deadline of all parts."""

    def open(self) -> tuple[Epoch, ...]:
        """Epochs with a part, ascending."""
        return tuple(sorted(self._parts))

    def has(self, epoch: Epoch) -> bool:
        """Whether there is a part of this epoch."""
        return epoch in self._parts

    def begin(self, epoch: Epoch, *, now: Instant, deadline: int, positions: Received) -> None:
        """Begin a part, with the positions of the incoming channels at the cut."""
        self._parts[epoch] = _Part(now, deadline, positions)
        self._failures.pop(epoch, None)
        self._find_next()

    def closed(self, effect: ChannelClosed, last: int) -> None:
        """Store the recorded state of a closed channel. All items after number `last` are markers."""
        part = self._parts[effect.epoch]
        source = effect.channel.source
        at_cut = part.channels[source]
        hasher = part.hashers.pop(source)
        number = at_cut.received
        base = at_cut.base
        assert number == effect.received, f"{effect.channel}: cut at {number}, recorded from {effect.received}"
        if not effect.items:
            return
        part.channels[source] = RecordedChannel(
            source=source,
            received=number,
            closed_at=effect.closed_at,
            digest=continued_digest(hasher, effect.items, skipped=max(0, base - number)),
            items=effect.items,
            base=base,
            last=last,
        )

    def complete(self, epoch: Epoch) -> list[ChannelsRecorded]:
        """Mark all channels closed. Return their recorded state, unless `StartEpoch` has yet to arrive."""
        part = self._parts[epoch]
        part.closed = True
        part.hashers = {}
        if part.started_at is None:
            return []
        channels = tuple(part.channels.values())
        part.channels = {}
        return [ChannelsRecorded(epoch=epoch, channels=channels, started_at=part.started_at)]

    def start_received(self, epoch: Epoch, deadline: int, started_at: int) -> list[ChannelsRecorded]:
        """Apply `StartEpoch`, which may arrive after the markers."""
        part = self._parts.get(epoch)
        if part is None:
            return []
        waited = part.started_at is None and part.closed
        part.deadline = deadline
        part.started_at = started_at
        self._find_next()
        return self.complete(epoch) if waited else []

    def extend_deadline(self, epoch: Epoch, now: Instant) -> None:
        """Extend the epoch's deadline because it has made progress."""
        part = self._parts.get(epoch)
        if part is not None:
            part.deadline = max(part.deadline, now + part.deadline_ns)
            self._find_next()

    def encoded(self, epoch: Epoch) -> None:
        """The agents' state is encoded."""
        self._parts[epoch].encoded = True

    def phase(self, epoch: Epoch) -> str:
        """The phase that the part is in: ``channels``, ``encode``, ``upload`` or ``report``.

        State is encoded while markers are still missing. As long as one is missing, the phase is ``channels``.
        """
        part = self._parts[epoch]
        if not part.closed:
            return "channels"
        if part.report is not None:
            return "report"
        return "upload" if part.encoded else "encode"

    def reported(self, epoch: Epoch, report: LocalReport, now: Instant) -> None:
        """The part is durable. It now waits only for the end of the epoch."""
        self._parts[epoch].report = report
        self.extend_deadline(epoch, now)

    def report_of(self, epoch: Epoch) -> LocalReport | None:
        """The report, once there is one."""
        part = self._parts.get(epoch)
        return None if part is None else part.report

    def failed(self, epoch: Epoch, failure: EpochFailed) -> None:
        """Keep a failure until the coordinator has ended the epoch."""
        self._failures[epoch] = failure
        while len(self._failures) > _FAILURES_KEPT:
            del self._failures[next(iter(self._failures))]

    def answered(self, epoch: Epoch) -> None:
        """The coordinator knows that the epoch has failed."""
        self._failures.pop(epoch, None)

    def unanswered(self) -> list[LocalReport | EpochFailed]:
        """Reports and failures that must be sent again on a new connection."""
        messages: list[LocalReport | EpochFailed] = list(self._failures.values())
        messages += [part.report for part in self._parts.values() if part.report is not None]
        return messages

    def forget(self, epoch: Epoch) -> bool:
        """Forget an epoch. Returns whether there was a part of it."""
        if self._parts.pop(epoch, None) is None:
            return False
        self._find_next()
        return True

    def overdue(self, now: Instant) -> list[Epoch]:
        """Epochs whose deadline has passed, ascending."""
        if now < self.next_deadline:
            return []
        return [epoch for epoch in sorted(self._parts) if self._parts[epoch].deadline <= now]

    def _find_next(self) -> None:
        self.next_deadline = min((part.deadline for part in self._parts.values()), default=_NEVER)
