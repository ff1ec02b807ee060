"""Reports what a cancellation or a retry would act on at this participant. It changes nothing, and wakes no agent."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

import msgspec

from participant.agents.mailbox.cancelling import cancellable_messages
from participant.agents.sagas.stored import decode_action, stored_actions
from participant.runtime.cluster.operators.failures import stop_reason
from participant.runtime.cluster.tasks.retries import tasks_stopped_at
from protocol.control.alerts import one_line
from protocol.control.at_stake import AtStake, TaskAtStake, TurnAtStake
from protocol.envelope import OUTSIDE, Envelope
from protocol.previews import id_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.sleep.sleeping_turns import SleepingTurns
    from participant.runtime.shared.roster import Roster
    from protocol.control.operator_requests import ReadStakes


async def read_stakes(request: ReadStakes, participant: str, roster: Roster, sleeping: SleepingTurns) -> dict[str, Any]:
    """Answer the request. Raises `Refused` if a sleeping agent cannot be read."""
    found = AtStake(participant=participant)
    if request.agent:
        found.turn = await _turn(request, roster, sleeping)
    else:
        await _add_tasks(found, request, roster, sleeping)
    return dict(msgspec.to_builtins(found))


async def _turn(request: ReadStakes, roster: Roster, sleeping: SleepingTurns) -> TurnAtStake | None:
    suspended = sleeping.of(request.agent)
    copies = [] if suspended is None else await sleeping.copies(suspended.messages[0].origin)
    resident = filter(None, [roster.by_id.get(request.agent)])
    host = next((host for host in _loaded(copies, resident) if host.id == request.agent), None)
    messages = cancellable_messages(host, asleep=suspended.messages if host is None and suspended else ())
    for message in messages:
        if not request.tasks or (message.source == OUTSIDE and message.token in request.tasks):
            actions = {} if host is None else _standing_actions(host, message)
            return TurnAtStake(message=message.id.hex(), type=message.type, actions=actions)
    return None


async def _add_tasks(found: AtStake, request: ReadStakes, roster: Roster, sleeping: SleepingTurns) -> None:
    tokens = frozenset(request.tasks)
    tasks: defaultdict[str, TaskAtStake] = defaultdict(TaskAtStake)
    copies: list[AgentHost] = []
    if request.with_sagas:
        for token in [token for token, turns in sleeping.by_task(tokens) if next(turns, None) is not None]:
            copies += await sleeping.copies(token)
    woken = filter(None, (roster.by_id.get(copy.id) for copy in copies))
    for host in _loaded(copies, (*woken, *roster.work.having(tokens))):
        for message, _ in host.unhandled() if request.with_sagas and (host.turn or host.journals) else ():
            if message.origin in tokens and (actions := _standing_actions(host, message)):
                task = tasks[message.origin]
                task.actions = Counter(task.actions) + actions
        for letter in host.dead_letters.all():
            if letter.message.origin in tokens:
                task = tasks[letter.message.origin]
                task.standing = Counter(task.standing) + Counter(letter.standing)
                _add_failure(task, f"{host.id}: {letter.reason}", letter.message.id, letter.at)
                found.newest_letter = max(found.newest_letter, letter.at)
        for token in tasks_stopped_at(host) & tokens:
            _add_failure(tasks[token], f"{host.id}: {stop_reason(host)}", host.id, stop_reason(host))
    found.tasks = dict(tasks)


def _loaded(copies: Iterable[AgentHost], hosts: Iterable[AgentHost]) -> Iterable[AgentHost]:
    """Return each agent once. One that has woken since it was copied counts as it is now."""
    return {host.id: host for host in (*copies, *(host for host in hosts if host.stored_snapshot is None))}.values()


def _standing_actions(host: AgentHost, message: Envelope) -> Counter[str]:
    """A running turn writes its actions to the journal only at a cut."""
    run = host.turn.context.run if host.turn is not None and host.turn.envelope.id == message.id else None
    if run is not None and run.sequencer.history is not None:
        actions = [decode_action(action) for action in run.sequencer.history.actions.values()]
    else:
        actions = stored_actions(host.journals.get(message.turn_id, {}).values())
    return Counter(action.name for action in actions if action.stands)


def _add_failure(task: TaskAtStake, reason: str, *identity: object) -> None:
    task.failures += 1
    task.failures_id ^= int(id_of(*identity), 16)
    task.reason = task.reason or one_line(reason)
