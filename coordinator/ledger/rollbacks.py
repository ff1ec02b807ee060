"""Rollbacks in the ledger: each begins an incarnation, from an epoch or from the start.

A rollback goes ``fencing → restoring → done``, or ends as ``failed`` (a participant cannot restore its snapshot) or
``superseded`` (the next rollback started). Rules:

* Incarnations only grow, and epoch numbers are never reused (invariant I10). A rollback aborts started epochs and
  waits for sealed ones, so outputs that were released for a committed epoch are never rolled back.
* Its members are the sessions that are live when it starts, each with the agents that it hosts then (R1).
* `Restore` is sent only once every store and sink has fenced off older incarnations (R2, I23). Agents run only once
  all members have restored (I28). The record tracks the progress, so a new leader can continue.
* If a member is lost before it has restored, the rollback cannot complete. Its record is unchanged until the next one
  starts.
* A deferred rollback has no members and starts as ``superseded``. The leader runs the real one when it can.

R1 to R5 are rules that the model `tests/model/cut.pml` checks exhaustively, in its processes C and P.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from coordinator.ledger.lineage import freed_names
from coordinator.ledger.records import (
    DONE,
    FAILED,
    FENCING,
    RESTORING,
    SEALED,
    SUPERSEDED,
    RestoreRecord,
    RollbackRecord,
)
from coordinator.ledger.results import Result, no, yes
from coordinator.ledger.shards import reassign
from protocol.limits import LEFT_OUT_KEPT_MAX, ROLLBACKS_REMEMBERED_MAX
from protocol.restore.ancestry import LeftOut
from protocol.restore.former_hosts import follow_renames, record_stays

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from coordinator.ledger.commands import (
        FenceCommand,
        RestoredCommand,
        RestoredNote,
        RollbackCommand,
        RollbackFailedCommand,
    )
    from coordinator.ledger.epochs import Epochs
    from coordinator.ledger.handovers import Handovers
    from coordinator.ledger.lineage import Lineage
    from coordinator.ledger.participants import Participants
    from coordinator.ledger.records import EpochRecord, LedgerState
    from protocol.members import Member

_SENTENCE_CHARS_MAX = 400


class Rollbacks:
    """The running rollback and earlier ones."""

    def __init__(
        self, state: LedgerState, participants: Participants, epochs: Epochs, lineage: Lineage, handovers: Handovers
    ) -> None:
        self._handovers = handovers
        self._state = state
        self._participants = participants
        self._epochs = epochs
        self._lineage = lineage

    def in_a_row(self, at: int) -> int:
        """Count the automatic rollbacks in the policy's window around `at`."""
        return len(self.series(at))

    def series(self, at: int) -> list[RollbackRecord]:
        """Automatic rollbacks in the policy's window around this time of an entry, ns; oldest first."""
        window = self._state.policy_in_force.rollback_window_ns
        records = sorted(self._state.rollbacks.items())
        return [record for _, record in records if record.automatic and abs(at - record.started_at) <= window]

    # --- the beginning ------------------------------------------------------------------------------------------------

    def begin(self, command: RollbackCommand) -> Result:
        """Begin the next incarnation."""
        state = self._state
        base = state.epochs.get(command.epoch)
        refusal = self._refusal(command, base)
        if refusal is not None:
            return refusal
        limit = state.policy_in_force.max_rollbacks
        if command.automatic and limit and self.in_a_row(command.at) >= limit:
            seconds = state.policy_in_force.rollback_window_ns / 1e9
            text = f"{limit} rollbacks within {seconds:g} s did not help; the next was for: {command.cause}"
            state.stopped = text[:_SENTENCE_CHARS_MAX]
            state.stopped_at = command.at
            return yes(outcome="stopped", sentence=state.stopped)

        if (left_out := self._left_out_after(command)) is None:
            why = f"restores have left out {LEFT_OUT_KEPT_MAX} tokens, and no more can be remembered"
            return no("left-out-full", f"{why} while epochs from before those restores are kept")
        state.left_out = left_out
        ran = state.incarnation_begun
        previous = state.rollback
        if previous is not None:
            previous.members = {}
            if previous.running:
                previous.state = SUPERSEDED
                previous.ended_at = command.at
        aborted = self._epochs.abort_for_rollback(command.cause, command.at)
        hosts = _hosts_in(state.topology.members)
        members = self._defer(command) if command.deferred else self._place(command)
        if ran:
            placed = hosts if command.deferred else _hosts_in(members)
            record_stays(state.stays, hosts, placed, command.renames, state.incarnation)
        ended = state.incarnation
        state.incarnation = command.incarnation
        state.leap = None
        state.base = command.epoch
        if not command.automatic:
            state.stopped = ""
        if command.deferred:
            initial_state = SUPERSEDED
        elif command.fences:
            initial_state = FENCING
        else:
            initial_state = RESTORING
        state.rollbacks[state.incarnation] = RollbackRecord(
            incarnation=state.incarnation,
            epoch=command.epoch,
            manifest="" if base is None else base.manifest,
            cause=command.cause,
            automatic=command.automatic,
            in_place_of=command.in_place_of,
            state=initial_state,
            terms=(command.term,),
            topology=state.topology.version,
            fences=dict.fromkeys(sorted(command.fences), False),
            members={member.id: RestoreRecord(session=member.session) for member in members},
            members_count=len(members),
            elapsed_ns=0 if base is None else max(0, command.at - base.started_at),
            renames=command.renames,
            dropped=command.dropped,
            waited_ns=command.waited_ns,
            started_at=command.at,
        )
        if not command.deferred:
            follow_renames(state.stays, hosts, _hosts_in(members), self._lineage.renamed_since(ended, hosts), ended)
        for incarnation in sorted(state.rollbacks)[: max(0, len(state.rollbacks) - ROLLBACKS_REMEMBERED_MAX)]:
            del state.rollbacks[incarnation]
        return yes(
            outcome="begun",
            incarnation=state.incarnation,
            epoch=command.epoch,
            members=len(members),
            aborted=aborted,
        )

    def _place(self, command: RollbackCommand) -> Sequence[Member]:
        self._participants.adoptions.apply(command.renames)
        self._handovers.roll_back(command)
        reassign(self._state, even=bool(command.even))
        self._reseed_freed_names(command)
        self._reseed_ended_agents(command.epoch)
        return self._participants.all_become_members()

    def _defer(self, command: RollbackCommand) -> Sequence[Member]:
        state = self._state
        surviving = self._handovers.surviving(command.epoch)
        # Filter now: once the epoch is on the lineage, nothing shows that it lacks these suspended agents.
        state.suspended = tuple(part for part in state.suspended if part.epoch > command.epoch or part in surviving)
        for record in state.participants.values():
            record.damaged = True  # its turn log continues an incarnation that is over
        return ()

    def _left_out_after(self, command: RollbackCommand) -> tuple[LeftOut, ...] | None:
        """Return the inputs to skip from this rollback on, or None if they exceed the limit.

        Entries that precede all retained epochs are dropped first.
        """
        state = self._state
        if command.leave_out is msgspec.UNSET:
            return state.left_out
        rules = (*state.left_out, LeftOut(command.incarnation, command.epoch, command.leave_out, command.through or ()))
        oldest = min((record.incarnation for record in state.epochs.values() if record.kept), default=0)
        while sum(len(rule.named) or 1 for rule in rules) > LEFT_OUT_KEPT_MAX:
            if rules[0].incarnation > oldest:
                return None
            rules = rules[1:]
        return rules

    def _refusal(self, command: RollbackCommand, base: EpochRecord | None) -> Result | None:
        """Why this rollback does not begin; `base` is the record of the epoch that it goes to."""
        state = self._state
        if command.incarnation != state.next_incarnation:
            return no("incarnation-changed", f"the cluster is in incarnation {state.incarnation}")
        if command.membership != state.membership:
            return no("membership-changed", "membership or agent placement has changed in the meantime")
        sealed = next((record.epoch for record in self._epochs.open() if record.state == SEALED), None)
        if sealed is not None:
            return no("sealed-open", f"epoch {sealed} is sealed: its commit comes first", epoch=sealed)
        newest = self._lineage.recovery_epoch
        if command.newest is not None and command.newest != newest:
            return no("epoch-committed", f"epoch {newest} has been committed since: it would be given up")
        if command.epoch and (base is None or not base.kept):
            return no("not-committed", f"epoch {command.epoch} is {'not known' if base is None else base.fate}")
        if not (self._participants.live_count or command.deferred):
            return no("no-members", "there is no live participant to restore")
        return None

    def _reseed_freed_names(self, command: RollbackCommand) -> None:
        """Assign new id seeds (`Member.fresh`) to the agent names that this rollback drops or replaces.

        If such a name is reused, its first messages need new ids, because other agents have seen the old ones. A name
        that an earlier rollback since the epoch already freed keeps its seed: work under that name is undone, and is
        redone by the same agent.
        """
        since = self._lineage.rollbacks_since(command.epoch)
        freed = freed_names(command).difference(*map(freed_names, since))
        if not freed:
            return
        for participant in self._participants.all():
            # If two agents swapped names, the host of one may create the other, which the epoch does not contain.
            agents = freed.intersection((*participant.declared, *participant.adopted))
            if agents:
                participant.set_id_seed(agents, self._new_number())

    def _reseed_ended_agents(self, epoch: int) -> None:
        """Assign new id seeds to adopted agents that ended with their host's shutdown, unless that is being undone.

        Also mark the participants whose final epoch is undone (`ParticipantRecord.log_waits`).
        """
        for participant in self._participants.all():
            if participant.ended is not None and participant.ended < epoch:
                participant.begin_as_new(self._new_number())
            participant.ended = None
            if participant.last_epoch > epoch:
                participant.last_epoch = 0

    def _new_number(self) -> int:
        self._state.session += 1  # a number that no session has
        return self._state.session

    # --- progress -----------------------------------------------------------------------------------------------------

    def fence(self, command: FenceCommand) -> Result:
        """A store or sink has acknowledged the incarnation."""
        record = self._state.rollback
        if record is None or record.incarnation != command.incarnation:
            return self._other_incarnation()
        if command.fence not in record.fences:
            return no("unknown", f"incarnation {record.incarnation} has no fence {command.fence}")
        record.fences[command.fence] = True
        if record.state == FENCING and all(record.fences.values()):
            record.state = RESTORING
            record.fenced_ns = command.took_ns
        return yes(state=record.state)

    def restored(self, command: RestoredCommand) -> Result:
        """Participants have restored their parts of the epoch. The last one ends the rollback."""
        record = self._state.rollback
        if record is None or record.incarnation != command.incarnation:
            return self._other_incarnation()
        outcomes = [_restored_one(record, note) for note in command.restored]
        _end_if_restored(record, command.at, command.took_ns)
        return yes(outcomes=outcomes, state=record.state)

    def continue_without(self, participant: str, at: int) -> bool:
        """Remove a member without agents from the running rollback. Return False if it is the only member."""
        record = self._state.rollback
        if record is None or not record.running or participant not in record.members:
            return True
        if record.members_count == 1:
            return False
        record.restored_count -= record.members.pop(participant).restored
        record.members_count -= 1
        _end_if_restored(record, at, 0)
        return True

    def failed(self, command: RollbackFailedCommand) -> Result:
        """A participant cannot restore its part of the epoch."""
        record = self._state.rollback
        if record is None or record.incarnation != command.incarnation:
            return self._other_incarnation()
        member = record.members.get(command.participant)
        if member is None or member.session != command.session:
            return no("foreign", f"session {command.session} is not a member of incarnation {record.incarnation}")
        if not record.running:
            return no("ended", f"the rollback to incarnation {record.incarnation} is {record.state}")
        record.state = FAILED
        record.ended_at = command.at
        record.participant = command.participant
        record.session = command.session
        record.why = command.why
        record.failure = command.cause
        record.damage = command.damage or None
        if command.why == "unfit":
            text = f"{command.participant} cannot take its part of epoch {record.epoch}: {command.cause}"
            self._state.stopped = text[:_SENTENCE_CHARS_MAX]
            self._state.stopped_at = command.at
        return yes(state=record.state)

    def _other_incarnation(self) -> Result:
        return no("incarnation-changed", f"the cluster is in incarnation {self._state.incarnation}")

    def session_began(self, participant: str) -> None:
        """Try again if this participant's last process could not restore its part: the new one may have other code."""
        record = self._state.rollback
        if (
            record is not None
            and record.state == FAILED
            and record.why == "unfit"
            and record.participant == participant
        ):
            self._state.stopped = ""


def _end_if_restored(record: RollbackRecord, at: int, took_ns: int) -> None:
    if record.state == RESTORING and record.restored_count == record.members_count:
        record.state = DONE
        record.ended_at = at
        record.took_ns = took_ns or max(0, at - record.started_at)


def _restored_one(record: RollbackRecord, note: RestoredNote) -> str:
    member = record.members.get(note.participant)
    if member is None or member.session != note.session or not note.state:
        return "foreign"
    if member.restored:
        return "duplicate"
    if record.state != RESTORING:
        return "late"
    member.state = note.state
    member.took_ns = note.took_ns
    record.restored_count += 1
    return "accepted"


def _hosts_in(members: Iterable[Member]) -> dict[str, str]:
    return {agent: member.id for member in members for agent in member.agents}
