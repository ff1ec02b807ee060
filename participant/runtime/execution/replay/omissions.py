"""Under ``strict``, fails a turn that would continue without a side effect of an earlier run.

A new side effect may be the omitted one in another form, and a commit would forget it. Where an operator can settle the
omitted step, the turn is parked instead (`participant.agents.steps.table`). An agent call has no entry to settle.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.effects.entries import plain_name
from protocol.calls import CALL, CallNote, decode_note
from protocol.epochs.journal import OUTPUT, SEND

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.replay.history import RecordedRequest
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun

CALL_OMITTED: Final = "This code does not reach that call"
"""``cleancut check`` recognizes the error by these words, since it gets only the text of a failure."""


def fail_if_branch_changed(run: HandlerRun) -> None:
    """Before the commit of an automatic retry, fail the turn if it would forget a finished side effect."""
    context = run.context
    records = run.records
    if not _is_automatic_retry(run) or run.store.load() is None:
        return
    for record in records.matcher.unmatched_steps(run.matching.is_on_other_branch):
        if records.is_current(record.traits) and record.position not in records.earlier.failed:
            context.fail_turn(_other_branch(run, f"done step {record.position[1]}"))
            return
    if (request := _omitted_request(run, of_other_code=False)) is not None:
        context.fail_turn(_other_branch(run, _called(request)))


def unreached_after_edit(run: HandlerRun) -> str:
    """Describe a side effect of other code that this run has not reached, or return "".

    No new message or output may leave while there is one, because its receiver may do the same thing.
    """
    records = run.records
    if not (records.exist and run.context.strict) or run.context.is_conversation or run.cancelling.event is not None:
        return ""
    for record in run.matching.unmatched_steps():
        follows_error = record.traits.errors_seen > run.errors_seen
        if not (records.is_current(record.traits) or follows_error or record.position in records.earlier.failed):
            return f"step {plain_name(record.position[1])}"
    request = _omitted_request(run)
    if request is not None and request.code_version != records.code_version:
        return f"call of {request.target} with {request.name}"
    return ""


def runs_at_risk(run: HandlerRun) -> Iterator[HandlerRun]:
    """Yield the runs whose records a new side effect of `run` may repeat.

    An added idempotent step may overtake records, but an edit can wrap an old payment in such a step.
    """
    yield run
    while (step := run.step) is not None and step.harmless and not step.repeatable:
        run = run.outer
        if step.position in run.records.earlier.ranks:
            return
        yield run


async def require_earlier_calls(run: HandlerRun, operation: Operation | None, wanted: str) -> None:
    """Before the new side effect `wanted`, wait until the turn has reached the agent calls of its earlier runs.

    Raises:
        StrictError: It does not reach one of them.
    """
    if _omitted_request(run) is None:
        return
    await run.executor.stall(operation, lambda: _omitted_request(run) is None)
    run.cancel_if_over()
    request = _omitted_request(run)
    if request is None:
        return
    if request.code_version == run.records.code_version:
        raise run.context.fail_turn(_other_branch(run, _called(request)))
    raise run.context.fail_turn(
        f"agent {run.context.self_id}: other code has {_called(request)} in this turn. {CALL_OMITTED}, and wants "
        f"{wanted}, which may repeat it. Put the edit under ctx.patched, or deploy the other code again. Then retry "
        "the message"
    )


def _is_automatic_retry(run: HandlerRun) -> bool:
    """An operator's retry accepts another branch. A turn that must succeed never gets one."""
    return run.context.attempt > 1 and not run.context.host.must_succeed


def _omitted_request(run: HandlerRun, *, of_other_code: bool = True) -> RecordedRequest | None:
    """Find an agent call that may have had an effect, and that this run has omitted without a cause."""
    records = run.records
    if run.top.cancelling.event is not None:
        return None
    journal = run.context.host.journals.get(run.context.turn_id, {})
    for request_id, request in records.unreached_requests():
        if request.name in records.called_anew or request.errors_seen > run.errors_seen:
            continue
        if request.name.startswith((f"{SEND} ", f"{OUTPUT} ")):
            continue  # an edit may remove a workflow's message
        # A rollback removes the entry, but not what the other agent's steps have done.
        entry = journal.get((CALL, request.name, 0, request_id))
        if request.code_version == records.code_version:
            is_expected = entry is not None and _is_automatic_retry(run)
        else:
            is_expected = of_other_code
        if is_expected and (entry is None or _may_have_effect(decode_note(entry.result))):
            return request
    return None


def _may_have_effect(note: CallNote) -> bool:
    if note.answer is None:
        return not note.read
    return bool(note.answer.value) and not (note.read or note.answer.read)


def _called(request: RecordedRequest) -> str:
    return f"called {request.target} with {request.name}"


def _other_branch(run: HandlerRun, effect: str) -> str:
    return (
        f"agent {run.context.self_id}: a failed attempt has {effect}, and this attempt has taken another branch. Make "
        "the decision in a step, so that it is recorded. To accept the new branch, retry the message"
    )
