"""Drives each epoch (one global snapshot) from its start to its commit or abort.

After every event, `reconcile` compares the ledger with this leader's in-memory progress (`EpochNotes`) and takes the
next action. A leader that takes over in the middle of an epoch therefore runs the same code as the one that started it:

=========  ==================================================================================================
state      next actions
=========  ==================================================================================================
started    Send `StartEpoch` to members that have not reported. Once all have, assemble the manifest and *seal*
           the epoch, which fixes the manifest's digest in the ledger. At the deadline, abort.
sealed     Notify the members, store the manifest (create-only), then commit. A new leader first rebuilds the
           same bytes. If it cannot, abandon the epoch.
ended      Notify the members.
=========  ==================================================================================================

A sealed epoch is never aborted. While the store is failing, the leader retries indefinitely and shows the error in
`last_error`.

One failure is permanent: a new leader must rebuild the manifest, but a local snapshot is damaged or missing. Such an
epoch could never be restored, and while open it blocks other epochs and rollbacks. So it is abandoned, which the
ledger calls *forsaken*. A previous leader may still be about to store the right bytes, so the store decides:
`ForsakeManifest` writes a tombstone under the manifest's key, create-only. If that succeeds, the epoch ends without a
commit (`ForsakeCommand`), and the tombstone stays to reject late writes. If the manifest is already there, the epoch
commits. No spare copy of the manifest is kept on purpose: committing such an epoch would release outputs that the
next rollback undoes.

Assembly waits until no earlier epoch is still in state ``started``, because a manifest references its predecessor.

This is the collection step that Chandy and Lamport leave unspecified.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader import markers
from coordinator.leader.assembler import request_for
from coordinator.leader.blame import TROUBLES_SHOWN, explain_deadline, missing, waiting_notes
from coordinator.leader.events import AssembleCut, ForsakeManifest, StoreManifest
from coordinator.leader.known_objects import KnownObjects
from coordinator.leader.progress import EpochNotes, begin_notes
from coordinator.ledger import (
    AbortCommand,
    AbortRecord,
    CommitCommand,
    ForsakeCommand,
    Report,
    ReportsCommand,
    SealCommand,
)
from coordinator.ledger.commands import sentence, word
from coordinator.ledger.records import COMMITTED, SEALED, STARTED
from protocol.control.messages import (
    AbortEpoch,
    EpochCommitted,
    EpochSealed,
    ReportRefused,
    StartEpoch,
)
from protocol.limits import REPORTED_HEAD_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.events import (
        CutAssembled,
        CutRefused,
        ManifestFailed,
        ManifestForsaken,
        ManifestRefused,
        ManifestStored,
        SnapshotsUnreadable,
    )
    from coordinator.leader.leases import Lease
    from coordinator.ledger import EpochRecord, Result
    from coordinator.ledger.commands import WaitingNote
    from protocol.control.messages import EpochFailed, EpochProgress, LocalReport
    from protocol.ids import Instant

_TROUBLED_EPOCHS_KEPT: Final = 1_000


class Epochs:
    """All open epochs of one leader. Part of `Leader`; active only while it leads."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        context.before_abort = self._propose_all_reports
        self.notes: dict[int, EpochNotes] = {}
        """Epoch -> notes, for the epochs that this leader knows as open; oldest first."""
        self._past_troubles: dict[int, list[str]] = {}
        """Epoch -> its members' problems, for the latest committed epochs with any. The ledger lacks them."""
        self.last_ended: Instant | None = None
        """When this leader saw an epoch end."""
        self._known = KnownObjects()

    def begin(self) -> None:
        """Reset for a new term, once this leader's `LeadCommand` is applied."""
        self.notes.clear()
        self.last_ended = None
        self._known = KnownObjects()

    def end(self) -> None:
        """After losing leadership, report an unknown outcome to operators who asked to abandon an epoch."""
        for notes in self.notes.values():
            self._refuse_abandon_request(notes, "unknown-outcome", "leadership was lost before the outcome was known")

    # --- messages from participants -----------------------------------------------------------------------------------

    def report(self, lease: Lease, message: LocalReport, now: Instant) -> None:
        """A participant's local snapshot is durable. Its report waits for the seal, or for a batch."""
        context = self._context
        record = context.ledger.epochs.get(message.epoch)
        if record is None or not record.open:
            self._send_outcome(lease.session, message.epoch, is_report=True)
            return
        member = record.members.get(lease.participant)
        if (
            member is None
            or member.session != lease.session
            or message.incarnation != record.incarnation
            or (member.snapshot and member.snapshot != message.snapshot)
        ):
            self._refuse_report(lease.session, message.epoch, "it does not match this epoch's member and session")
            return
        if member.snapshot:  # the report was repeated, so it is answered again
            if record.state == SEALED:
                self._send_sealed(lease.session, record.epoch)
            return
        notes = self._notes_of(record, now)
        report = Report(
            epoch=record.epoch,
            participant=lease.participant,
            session=lease.session,
            incarnation=message.incarnation,
            snapshot=message.snapshot,
            state_bytes=message.state_bytes,
            new_bytes=message.new_bytes,
            in_flight=message.in_flight,
            timings={word(phase): ns for phase, ns in sorted(message.timings.items())},
            waited_ns=notes.elapsed_ns(now),
            base=message.base,
            slow_sources=notes.slow_sources(lease.participant, message.timings.get("channels", 0)) or msgspec.UNSET,
        )
        try:
            # The ledger rejects a batch as a whole, so one invalid report would lose the others too.
            msgspec.convert(msgspec.to_builtins(report), Report)
        except (msgspec.ValidationError, OverflowError) as error:
            self._refuse_report(lease.session, message.epoch, f"it cannot be recorded: {error}")
            return
        if not notes.reports.take(report, now):
            self._refuse_report(lease.session, message.epoch, "it conflicts with an earlier report")
        elif 0 < len(message.head) <= REPORTED_HEAD_BYTES_MAX:
            notes.heads[lease.participant] = message.head

    def failed(self, lease: Lease, message: EpochFailed, now: Instant) -> None:
        """A participant cannot complete its part: the epoch aborts at once, not at its deadline."""
        record = self._context.ledger.epochs.get(message.epoch)
        if record is None or not record.open:
            self._send_outcome(lease.session, message.epoch, is_report=False)
            return
        member = record.members.get(lease.participant)
        if member is None or member.session != lease.session or record.state != STARTED:
            return
        self.abort(
            record,
            participant=lease.participant,
            phase=word(message.phase) or "unknown",
            cause=message.cause,
            now=now,
        )

    def progress(self, lease: Lease, message: EpochProgress, now: Instant) -> None:
        """Record the phase that a participant has reached."""
        record = self._context.ledger.epochs.get(message.epoch)
        if record is None or record.state != STARTED:
            return
        member = record.members.get(lease.participant)
        if member is not None and member.session == lease.session:
            sources = tuple(filter(record.members.__contains__, message.open_channels))
            if isinstance(message.open_except, tuple):
                sources = tuple(record.members.keys() - message.open_except)
            notes = self._notes_of(record, now)
            notes.record_phase(lease.participant, message.phase, sources, now)
            markers.reported(self._context, record, notes, lease.participant, message.marked)

    def heartbeat(self, session: int, open_epochs: tuple[int, ...]) -> None:
        """Notify a participant of any epoch that it considers open but that has ended."""
        for number in open_epochs[:16]:
            record = self._context.ledger.epochs.get(number)
            if record is None or not record.open:
                self._send_outcome(session, number, is_report=False)

    def catch_up(self, session: int, now: Instant) -> None:
        """Send the state of recent epochs to a participant that has just registered."""
        state = self._context.ledger.state
        for number in sorted({state.committed, *range(state.ended_through + 1, state.epoch + 1)}):
            record = state.epochs.get(number)
            member = record.members.get(self._participant(session)) if record is not None else None
            if record is None or member is None or member.session != session:
                continue
            if record.state == STARTED and not member.snapshot:
                notes = self._notes_of(record, now)
                self._send_start(session, record, notes, now)
                markers.registered(self._context, record, notes, self._participant(session))
            elif record.state == SEALED:
                self._send_sealed(session, number)
            elif not record.open:
                self._send_outcome(session, number, is_report=False)

    # --- results from the driver --------------------------------------------------------------------------------------

    def assembled(self, event: CutAssembled, now: Instant) -> None:
        """The cut passed the check."""
        notes = self.notes.get(event.epoch)
        if notes is None:
            return
        notes.assembling = False
        record = self._context.ledger.epochs.get(event.epoch)
        assert record is not None
        if record.state == SEALED and event.digest != record.manifest:
            # Assembly is deterministic, so another build or secret may have produced the sealed manifest. Only the
            # sealed bytes may ever be stored (invariant I9).
            notes.refused("", f"the rebuilt manifest is {event.digest}, but {record.manifest} is sealed", now)
            return
        notes.assembled = event
        self._known.assembled(event)
        notes.refusals = 0
        notes.refused_since = None
        notes.last_error = ""
        notes.phases["assemble"] = event.took_ns
        notes.retry_at = None

    def refused(self, event: CutRefused, now: Instant) -> None:
        """The cut did not pass the check. A started epoch aborts.

        A sealed epoch is retried for a while, because its objects were valid once.
        """
        notes = self.notes.get(event.epoch)
        record = self._context.ledger.epochs.get(event.epoch)
        if notes is None or record is None:
            return
        notes.assembling = False
        if record.state == STARTED:
            notes.failed(event.cause, now)
            self.abort(record, participant=event.participant, phase="assemble", cause=event.cause, now=now)
        elif notes.abandon_reason is None:
            notes.refused(event.participant, event.cause, now)

    def unreadable(self, event: SnapshotsUnreadable, now: Instant) -> None:
        """The store did not return an object: try again until the deadline, or after the seal for as long as it takes.

        If the store answers that there is no such object, the object counts as damaged.
        """
        notes = self.notes.get(event.epoch)
        record = self._context.ledger.epochs.get(event.epoch)
        if notes is None or record is None:
            return
        notes.assembling = False
        if event.gone and record.state == SEALED and notes.abandon_reason is None:
            notes.refused(event.participant, event.cause, now)
        else:
            notes.failed(event.cause, now)

    def stored(self, event: ManifestStored, now: Instant) -> None:
        """The manifest is durable."""
        notes = self.notes.get(event.epoch)
        record = self._context.ledger.epochs.get(event.epoch)
        if notes is None or record is None or event.digest != record.manifest:
            return
        if notes.assembled is not None and notes.abandon_reason is None:
            self._known.stored(notes.assembled.table)
        notes.storing = False
        notes.stored = True
        notes.abandon_reason = None
        notes.last_error = ""
        self._refuse_abandon_request(
            notes, "sealed", f"the manifest of epoch {event.epoch} is in the store: it commits"
        )
        notes.retry_at = None
        notes.phases["manifest"] = event.took_ns

    def not_stored(self, event: ManifestFailed, now: Instant) -> None:
        """Schedule a retry after the manifest or its tombstone could not be written."""
        notes = self.notes.get(event.epoch)
        if notes is not None:
            notes.storing = False
            notes.failed(event.cause, now)
            if notes.abandon_reason is not None and notes.abandon_reason.phase == "operator":
                # Forget the operator's request: when the store answers again, the epoch may be able to commit.
                notes.abandon_reason = None
            self._refuse_abandon_request(
                notes, "store", f"cannot mark the epoch as abandoned in the store: {event.cause}"
            )

    def not_storable(self, event: ManifestRefused) -> None:
        """Abandon the epoch, because a different object permanently occupies its manifest's key."""
        notes = self.notes.get(event.epoch)
        if notes is not None:
            notes.storing = False
            notes.last_error = event.cause
            notes.abandon_reason = notes.abandon_reason or AbortRecord(
                participant="", phase="manifest", cause=event.cause
            )
            notes.retry_at = None

    def abandoned(self, event: ManifestForsaken) -> None:
        """No manifest of this epoch will ever be in the store."""
        notes = self.notes.get(event.epoch)
        record = self._context.ledger.epochs.get(event.epoch)
        if notes is not None and record is not None and event.digest == record.manifest:
            notes.storing = False
            notes.abandoned = True
            # The request may date from an earlier term of this process, so its original reason may be gone.
            why = notes.last_error or "its key in the store is taken, so its manifest can no longer be written"
            notes.abandon_reason = notes.abandon_reason or AbortRecord(participant="", phase="manifest", cause=why)
            notes.retry_at = None

    def reports_applied(self, result: Result) -> None:
        """Notify the participants whose reports the ledger rejected."""
        for outcome in result.get("outcomes", ()):
            record = self._context.ledger.epochs.get(outcome["epoch"])
            member = record.members.get(outcome["participant"]) if record is not None else None
            if member is None or outcome["outcome"] in ("accepted", "duplicate"):
                continue  # the participant is notified when the epoch ends
            if outcome["outcome"] == "late":
                self._send_outcome(member.session, outcome["epoch"], is_report=True)
            else:
                self._refuse_report(member.session, outcome["epoch"], f"it is {outcome['outcome']}")

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def reconcile(self, now: Instant) -> None:
        """Advance every open epoch, and announce those that have ended."""
        ledger = self._context.ledger
        for number in list(self.notes):
            record = ledger.epochs.get(number)
            if record is None or not record.open:
                self._announce_end(number)
                self.last_ended = now
        earlier_started = False
        for record in ledger.epochs.open():
            notes = self._notes_of(record, now)
            if record.state == STARTED:
                self._advance_started(record, notes, now, earlier_started=earlier_started)
                earlier_started = True
            else:
                self._advance_sealed(record, notes, now)

    def with_reports(self, record: EpochRecord) -> EpochRecord:
        """Return the epoch's record including the reports that are still buffered here."""
        notes = self.notes.get(record.epoch)
        return record if notes is None else notes.reports.added_to(record)

    def troubles(self, record: EpochRecord) -> list[str]:
        """Return the problems that an epoch's members have had while it was open. Those that it awaits come first."""
        notes = self.notes.get(record.epoch)
        if notes is None:
            return self._past_troubles.get(record.epoch, [])
        members = sorted(self.with_reports(record).members.items(), key=lambda item: (bool(item[1].snapshot), item[0]))
        leases = filter(None, (self._context.leases.lease(member.session) for _, member in members))
        return [trouble for lease in leases if (trouble := lease.trouble_since(notes.since))]

    def where(self, participant: str, now: Instant) -> tuple[int, tuple[WaitingNote, ...], int]:
        """Return a participant's newest started epoch (or 0), and the progress and count of its unreported members."""
        for record in reversed(self._context.ledger.epochs.open()):
            notes = self.notes.get(record.epoch)
            if record.state == STARTED and participant in record.members and notes is not None:
                # This participant comes first, because the others may only be waiting for its markers.
                names = sorted(missing(self.with_reports(record)), key=lambda name: (name != participant, name))
                return record.epoch, waiting_notes(names, notes, now), len(names)
        return 0, (), 0

    def _notes_of(self, record: EpochRecord, now: Instant) -> EpochNotes:
        """Return the epoch's progress. The first call creates it, and sends `StartEpoch` to the members."""
        notes = self.notes.get(record.epoch)
        if notes is None:
            notes = begin_notes(record, now)
            self.notes[record.epoch] = notes
            if record.state == STARTED:
                notes.marked = markers.begin(self._context, record)
                for _, member in sorted(record.members.items()):
                    if not member.snapshot:
                        self._send_start(member.session, record, notes, now, defer=notes.marked is not None)
        return notes

    def _send_start(
        self, session: int, record: EpochRecord, notes: EpochNotes, now: Instant, *, defer: bool = False
    ) -> None:
        self._context.send(
            session,
            StartEpoch(
                term=self._context.term,
                session=session,
                incarnation=record.incarnation,
                epoch=record.epoch,
                topology=record.topology,
                deadline_ns=max(1, notes.deadline - now),
                started_at=record.started_at,
                defer_markers=defer,
                triggers=self._context.ledger.policy.triggers,
                history=bool(self._context.ledger.policy.keep_history_ns),
            ),
        )

    def _advance_started(self, record: EpochRecord, notes: EpochNotes, now: Instant, *, earlier_started: bool) -> None:
        if notes.reports.complete:
            if notes.complete_at is None:
                notes.complete_at = now
                notes.phases["collect"] = notes.elapsed_ns(now)
            if notes.assembled is not None and notes.assembled.previous != self._context.ledger.state.sealed_manifest:
                notes.assembled = None  # its predecessor has changed, so the ledger would refuse it (`chain-moved`)
            if not earlier_started:
                self._assemble_or_seal(record, notes, now)
        self._propose_due_reports(notes, now)
        if now >= notes.deadline and not self._context.proposals.busy("abort", str(record.epoch)):
            verdict = explain_deadline(
                self.with_reports(record), notes, heard_at=self._heard_at, now=now, troubles=self.troubles(record)
            )
            self._context.propose(
                ("abort", str(record.epoch)),
                AbortCommand(
                    epoch=record.epoch,
                    participant=verdict.participant,
                    phase=verdict.phase,
                    cause=sentence(f"deadline of {record.deadline_ns / 1e9:g} s: {verdict.cause}"),
                    took_ns=notes.elapsed_ns(now),
                    waiting=verdict.waiting,
                    waiting_count=verdict.waiting_count,
                ),
            )

    def _assemble_or_seal(self, record: EpochRecord, notes: EpochNotes, now: Instant) -> None:
        context = self._context
        if notes.assembled is None:
            self._assemble(record, notes, now)
            return
        if context.proposals.busy("seal", str(record.epoch)) or context.proposals.busy("abort", str(record.epoch)):
            return
        if context.is_adopting():
            return
        reports = notes.reports.for_seal(record)
        if reports is None:
            return
        notes.seal_asked_at = now
        context.propose(
            ("seal", str(record.epoch)),
            SealCommand(
                epoch=record.epoch,
                manifest=notes.assembled.digest,
                previous=notes.assembled.previous,
                reports=reports or msgspec.UNSET,
                took_ns=notes.elapsed_ns(now),
                phases=dict(notes.phases),
            ),
        )

    def _assemble(self, record: EpochRecord, notes: EpochNotes, now: Instant) -> None:
        refused = self._context.proposals.busy("abort", str(record.epoch))
        if not notes.assembling and not refused and notes.may_try(now):
            notes.assembling = True
            request = request_for(self._context.ledger.state, self.with_reports(record))
            cached_objects = self._known.cached_objects(request, notes.heads, now)
            self._context.out.append(AssembleCut(epoch=record.epoch, request=request, cached_objects=cached_objects))

    def _advance_sealed(self, record: EpochRecord, notes: EpochNotes, now: Instant) -> None:
        context = self._context
        if not notes.seal_announced:
            notes.seal_announced = True
            if notes.seal_asked_at is not None:
                notes.phases["seal"] = now - notes.seal_asked_at
            for _, member in sorted(record.members.items()):
                self._send_sealed(member.session, record.epoch)
        if notes.abandoned:
            self._propose_abandon(record, notes, now)
        elif notes.abandon_reason is not None and not notes.stored:
            if not notes.storing and notes.may_try(now):
                notes.storing = True
                request = request_for(context.ledger.state, record)
                context.out.append(ForsakeManifest(epoch=record.epoch, digest=record.manifest, request=request))
        elif notes.assembled is None and not notes.stored:
            self._assemble(record, notes, now)
        elif not notes.stored:
            assert notes.assembled is not None
            if not notes.storing and notes.may_try(now):
                assert notes.assembled.digest == record.manifest
                notes.storing = True
                context.out.append(
                    StoreManifest(
                        epoch=record.epoch,
                        manifest=notes.assembled.manifest,
                        digest=record.manifest,
                        table=notes.assembled.table,
                    )
                )
        elif context.ledger.epochs.open()[0] is record and not context.proposals.busy("commit", str(record.epoch)):
            # Commit only once the manifest is durable, and only in epoch order.
            context.propose(
                ("commit", str(record.epoch)),
                CommitCommand(
                    epoch=record.epoch,
                    manifest=record.manifest,
                    took_ns=notes.elapsed_ns(now),
                    phases=dict(notes.phases),
                ),
            )

    def _propose_abandon(self, record: EpochRecord, notes: EpochNotes, now: Instant) -> None:
        context = self._context
        why = notes.abandon_reason
        if context.proposals.busy("forsake", str(record.epoch)):
            return
        assert why is not None
        context.propose(
            ("forsake", str(record.epoch)),
            ForsakeCommand(
                epoch=record.epoch,
                manifest=record.manifest,
                participant=why.participant,
                phase=why.phase,
                cause=sentence(why.cause),
                took_ns=notes.elapsed_ns(now),
            ),
            request=notes.abandon_request,
        )
        notes.abandon_request = ""

    def abandon(self, record: EpochRecord, cause: str, now: Instant, request: str) -> bool:
        """Abandon a sealed epoch for an operator. Return False if it is healthy, and so about to commit."""
        notes = self._notes_of(record, now)
        if notes.stored or not notes.last_error:
            return False
        self._refuse_abandon_request(notes, "busy", "superseded by another request to abort this epoch")
        why = f"{cause}; it was sealed, and: {notes.last_error}"
        notes.abandon_reason = AbortRecord(participant="", phase="operator", cause=why)
        notes.abandon_request = request
        notes.retry_at = None
        return True

    def _refuse_abandon_request(self, notes: EpochNotes, code: str, text: str) -> None:
        request = notes.abandon_request
        notes.abandon_request = ""
        if request:
            self._context.refuse(request, code, text)

    def abort(
        self, record: EpochRecord, *, participant: str, phase: str, cause: str, now: Instant, request: str = ""
    ) -> bool:
        """Propose to abort; False if that is proposed already."""
        context = self._context
        if context.proposals.busy("abort", str(record.epoch)):
            return False
        notes = self._notes_of(record, now)
        names = missing(self.with_reports(record))
        context.propose(
            ("abort", str(record.epoch)),
            AbortCommand(
                epoch=record.epoch,
                participant=participant,
                phase=phase,
                cause=sentence(cause),
                took_ns=notes.elapsed_ns(now),
                waiting=waiting_notes(names, notes, now),
                waiting_count=len(names),
            ),
            request=request,
        )
        return True

    def _propose_due_reports(self, notes: EpochNotes, now: Instant) -> None:
        """Propose reports that cannot wait for the seal. Only one batch is in flight at a time."""
        context = self._context
        due = notes.reports.due_at
        if due is None or context.proposals.busy("reports") or context.proposals.busy("seal", str(notes.epoch)):
            return
        if now >= due:
            context.propose(("reports",), ReportsCommand(reports=notes.reports.batch()))

    def _propose_all_reports(self) -> None:
        for record in self._context.ledger.epochs.open():
            notes = self.notes.get(record.epoch)
            while record.state == STARTED and notes is not None and (batch := notes.reports.batch()):
                slot = ("reports", str(record.epoch), batch[0].participant)
                self._context.propose(slot, ReportsCommand(reports=batch))

    # --- notifications ------------------------------------------------------------------------------------------------

    def _announce_end(self, number: int) -> None:
        record = self._context.ledger.epochs.get(number)
        if record is not None and record.state == COMMITTED and (troubles := self.troubles(record)):
            self._past_troubles[number] = troubles[:TROUBLES_SHOWN]
            if len(self._past_troubles) > _TROUBLED_EPOCHS_KEPT:
                del self._past_troubles[next(iter(self._past_troubles))]
        request = self.notes.pop(number).abandon_request
        if request:  # the request came after the entry that ends the epoch was proposed
            self._context.answer(request, ok=True, epoch=number)
        if record is None:
            return
        for _, member in sorted(record.members.items()):
            self._send_outcome(member.session, number, is_report=False)

    def _send_outcome(self, session: int, number: int, *, is_report: bool) -> None:
        """Notify a session of how an epoch ended. A late report is also rejected."""
        context = self._context
        state = context.ledger.state
        record = context.ledger.epochs.get(number)
        if record is not None and record.state == COMMITTED:
            context.send(
                session,
                EpochCommitted(
                    term=context.term,
                    session=session,
                    epoch=number,
                    manifest=record.manifest,
                    ended_through=state.ended_through,
                    kept=context.ledger.savepoints.epochs(),
                    horizon=state.horizon if state.collects else None,
                ),
            )
            return
        if number > state.epoch:
            self._refuse_report(session, number, "there is no such epoch")
            return
        why = record.abort if record is not None else None
        reason = f"{why.phase}: {why.cause}" if why is not None else "it ended long ago"
        if is_report:
            self._refuse_report(session, number, f"epoch {number} was aborted: {reason}")
        context.send(
            session,
            AbortEpoch(
                term=context.term,
                session=session,
                epoch=number,
                reason=sentence(reason),
                ended_through=state.ended_through,
            ),
        )

    def _send_sealed(self, session: int, number: int) -> None:
        self._context.send(session, EpochSealed(term=self._context.term, session=session, epoch=number))

    def _refuse_report(self, session: int, number: int, reason: str) -> None:
        self._context.send(
            session,
            ReportRefused(term=self._context.term, session=session, epoch=number, reason=sentence(reason)),
        )

    # --- helpers ------------------------------------------------------------------------------------------------------

    def stuck(self) -> bool:
        """Whether the store holds up an open epoch."""
        return any(notes.last_error for notes in self.notes.values())

    def next_instant(self) -> Iterator[Instant]:
        """Yield the instants at which this component needs a timer."""
        for notes in self.notes.values():
            yield notes.deadline
            if not notes.seal_announced and (due := notes.reports.due_at) is not None:
                yield due
            if notes.retry_at is not None:
                yield notes.retry_at

    def _heard_at(self, session: int) -> Instant | None:
        lease = self._context.leases.lease(session)
        return lease.heard_at if lease is not None else None

    def _participant(self, session: int) -> str:
        lease = self._context.leases.lease(session)
        return lease.participant if lease is not None else ""
