"""Keeps the result of a finished step true after a rollback, which undoes its calls to other agents but not its record.

Rules:
    * The outcome names the step's last call. If the turn's journal lacks that, or the restored epoch lacks the
      outcome, the function runs again to repeat its calls. The handler gets the recorded result.
    * No cancellation reaches these calls (`participant.runtime.execution.sagas.repeated_calls`), unless a restore or an
      undo takes the whole turn back.
    * If the function ends differently, the turn fails, unless its replies are known to be the same. Otherwise the
      handler would book a deposit that its receiver has now rejected.
    * A step that has raised cannot run again, so its turn fails too.
    * An operator's retry passes both failures.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from participant.agents.replay.earlier import LAST_CALL
from participant.agents.steps.rules import encode_result
from participant.agents.steps.side_effects import advise_giving_up
from participant.effects.entries import plain_name
from protocol import checks
from protocol.calls import CALL
from protocol.epochs.journal import note_in
from protocol.errors import Unsavable, describe

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall
    from participant.effects.entries import Entry
    from participant.runtime.execution.replay.history_store import HistoryStore
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.run import HandlerRun
    from protocol.epochs.journal import FinishedStep

log = logging.getLogger("cleancut.participant.steps")

_REPLIES: Final = "its replies were "
"""Prefix of the note with a checksum of a step's replies. A step lacks it if any of its calls has had no reply."""
_INCARNATION: Final = "it got them in incarnation "


def note_on_calls(run: HandlerRun) -> str:
    """Return what the outcome of a step says about its calls, given the step's own run."""
    if not run.last_request_id:
        return ""
    note = f"{LAST_CALL}{run.last_request_id.hex()}"
    if run.calls_without_reply:
        return note
    return f"{note}\n{_REPLIES}{run.records.replies_digest:x}\n{_INCARNATION}{_incarnation(run.store)}"


def _incarnation(store: HistoryStore) -> str:
    return "" if store.ledger is None else str(store.ledger.incarnation())


def misses_calls(run: HandlerRun, finished: FinishedStep, entry: Entry | None, *, taken_over: bool) -> bool:
    """Whether a rollback undid a finished step's agent calls. `taken_over` means a rolled-back turn ran the step."""
    if not finished.notes.startswith(LAST_CALL):
        return False
    last = run.last_request_id = bytes.fromhex(note_in(finished.notes, LAST_CALL))
    replied_in = note_in(finished.notes, _INCARNATION)
    run.calls_without_reply += not replied_in
    context = run.context
    journal = context.host.journals.get(context.turn_id, {})
    if finished.position in journal or not (taken_over or finished.message_id == context.turn_id):
        return False
    if not replied_in and entry is not None:
        replied_in = str(entry.incarnation)
    if replied_in and replied_in != _incarnation(run.store):
        return True  # the restored epoch may have had a call in flight, which has got another reply since
    return not any(kind == CALL and key == last for kind, _, _, key in reversed(journal))


def check_ending(run: HandlerRun, call: StepCall, finished: FinishedStep, ending: object) -> None:
    """Fail the turn if repeated calls contradict their step's record. `ending` is the new result or exception."""
    if not call.repeats_calls:
        # The step is replayed on the way to a cancellation or an undo, which must not be held up.
        if isinstance(ending, Exception):
            log.warning(
                "agent %s: the finished step %s failed in its replay, so some of its calls may be missing: %s",
                run.context.self_id,
                plain_name(call.name),
                describe(ending),
            )
        return
    if not _ends_differently(run.context, call, finished, ending):
        return
    how = f"raises {describe(ending)}" if isinstance(ending, Exception) else "returns another result"
    mistake = (
        f"had finished when a rollback undid its calls, and now {how}. Correct the agents that it calls and retry the "
        f"message, which continues with the recorded result. Or give it up. {advise_giving_up(run.context.self_id)}"
    )
    if error := fail_once(run.context, run.store, run.records, call, mistake):
        raise error


def _ends_differently(context: Context, call: StepCall, finished: FinishedStep, ending: object) -> bool:
    if _has_same_replies(call, finished):
        return False
    if isinstance(ending, Exception):
        return True
    try:
        return encode_result(call.result, ending, context.self_id, call.name, call.codec) != finished.result
    except Unsavable:
        return True


def _has_same_replies(call: StepCall, finished: FinishedStep) -> bool:
    """Whether the notes prove that the repeated calls have ended as before. Without a checksum they prove nothing."""
    notes = (LAST_CALL, _REPLIES)
    recorded = [note_in(finished.notes, note) for note in notes]
    return all(recorded) and recorded == [note_in(call.note_on_calls, note) for note in notes]


def fail_once(
    context: Context, store: HistoryStore, records: RunRecords, step: StepCall, mistake: str
) -> Exception | None:
    """Fail the turn, and return its error. Return None if it has failed for this step since the last rollback."""
    if store.ledger is None or context.closed:
        return None
    history = records.top.history
    key = f"undone calls {step.position_id}".encode()
    mark = _incarnation(store).encode()
    if history.reads.get(key) == mark:
        return None
    history.replace_read(key, mark)
    mistake = f"agent {context.self_id}: step {plain_name(step.name)} {mistake}"
    return context.fail_turn(checks.UNDONE_CALLS.describe(mistake))
