"""Buffers the members' reports (that their local snapshots are durable) until they are written to the ledger.

Every ledger entry waits for a quorum's disks. So the leader buffers reports, validates the cut once it has them all,
and includes them in the seal entry. A small epoch then needs only three entries: start, seal and commit.

Reports get an entry of their own

* after `REPORT_WAIT_NS`, so that all coordinators can show whom a slow epoch is waiting for;
* when they fill an entry;
* before an entry that may abort their epoch, so that its record shows who had reported.

Buffered reports are lost with their leader. The next one resends `StartEpoch`, and those members report again.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Final

from coordinator.ledger.commands import command_bytes
from coordinator.ledger.epochs import enter_report
from coordinator.ledger.records import STARTED
from protocol.ids import Instant
from protocol.limits import COMMAND_BYTES_MAX, REPORT_WAIT_NS

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord, Report

_BATCH_BYTES: Final = COMMAND_BYTES_MAX - 1024
"""Room for the reports in one command. Its other fields take the rest."""


class Reports:
    """The reports of one open epoch that this leader has taken.

    Args:
        expected: How many reports the ledger lacked when this leader first saw the epoch.
    """

    def __init__(self, expected: int = 0) -> None:
        self._expected = expected
        self._taken: dict[str, Report] = {}
        self._sizes: dict[str, int] = {}
        self._waiting: dict[str, Instant] = {}
        """Participants whose report was in no batch yet -> when it arrived; oldest first."""
        self._waiting_bytes = 0

    @property
    def complete(self) -> bool:
        """Every member has reported, to this leader or to an earlier one."""
        return len(self._taken) >= self._expected

    @property
    def due_at(self) -> Instant | None:
        """When the reports that wait need an entry of their own; None: none waits."""
        since = next(iter(self._waiting.values()), None)
        if since is None or self._waiting_bytes > _BATCH_BYTES:
            return since
        return Instant(since + REPORT_WAIT_NS)

    def take(self, report: Report, now: Instant) -> bool:
        """Buffer a report. Return False if the member has already reported a different snapshot, which wins."""
        name = report.participant
        if name not in self._taken:
            self._taken[name] = report
            self._sizes[name] = command_bytes(report)
            self._waiting[name] = now
            self._waiting_bytes += self._sizes[name]
        return self._taken[name].snapshot == report.snapshot

    def batch(self) -> tuple[Report, ...]:
        """Take the oldest reports that wait, as many as fit one entry."""
        batch: list[Report] = []
        size = 0
        for name in list(self._waiting):
            if batch and size + self._sizes[name] > _BATCH_BYTES:
                break
            size += self._sizes[name]
            del self._waiting[name]
            batch.append(self._taken[name])
        self._waiting_bytes -= size
        return tuple(batch)

    def for_seal(self, record: EpochRecord) -> tuple[Report, ...] | None:
        """Return all reports that the ledger lacks, or None if they exceed one entry.

        This includes batches in flight, since they may be applied after the seal.
        """
        reports = self._unrecorded(record)
        return reports if sum(self._sizes[report.participant] for report in reports) <= _BATCH_BYTES else None

    def added_to(self, record: EpochRecord) -> EpochRecord:
        """Return the record with the buffered reports applied, without modifying the original."""
        if record.state != STARTED or not (reports := self._unrecorded(record)):
            return record
        record = copy.copy(record)
        record.members = dict(record.members)
        for report in reports:
            record.members[report.participant] = copy.copy(record.members[report.participant])
            enter_report(record, report)
        return record

    def _unrecorded(self, record: EpochRecord) -> tuple[Report, ...]:
        return tuple(report for name, report in self._taken.items() if not record.members[name].snapshot)
