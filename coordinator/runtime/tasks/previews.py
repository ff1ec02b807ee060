"""Builds the previews of cancellations and retries (`protocol.previews`) from what the participants report."""

from __future__ import annotations

from collections import Counter
from functools import reduce
from itertools import batched
from operator import xor
from typing import TYPE_CHECKING, Final, NamedTuple

from coordinator.runtime.tasks.members import Coordinator, ask_members
from protocol.control.at_stake import AtStake, TaskAtStake
from protocol.control.operator_requests import ReadStakes
from protocol.previews import Consequence, counted, id_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from protocol.control.tasks import BulkResult, TaskAction

_TASKS_PER_REQUEST: Final = 200
"""A participant reads the state of their sleeping agents."""
_NAMED_MAX: Final = 12


class TaskPreview(NamedTuple):
    """What an action would do to some tasks."""

    consequences: list[Consequence]
    until: dict[str, int]
    """See `RetryPhase.until`."""


async def preview_tasks(coordinator: Coordinator, action: TaskAction, tokens: Iterable[str]) -> TaskPreview:
    """Ask the participants. The preview leaves out timers, which only an epoch shows (`deleted_timers`)."""
    consequences = []
    until: dict[str, int] = {}
    unanswered: list[str] = []
    for batch in batched(dict.fromkeys(tokens), _TASKS_PER_REQUEST, strict=False):
        answers = await ask_members(coordinator, ReadStakes(tasks=batch, with_sagas=action == "cancel"), AtStake)
        unanswered += answers.unanswered
        for report in answers.reports:
            until[report.participant] = max(until.get(report.participant, 0), report.newest_letter)
        for token in batch:
            parts = [report.tasks[token] for report in answers.reports if token in report.tasks]
            if action == "cancel":
                consequences.append(_cancellation(token, parts))
            elif any(part.failures for part in parts):
                consequences.append(_retry(token, parts))
    return TaskPreview(consequences + _unknown(unanswered), until)


async def preview_turn(coordinator: Coordinator, agent: str, token: str) -> tuple[list[Consequence], str]:
    """Preview the cancellation of an agent's turn, or of its input `token`. Also return the message's id, or ""."""
    answers = await ask_members(coordinator, ReadStakes(agent=agent, tasks=(token,) if token else ()), AtStake)
    turn = next((report.turn for report in answers.reports if report.turn is not None), None)
    if turn is None:
        return _unknown(answers.unanswered), ""
    text = f"Cancels the {turn.type} {turn.message[:8]} of {agent}, and {_compensation(turn.actions)}"
    return [Consequence("turn", agent, id_of(turn.message, sorted(turn.actions.items())), text)], turn.message


def deleted_timers(dry_run: BulkResult) -> Consequence:
    """Describe the timers in the dry run of a cancellation."""
    count = dry_run.timer_count
    names = sorted(f"{timer.type}{timer.key and f' ({timer.key})'} of {timer.agent}" for timer in dry_run.timers)
    if count is None:
        text = "Deletes any timers. No epoch could show them"
    else:
        text = f"Deletes {counted(count, 'timer')}: {_first(names, count)}" if count else "Deletes no timer"
    return Consequence("timers", "", id_of(count, names), text)


def _cancellation(token: str, parts: Sequence[TaskAtStake]) -> Consequence:
    actions = sum((Counter(part.actions) for part in parts), Counter[str]())
    standing = sum((Counter(part.standing) for part in parts), Counter[str]())
    text = f"Cancels {token}, and {_compensation(actions)}" if actions else f"Cancels whatever is left of {token}"
    if standing:
        text += f". Retrying its dead letters then compensates {_names(standing)}"
    elif not actions:
        text += ". It has no open saga, so what it has done stays done"
    return Consequence("task", token, id_of(sorted(actions.items()), sorted(standing.items())), text)


def _retry(token: str, parts: Sequence[TaskAtStake]) -> Consequence:
    count = sum(part.failures for part in parts)
    example = f"{', such as' if count > 1 else ':'} {max(part.reason for part in parts)}"
    identity = id_of(count, reduce(xor, (part.failures_id for part in parts)))
    return Consequence("task", token, identity, f"Retries {counted(count, 'message')} of {token}{example}")


def _unknown(unanswered: Sequence[str]) -> list[Consequence]:
    return [Consequence("unlisted", "", "", f"This may do more than is shown: {unanswered[0]}")] if unanswered else []


def _compensation(actions: Mapping[str, int]) -> str:
    return f"compensates {_names(actions)}" if actions else "has no saga to compensate"


def _names(actions: Mapping[str, int]) -> str:
    names = [name if count == 1 else f"{name} ({count:,} times)" for name, count in sorted(actions.items())]
    return _first(names, len(names))


def _first(names: Sequence[str], count: int) -> str:
    more = count - len(names[:_NAMED_MAX])
    return ", ".join(names[:_NAMED_MAX]) + (f" and {more:,} more" if more else "")
