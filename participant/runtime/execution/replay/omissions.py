"""Under ``strict``, fails a turn that would continue without a side effect of an earlier run.

A new side effect may be the omitted one in another form, and a commit would forget it. Where an operator can settle the
omitted step, the turn is parked instead (`participant.agents.steps.table`). An agent call has no entry to settle.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.effects.entries import plain_name
from protocol import checks
from protocol.calls import CALL, CallNote, decode_note
from protocol.epochs.journal import OUTPUT, SEND

if TYPE_CHECKING:
    from participant.agents.replay.history import RecordedRequest
    from participant.runtime.execution.replay.cancellation import RunCancelling
    from participant.runtime.execution.replay.history_store import HistoryStore
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.state import RunState
    from participant.runtime.execution.replay.unreached import UnreachedSteps

CALL_OMITTED: Final = "This code does not reach that call"
"""``cleancut check`` recognizes the error by these words, since it gets only the text of a failure."""


class Omissions:
    """The checks of one run."""

    def __init__(
        self,
        state: RunState,
        records: RunRecords,
        store: HistoryStore,
        unreached: UnreachedSteps,
        cancelling: RunCancelling,
    ) -> None:
        self._state = state
        self._records = records
        self._store = store
        self._unreached = unreached
        self._cancelling = cancelling
        self._context = state.context

    def fail_if_branch_changed(self) -> None:
        """Before the commit of an automatic retry, fail the turn if it would forget a finished side effect."""
        context = self._context
        records = self._records
        if not self._is_automatic_retry() or self._store.load() is None:
            return
        for record in records.matcher.unmatched_steps(self._unreached.is_on_other_branch):
            if records.is_current(record.traits) and record.position not in records.earlier.failed:
                context.fail_turn(self._other_branch(f"done step {record.position[1]}"))
                return
        if (request := self._omitted_request(of_other_code=False)) is not None:
            context.fail_turn(self._other_branch(_called(request)))

    def unreached_after_edit(self) -> str:
        """Describe a side effect of other code that this run has not reached, or return "".

        No new message or output may leave while there is one, because its receiver may do the same thing.
        """
        records = self._records
        if not (records.exist and checks.OMITTED_EFFECT in self._context.enabled_checks):
            return ""
        if self._context.is_conversation or self._cancelling.event is not None:
            return ""
        for record in self._unreached.steps():
            follows_error = records.follows_unseen_error(record.traits)
            if not (records.is_current(record.traits) or follows_error or record.position in records.earlier.failed):
                return f"step {plain_name(record.position[1])}"
        request = self._omitted_request()
        if request is not None and request.code_version != records.code_version:
            return f"call of {request.target} with {request.name}"
        return ""

    async def require_earlier_calls(self, operation: Operation | None, wanted: str) -> None:
        """Before the new side effect `wanted`, wait until the turn has reached the agent calls of its earlier runs.

        Raises:
            StrictError: It does not reach one of them.
        """
        if self._omitted_request() is None:
            return
        await self._state.stall(operation, lambda: self._omitted_request() is None)
        self._state.cancel_if_over()
        request = self._omitted_request()
        if request is None:
            return
        if request.code_version == self._records.code_version:
            raise self._context.fail_turn(self._other_branch(_called(request)))
        raise self._context.fail_turn(
            checks.OMITTED_EFFECT.describe(
                f"agent {self._context.self_id}: other code has {_called(request)} in this turn. {CALL_OMITTED}, "
                f"and wants {wanted}, which may repeat it. Put the edit under ctx.patched, or deploy the other code "
                "again. Then retry the message"
            )
        )

    def _is_automatic_retry(self) -> bool:
        """An operator's retry accepts another branch. A turn that must succeed never gets one."""
        return self._context.attempt > 1 and not self._context.host.must_succeed

    def _omitted_request(self, *, of_other_code: bool = True) -> RecordedRequest | None:
        """Find an agent call that may have had an effect, and that this run has omitted without a cause."""
        records = self._records
        if self._cancelling.is_requested:
            return None
        journal = records.journal
        for request_id, request in records.unreached_requests():
            if request.name in records.called_anew or records.follows_unseen_error(request):
                continue
            if request.name.startswith((f"{SEND} ", f"{OUTPUT} ")):
                continue  # an edit may remove a workflow's message
            # A rollback removes the entry, but not what the other agent's steps have done.
            entry = journal.get((CALL, request.name, 0, request_id))
            if request.code_version == records.code_version:
                is_expected = entry is not None and self._is_automatic_retry()
            else:
                is_expected = of_other_code
            if is_expected and (entry is None or _may_have_effect(decode_note(entry.result))):
                return request
        return None

    def _other_branch(self, effect: str) -> str:
        return checks.OMITTED_EFFECT.describe(
            f"agent {self._context.self_id}: a failed attempt has {effect}, and this attempt has taken another "
            "branch. Make the decision in a step, so that it is recorded. To accept the new branch, retry the "
            "message"
        )


def _may_have_effect(note: CallNote) -> bool:
    if note.answer is None:
        return not note.read
    return bool(note.answer.value) and not (note.read or note.answer.read)


def _called(request: RecordedRequest) -> str:
    return f"called {request.target} with {request.name}"
