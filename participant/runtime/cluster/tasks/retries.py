"""A participant's side of retrying a task: redelivers the dead letters that one input has caused.

The leader runs three phases across all participants. ``list`` finds the failed calls. ``reopen`` removes their recorded
failures from the callers, which would otherwise fail again at once. ``retry`` redelivers the messages.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.workflows.final_errors import confirmed, last_failure
from participant.runtime.cluster.tasks.tally import stopped_by
from protocol.calls import CALL, decode_note
from protocol.control.task_reports import TaskReport
from protocol.envelope import OUTSIDE, task_of
from protocol.epochs.journal import FinishedStep, with_call_note

if TYPE_CHECKING:
    from collections.abc import Container

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.cluster.operators.failures import Failures
    from participant.runtime.shared.core import Core
    from protocol.control.operator_requests import RetryPhase

_DURABLE_SECONDS: Final = 3.5
_REQUESTS_MAX: Final = 50_000
"""As many ids as fit into a response. The callers of further ones fail again, and need a second retry."""


async def retry_failed(core: Core, failures: Failures, tokens: frozenset[str], phase: RetryPhase) -> TaskReport:
    """Carry out one phase of a retry."""
    letters = [(host, letter) for host, letter in failures.find() if letter.message.origin in tokens]
    if phase.until is not None:
        letters = [(host, letter) for host, letter in letters if letter.at <= phase.until.get(core.id, 0)]
    stopped = {host.id: held_up for host in core.roster.work.busy() if (held_up := tasks_stopped_at(host) & tokens)}
    failed = sorted({letter.message.origin for _, letter in letters}.union(*stopped.values()))
    if phase.name == "list":
        messages = (letter.message for _, letter in letters)
        requests = [message.id for message in messages if message.is_call and message.source != OUTSIDE]
        unconfirmed = {
            letter.message.origin: f"{host.id} has acted on its error: {failure.actions}"
            for host, letter in letters
            if (failure := last_failure(letter.steps)).actions
        }
        return TaskReport(
            failed_requests=requests[:_REQUESTS_MAX],
            failed_tasks=failed,
            unconfirmed=unconfirmed,
            retried=len(letters) + len(stopped),
        )
    if phase.name == "reopen":
        reopened = frozenset(phase.requests)
        for host, letter in letters:
            steps = confirmed(letter.steps) if phase.confirmed else letter.steps
            steps = tuple(_without_failure(step, reopened) for step in steps)
            if steps != letter.steps:
                failures.amend(host, replace(letter, steps=steps))
        return TaskReport()
    # Nothing may run between `find` and `decide`, or a concurrent retry could take the same dead letters.
    decisions = [await failures.decide(letters, retry=True, seconds=_DURABLE_SECONDS, by=phase.by)]
    decisions += await asyncio.gather(
        *(failures.resume(agent, seconds=_DURABLE_SECONDS, by=phase.by) for agent in stopped)
    )
    return TaskReport(
        failed_tasks=failed,
        retried=sum(decision.count for decision in decisions),
        durable=all(decision.durable for decision in decisions),
    )


def _without_failure(step: FinishedStep, requests: Container[bytes]) -> FinishedStep:
    """Remove the failure from the entry of a call, so that its turn waits for the answer again."""
    if step.kind != CALL or step.key not in requests:
        return step
    note = decode_note(step.result)
    # With `note.error`, the handler has acted on the failure, and must see it again.
    if note.error or note.answer is None or note.answer.value or note.answer.error:
        return step
    return with_call_note(step, answer=None, since=0)


def tasks_stopped_at(host: AgentHost) -> set[str]:
    """Return the tasks whose retry resumes this agent."""
    culprit = stopped_by(host)
    if culprit is None:
        return set()
    # A failed `on_start` holds up tasks too, although that message belongs to none.
    if host.in_lifecycle_turn:
        return {culprit.origin, *(task_of(queued) for queued, _ in host.mailbox)}
    return {culprit.origin}
