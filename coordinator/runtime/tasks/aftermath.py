"""Derives from a task's history why its messages failed, and what it had done when it was cancelled. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from protocol.calls import CANCELLED, REJECTED
from protocol.control.tasks import DeletedTimer, TaskEffect, TaskFailure
from protocol.envelope import Envelope, starts_task, task_of
from protocol.epochs.journal import RESULT_LOST
from protocol.history.records import COMMITTED, DROPPED, Turn

_CANCEL_TIMER: Final = "cleancut.cancel-timer"
_TEXT_CHARS_MAX: Final = 500


def failures_in(turns: Sequence[Turn]) -> list[TaskFailure]:
    """Describe each message of these records of failures, which are in order."""
    failures: dict[tuple[str, bytes], TaskFailure] = {}
    for turn in turns:
        message = turn.message
        key = message.target, message.id
        reason = turn.reason[:_TEXT_CHARS_MAX]
        if turn.outcome == DROPPED:
            reason = failures[key].reason if key in failures else "its dead letter was dropped"
        retryable = turn.outcome not in {DROPPED, REJECTED}
        failures[key] = TaskFailure(message.id.hex(), message.target, message.type, reason, retryable)
    return list(failures.values())


def matters_to_cancellation(turn: Turn) -> bool:
    """Whether `effects_in` or `deleted_timers` needs a record."""
    return bool(turn.steps or turn.outputs or turn.timers) or turn.message.source == turn.message.target


def effects_in(turns: Sequence[Turn]) -> list[TaskEffect]:
    """List the side effects and outputs of ordered records. No state shows uncommitted ones, so they come first.

    What a saga has compensated is left out, with its compensation.
    """
    # A turn has a record for each retry and rollback, and these repeat its steps.
    by_turn: dict[tuple[str, bytes], dict[object, TaskEffect]] = {}
    committed = set()
    compensated = set()
    for turn in turns:
        agent = turn.message.target
        key = agent, turn.message.turn_id
        effects = by_turn.setdefault(key, {})
        if turn.outcome == COMMITTED:
            committed.add(key)
        for step in turn.steps:
            position = step.name, step.ordinal, step.arguments
            if step.course is not None and step.course.compensated:
                compensated.add((key, position))
                effects.pop(position, None)
            if step.kind != "step" or (key, position) in compensated:
                continue
            if position in effects and effects[position].state == "done":
                continue
            if step.course is not None and step.course.repeatable:
                continue
            has_started = step.course is None or step.course.runs > 0
            took_effect = step.state in {"done", RESULT_LOST}
            if took_effect or step.in_doubt or (has_started and step.state != "failed"):
                state = "done" if took_effect else "started"
                effects[position] = TaskEffect(agent, step.name, step.arguments[:_TEXT_CHARS_MAX], state)
        for identity, sink, _ in turn.outputs:
            effects[identity] = TaskEffect(agent, f"emit {sink}", "", "done")
    return [effect for key in sorted(by_turn, key=committed.__contains__) for effect in by_turn[key].values()]


def deleted_timers(turns: Sequence[Turn], token: str) -> tuple[list[DeletedTimer], list[DeletedTimer]]:
    """Return the timers that a cancellation has deleted, and those that it has not reached yet."""
    outcomes = {turn.message.id: turn.outcome for turn in turns if turn.outcome != "open"}
    timers: dict[tuple[str, str | bytes], Envelope] = {}
    for turn in turns:
        timers.update(((timer.target, _key_of(timer) or timer.id), timer) for _, timer in turn.timers)
        if turn.message.timer is not None and starts_task(turn.message):
            timers[turn.message.target, turn.message.id] = turn.message  # another task has set it
    deleted, pending = [], []
    for timer in timers.values():
        if timer.type == _CANCEL_TIMER or task_of(timer) != token:
            continue
        row = DeletedTimer(timer.target, timer.type, _key_of(timer))
        if timer.id not in outcomes:
            pending.append(row)
        elif outcomes[timer.id] == CANCELLED:
            deleted.append(row)
    return deleted, pending


def _key_of(message: Envelope) -> str:
    return "" if message.timer is None else message.timer.key
