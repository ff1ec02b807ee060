"""What one leader knows of an open epoch and the ledger does not: progress, the deadline, reports on their way, retries.

The next leader makes its own notes, because everything that must survive a change of leader is in the ledger. That includes
the time that is known to have passed (`EpochRecord.elapsed_ns`). So a later leader's deadline is what is left of the first one's,
but at least `TAKEOVER_NS_MIN`, so that it can finish an epoch that lacks only the leader's own work.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader.events import CutAssembled
from coordinator.leader.reports import Reports
from coordinator.ledger.records import AbortRecord
from protocol.ids import Instant
from protocol.limits import FORSAKE_AFTER_NS, FORSAKE_REFUSALS_MIN, STORE_RETRY_NS, STORE_RETRY_NS_MAX
from protocol.snapshot.idle_channels import MarkedChannels

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord

TAKEOVER_NS_MIN: Final = 1_000_000_000
"""The least time that a later leader gives an epoch, unless the whole deadline is shorter."""

FIRST_PHASE: Final = "record"
PARTICIPANT_PHASES: Final = (FIRST_PHASE, "channels", "encode", "upload", "report")
"""Phases in order. A participant tells the one that it is in."""


class ParticipantProgress(msgspec.Struct, kw_only=True):
    """The last progress that a participant told of an epoch."""

    phase: str
    """The phase that it is in: one of `PARTICIPANT_PHASES`."""
    told_at: Instant
    """When it first told that it is in this phase."""
    open_channels: tuple[str, ...] = ()
    """Sources of channels whose marker has not come."""


class EpochNotes(msgspec.Struct, kw_only=True):
    """One leader's notes of an open epoch."""

    epoch: int
    since: Instant
    """When this leader began to work on it."""
    before_ns: int
    """Time that had passed before that."""
    deadline: Instant
    progress: dict[str, ParticipantProgress] = msgspec.field(default_factory=dict)
    reports: Reports = msgspec.field(default_factory=Reports)
    heads: dict[str, bytes] = msgspec.field(default_factory=dict)
    """`LocalReport.head` by participant. The ledger never gets them."""
    phases: dict[str, int] = msgspec.field(default_factory=dict)
    """The leader's own phases -> ns."""
    marked: MarkedChannels | None = None
    """None: every channel gets a marker."""
    complete_at: Instant | None = None
    assembling: bool = False
    assembled: CutAssembled | None = None
    seal_asked_at: Instant | None = None
    seal_told: bool = False
    """Members know that it is sealed."""
    storing: bool = False
    """An order to store the manifest, or to forsake it, is under way."""
    stored: bool = False
    refusals: int = 0
    """How often in a row the manifest of a sealed epoch could not be made from the objects in the store."""
    refused_since: Instant | None = None
    forsaking: AbortRecord | None = None
    """Why a sealed epoch is given up. None: it is not."""
    forsake_request: str = ""
    """The operator's request for that, while the leader still has to answer it; "" otherwise."""
    forsaken: bool = False
    """The manifest's key is taken, so the epoch can only end without a manifest."""
    retry_at: Instant | None = None
    """Earliest next attempt at the store; None: at once."""
    retry_ns: int = STORE_RETRY_NS
    trouble: str = ""
    """The last thing that failed; "" while all goes well."""

    def elapsed_ns(self, now: Instant) -> int:
        """Time since the start, over all leaders. It is at least 1, because 0 would mean unknown."""
        return max(1, self.before_ns + now - self.since)

    def may_try(self, now: Instant) -> bool:
        """The pause after a failure is over."""
        return self.retry_at is None or now >= self.retry_at

    def failed(self, trouble: str, now: Instant) -> None:
        """The store failed: wait before the next attempt, twice as long each time."""
        self.trouble = trouble
        self.retry_at = Instant(now + self.retry_ns)
        self.retry_ns = min(2 * self.retry_ns, STORE_RETRY_NS_MAX)

    def refused(self, participant: str, trouble: str, now: Instant) -> None:
        """The manifest of a sealed epoch cannot be made. If that does not change after a few attempts, the epoch is forsaken."""
        self.failed(trouble, now)
        self.refusals += 1
        if self.refused_since is None:
            self.refused_since = now
        if self.refusals >= FORSAKE_REFUSALS_MIN and now >= self.refused_since + FORSAKE_AFTER_NS:
            self.forsaking = AbortRecord(participant=participant, phase="manifest", cause=trouble)
            self.retry_at = None

    def awaited(self, participant: str) -> tuple[str, ...]:
        """Sources for which a participant waits. Those whose channel was idle are not to blame."""
        progress = self.progress.get(participant)
        sources = () if progress is None else progress.open_channels
        if self.marked is None:
            return sources
        return tuple(sorted(self.marked.awaited(participant).intersection(sources)))

    def told(self, participant: str, phase: str, open_channels: tuple[str, ...], now: Instant) -> None:
        """A participant told its phase. An earlier one is ignored, because messages of two connections may cross."""
        if phase not in PARTICIPANT_PHASES:
            return
        old = self.progress.get(participant)
        if old is not None and PARTICIPANT_PHASES.index(old.phase) > PARTICIPANT_PHASES.index(phase):
            return
        self.progress[participant] = ParticipantProgress(
            phase=phase,
            told_at=old.told_at if old is not None and old.phase == phase else now,
            open_channels=tuple(sorted(open_channels)) if phase == "channels" else (),
        )


def begin_notes(record: EpochRecord, now: Instant) -> EpochNotes:
    """First notes of an open epoch, whether this leader started it or took it over."""
    left_ns = max(record.deadline_ns - record.elapsed_ns, min(record.deadline_ns, TAKEOVER_NS_MIN))
    return EpochNotes(
        epoch=record.epoch,
        since=now,
        before_ns=record.elapsed_ns,
        deadline=Instant(now + left_ns),
        reports=Reports(record.members_count - record.reported_count),
    )
