"""Gives a call to another agent its request id: that of its record, if an earlier run has made it, or a new one.

The other agent's steps derive their ids from the request's. So a changed call must not simply get a new id, which
would make it a second payment.

Rules:
    * A call takes an equal record, or the next one if that is similar (`participant.agents.steps.identity`).
    * In a workflow, a call that a deploy has edited takes its record
      (`participant.legacy.edits.edited_calls`).
    * Otherwise, a call of the handler itself has diverged from the handler's next record.
    * Tasks make their calls in any order. So a call waits until the others have had their chance. It has diverged if
      a record of a call to the same agent is still left.
    * A call that was given up before it was sent has no record, and must not take that of its fallback. The next record
      names it. In a replay it waits until that record is reached, so what has ended it comes first.
    * A rollback erases these records, together with the other agent's turn. The replay history still has the request's
      id. A changed call is sent under that id, and the other agent's steps then compare themselves with their records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.calls.journal import Request, RequestIds
from participant.agents.replay.history import RecordedRequest
from participant.agents.steps.identify import YEAR, identify_arguments
from participant.agents.steps.identity import Fingerprint, Identity, Match, compare, decode_identity, encode_identity
from participant.agents.steps.rules import REFUSE
from participant.agents.steps.verdicts import Evidence, Verdict, is_edit
from participant.effects.entries import intent_digest
from participant.legacy.edits.edited_calls import CallEdits
from participant.runtime.execution.replay.call_matching import report_edit
from participant.runtime.execution.replay.identities import TurnSurroundings, in_workflow
from protocol import checks
from protocol.calls import CALL
from protocol.errors import LocalProtocolError, changed_call

if TYPE_CHECKING:
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun


class OutgoingCall:
    """One call of one run. `placed`: the handler itself makes it, and not one of its tasks."""

    def __init__(
        self, run: HandlerRun, ids: RequestIds, target: str, message: object, lane: str, diverged: str, *, placed: bool
    ) -> None:
        host = run.context.host
        self._run = run
        self._ids = ids
        self._diverged = diverged
        self.lane = lane
        self.placed = placed
        self.message_type = type(message)
        name, self.version, self.body = host.registry.encode(message, host.id)
        canonical = host.registry.known_encodings(name, self.version, self.body)[0]
        self.request = Request(target, name, intent_digest(canonical))
        variables = None
        if YEAR.search(self.body):
            variables = identify_arguments(message, self.body, TurnSurroundings(run.context))[0].variables
        self.identity = Identity(Fingerprint((self.request.intent, intent_digest(self.body)), variables))
        self.is_repeated = False
        """See `participant.runtime.execution.sagas.repeated_calls`."""
        self.ends_with_wait = False
        """See `CallNote.ends_with_wait`."""
        if run.records.top.is_workflow:
            versioned = replace(self.identity, situation=b"%d" % run.records.code_version)
            self.identity = in_workflow(run.context, run.records, versioned)
        self.is_sent = False
        """Whether the journal has its entry."""
        self.was_left_unsent = False
        """Whether an earlier run has gone on to later calls without sending it."""
        self._assigned_id = b""

    def has_record(self) -> bool:
        """Whether an earlier run of this turn has made this call."""
        if self._ids.find_same(self.request, self.identity, self.lane, placed=self.placed) is not None:
            return True
        return any(map(self._is_same, self._rolled_back().values()))

    def assign_id(self) -> bytes:
        """Return the id of its record, or a new id that `confirm_id` may replace.

        Raises:
            LocalProtocolError: It has diverged.
        """
        ids = self._ids
        if ids.left_unsent and (unsent := ids.find_unsent(self.request, placed=self.placed)) is not None:
            self.was_left_unsent = True
            self._assigned_id = unsent
            return unsent
        request_id = (
            ids.find_same(self.request, self.identity, self.lane, placed=self.placed) if ids.unclaimed else None
        )
        if request_id is None and ids.unclaimed and self.placed and self._diverged != "anew":
            request_id = ids.find_by_position(self.request.name)
            if request_id is not None and self._diverged == "refuse" and not self._is_edit_of(request_id):
                raise self._divergence(request_id)
        if request_id is not None:
            return self._claim(request_id)
        self._assigned_id = ids.new(self.request, placed=self.placed)
        return self._assigned_id

    def note_sent(self) -> tuple[bytes, ...]:
        """Return `CallNote.unsent_before` for its first entry."""
        return self._ids.note_sent(self._assigned_id)

    async def confirm_id(self, operation: Operation, request_id: bytes) -> bytes:
        """Return the id under which a call with side effects continues, if `assign_id` has found no record.

        Raises:
            LocalProtocolError: It has diverged.
        """
        run = self._run
        is_superseded = self.was_left_unsent and run.records.error_of(operation) is None
        if is_superseded and (later := self._ids.left_unsent[request_id]) in self._ids.unclaimed:
            await run.stall(operation, lambda: later not in self._ids.unclaimed)
            run.cancel_if_over()
        if self._diverged == "anew":
            run.records.called_anew |= {self.request.name}
            return request_id
        if run.context.cancelled or (request_id in run.history.requests and not is_superseded):
            return request_id
        if self._replaced() is not None:
            await run.stall(operation, lambda: self._replaced() is None)
            run.cancel_if_over()
        replaced = self._replaced()
        if replaced is None:
            self._refuse_if_record_is_taken()
            return request_id
        if replaced in self._ids.unclaimed:
            is_accepted = self._diverged != "refuse" or self._ids.is_same(replaced, self.request, self.identity)
            if not is_accepted and not self._is_edit_of(replaced):
                raise self._divergence(replaced)
            self._claim(replaced)
            self._ids.give_back(request_id)
        self._ids.used.add(replaced)
        run.records.waits_reached.add((CALL, "", 0, replaced))
        return replaced

    def is_new(self, request_id: bytes) -> bool:
        """Whether no earlier run has made this call. After a rollback, it may have the id of a different one."""
        if self.is_sent:
            return False
        record = self._run.history.requests.get(request_id)
        if record is None:
            return True
        if self._diverged != "refuse" or self._is_same(record):
            return False
        # A workflow's edited call is sent again under its old id, so the other agent compares its own steps.
        records = self._run.records
        evidence = Evidence(
            is_declared=self._diverged is not REFUSE,
            follows_deploy=record.code_version != records.code_version,
            is_finished=True,
            is_between_same_waits=records.is_between_same_waits(
                (CALL, "", 0, request_id), decode_identity(record.identity), self.identity
            ),
        )
        return record.target != self.request.target or not (records.tolerates_edits and is_edit(evidence))

    def record(self, request_id: bytes, action_arguments: bytes) -> None:
        """Add the request to the replay history, before that is persisted and the request is sent."""
        run = self._run
        history = run.history
        records = run.records
        if request_id in history.requests:
            return
        target, name, _ = self.request
        identity = encode_identity(self.identity)
        history.requests[request_id] = RecordedRequest(
            target,
            name,
            identity,
            self.lane,
            records.code_version,
            records.history_digest,
            records.input_digest,
            errors_seen=run.errors_seen,
            timeouts=run.sequencer.timeouts_around(self.lane) if run.sequencer.timers else (),
            action_arguments=action_arguments,
        )
        history.due = True

    def _is_edit_of(self, request_id: bytes) -> bool:
        """Whether a deploy has only edited a workflow's recorded call."""
        records = self._run.records
        if self.identity.place is None or self._run.sequencer.history is None or not records.tolerates_edits:
            return False
        record = records.history.requests.get(request_id)
        if record is not None:
            follows_deploy = record.code_version != records.code_version
        else:  # a read-only call has only its journal entry
            recorded = decode_identity(self._ids.identities[request_id])
            follows_deploy = recorded is not None and recorded.situation != self.identity.situation
        edits = records.call_edits = records.call_edits or CallEdits(self._ids, records.is_between_same_waits)
        is_declared = self._diverged is not REFUSE
        verdict = edits.examine(
            self.request, self.identity, request_id, is_declared=is_declared, follows_deploy=follows_deploy
        )
        if verdict is Verdict.EDITED:
            report_edit(self._run.context, f"ctx.call({self.request.name})")
        return verdict is Verdict.EDITED

    def _refuse_if_record_is_taken(self) -> None:
        """Raise if an edited call has taken a record that may be this new call's."""
        edits = self._run.records.call_edits
        if edits is not None and edits.examine(self.request, self.identity, None) is Verdict.CONTESTED:
            # The handler holds a wrong reply, so it must not continue even if it catches the error.
            error = self._run.calls.broken = LocalProtocolError(
                f"agent {self._run.context.self_id}: the call of {self.request.target} has diverged: an earlier "
                f"attempt sent this {self.request.name}, and a call that a deploy has added or moved may have taken "
                "its reply. Put the edit under ctx.patched"
            )
            raise changed_call(error)

    def _claim(self, request_id: bytes) -> bytes:
        del self._ids.unclaimed[request_id]
        self.is_sent = True
        return request_id

    def _replaced(self) -> bytes | None:
        """The id of an earlier call that this one may be a changed version of."""
        in_journal = self._ids.find_replaced(self.request, self.lane)
        if in_journal is not None:
            return in_journal
        # After a rollback, unchanged code rightly makes other calls only if it has another state or other replies.
        version = self._run.records.code_version
        ranked = [
            (not self._is_same(record), record.lane != self.lane, index, request_id)
            for index, (request_id, record) in enumerate(self._rolled_back().items())
            if record.code_version != version or self._run.records.has_same_input(record) or self._is_same(record)
        ]
        return min(ranked)[-1] if ranked else None

    def _rolled_back(self) -> dict[bytes, RecordedRequest]:
        """The calls of this name to this agent that only the replay history has, and this run has not made."""
        records = self._run.records
        return {
            request_id: record
            for request_id, record in records.requests.get((self.request.name, self.request.target), {}).items()
            if request_id not in self._ids.used and (CALL, "", 0, request_id) not in records.waits_reached
        }

    def _is_same(self, record: RecordedRequest) -> bool:
        recorded = decode_identity(record.identity)
        return recorded is not None and compare(recorded, self.identity) is not Match.DIFFERENT

    def _divergence(self, request_id: bytes) -> LocalProtocolError:
        now = self.request
        before = self._ids.unclaimed[request_id]
        is_redirected = now.target != before.target
        earlier = f"{now.name} to {before.target}" if is_redirected else f"another {now.name}"
        mistake = (
            f"agent {self._run.context.self_id}: the call of {now.target} has diverged: an earlier attempt sent "
            f"{earlier} at this position. Put an edit under ctx.patched. Compute varying values in a step, or pass "
            'diverged="replay" to use the earlier reply, or diverged="anew" to call again'
        )
        return changed_call(LocalProtocolError(checks.REDIRECTED_CALL.describe(mistake) if is_redirected else mistake))
