"""Has participants write their state again: all of it in a *full* epoch, or what a damaged store has lost.

A full epoch refers to no older object (`participant.snapshots.full`).

* A participant may cut at a peer's marker, before `StartEpoch` arrives. So the leader first announces the epoch's
  number, and starts it when all members have confirmed. No other epoch starts meanwhile.
* It overlaps with no other epoch, since that one would bring the old objects back.
* The policy's ``full_every`` counts from the last full epoch that has committed. After a failed one, ordinary epochs
  continue until the next attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.leader.ages import epoch_started
from coordinator.ledger.records import FULL_PREFIX
from protocol.control.alerts import FULL_EPOCH_OVERDUE, Alert
from protocol.control.messages import CheckObjects, FullPrepared, PrepareFull
from protocol.ids import Instant

if TYPE_CHECKING:
    from coordinator.leader.context import LeaderContext

SCHEDULED: Final = f"{FULL_PREFIX}scheduled"
RETRY_NS: Final = 600 * 10**9
"""The longest pause after a scheduled full epoch has failed. Each attempt may upload all state."""


class Rewrites:
    """The full epochs and damage reports of one leader."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._announced: dict[int, int] = {}
        """Session -> the full epoch that it was told of on its current connection."""
        self._confirmed: dict[int, int] = {}
        self._attempt = 0
        """The newest full epoch that this leader has tried to start."""
        self._ended_at: Instant | None = None
        self._failure = ""
        """Why that epoch was aborted."""
        self._newest_damaged = 0
        self._unreported: dict[int, tuple[str, ...]] = {}
        """Session -> damaged packs that it has yet to be told of."""

    def begin(self) -> None:
        """Reset for a new term."""
        self._announced.clear()
        self._confirmed.clear()
        self._unreported.clear()
        self._attempt = 0
        self._failure = ""

    def catch_up(self, session: int) -> None:
        """A session has registered, and may have missed messages."""
        self._announced.pop(session, None)
        self._report_damage(session)

    # --- full epochs --------------------------------------------------------------------------------------------------

    def prepare(self) -> tuple[str, str]:
        """Announce that the next epoch is full. Return the code and message of what it waits for, or empty strings."""
        context = self._context
        if open_epochs := context.ledger.epochs.open():
            return "epoch-open", f"epoch {open_epochs[0].epoch} is open"
        epoch = context.ledger.state.epoch + 1
        members = context.ledger.state.topology.members
        unconfirmed = [member for member in members if self._confirmed.get(member.session) != epoch]
        for member in unconfirmed:
            if self._announced.get(member.session) != epoch:
                self._announced[member.session] = epoch
                context.send(member.session, PrepareFull(term=context.term, session=member.session, epoch=epoch))
        if unconfirmed:
            return "not-ready", f"{unconfirmed[0].id} has not confirmed the full epoch"
        self._announced.clear()
        self._confirmed.clear()
        self._attempt = epoch
        self._ended_at = None
        return "", ""

    def confirmed(self, message: FullPrepared) -> None:
        """A member knows that this epoch is full."""
        self._confirmed[message.session] = message.epoch

    def reconcile(self, now: Instant) -> None:
        """Note when and how the last attempt has ended."""
        if not self._attempt or self._ended_at is not None or self._context.proposals.busy("start"):
            return
        record = self._context.ledger.epochs.get(self._attempt)
        if record is None or not record.full:
            self._attempt = 0  # the ledger has refused to start it
        elif not record.open:
            self._ended_at = now
            self._failure = f"epoch {record.epoch} was aborted: {record.abort.cause}" if record.abort else ""

    def due_at(self, now: Instant) -> Instant | None:
        """When the policy wants the next full epoch; None: never."""
        every = self._context.ledger.policy.full_every_ns
        if not every:
            return None
        age = self._age(now)
        due = now if age is None else now - age + every
        if self._attempt:
            # This counts from its end, so that a slow or failing full epoch leaves time for ordinary ones.
            due = max(due, (self._ended_at or now) + min(every // 2, RETRY_NS))
        return Instant(due)

    def alerts(self) -> list[Alert]:
        """Return an alert if the policy asks for full epochs, and they cannot be taken."""
        if not self._context.ledger.policy.full_every_ns or not self._failure:
            return []
        return [Alert(kind=FULL_EPOCH_OVERDUE, detail=self._failure)]

    def _age(self, now: Instant) -> int | None:
        """Return the time since the last full epoch started, or None if that is not known."""
        state = self._context.ledger.state
        newest = state.epochs.get(state.epoch)
        since_newest = self._context.ages.of(epoch_started(state.epoch), now)
        if not state.last_full_at or newest is None or since_newest is None:
            return None
        # A wall clock that was set back must not postpone the next one.
        return abs(newest.started_at - state.last_full_at) + since_newest

    # --- damage -------------------------------------------------------------------------------------------------------

    def damage_found(self, packs: tuple[str, ...]) -> list[str]:
        """Have all participants check their objects, and return their ids."""
        leases = list(self._context.leases.all())
        self._unreported = {lease.session: packs for lease in leases}
        for lease in leases:
            self._report_damage(lease.session)
        return [lease.participant for lease in leases]

    def collector_failed(self, damaged: tuple[int, ...]) -> None:
        """Report damaged epochs that the collector has found, once each."""
        if max(damaged, default=0) > self._newest_damaged:
            self._newest_damaged = max(damaged)
            self.damage_found(())

    def _report_damage(self, session: int) -> None:
        lease = self._context.leases.lease(session)
        if lease is None or lease.connection is None:
            return
        packs = self._unreported.pop(session, None)
        if packs is not None:
            self._context.send(session, CheckObjects(term=self._context.term, session=session, packs=packs))
