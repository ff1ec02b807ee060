"""Lists a participant's agents, what they wait for, and their timers, as API rows. No sleeping agent is woken.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

import asyncio
from heapq import nsmallest
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from participant.runtime.base.threads import in_thread
from participant.runtime.execution.scheduling.suspension import awaited_messages, waits_for_limit
from protocol.control.operator_requests import ListAgents, page_of
from protocol.control.timer_list import first_filed, overdue, timers_in, timers_page
from protocol.errors import Refused

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.shared.core import Core
    from protocol.envelope import Envelope
    from protocol.epochs.sleeping_turns import SleepingTurn

WAITS_LISTED_MAX: Final = 8
"""The most questions or calls listed per agent, since one turn may make thousands."""
_SEARCHED_AT_ONCE: Final = 4_000
"""How many sleeping agents' ids are searched before yielding to the event loop."""


async def list_agents(core: Core, scheduler: TurnScheduler, sleepers: Sleepers, query: ListAgents) -> dict[str, Any]:
    """One page, in the order of the ids.

    Raises:
        Refused: The agents are not running, so it is not known which there are.
    """
    if not scheduler.running:
        raise Refused("not-running", f"the agents of {core.id} are not running")
    if query.timers:
        return await list_timers(core, sleepers, query, scheduler.calls.time_of_day() - core.clock.now())
    if query.only and not query.declared:
        return {"agents": _one(core.roster.get(query.only), sleepers, scheduler.calls, query), "more": False}
    if query.busy:
        hosts = (host for host in core.roster.work.busy() if _current(host) is not None)
        query = replace(query, asleep=False)
    elif query.declared:
        # The host of an agent that a restore has placed elsewhere still has the questions that it had here.
        here = (host for host in core.roster.declared if core.roster.get(host.id) is host)
        hosts = (host for host in here if host.turn is not None or host.questions)
        query = replace(query, asleep=False)
    else:
        hosts = (host for host in core.roster.hosts if host.on_demand and not host.forgotten)
    start = max(query.after, f"{query.kind}/" if query.kind else "")
    asleep: Iterable[str] = ()
    if query.asleep is not False and query.search:
        asleep = chain(await _search_files(sleepers, query, start), sleepers.asleep.recent)
    elif query.asleep is not False:
        asleep = islice(sleepers.asleep.after(start), query.limit + 1)
    wanted = {
        *(host.id for host in hosts if query.wants(host.id, asleep=host.stored_snapshot is not None)),
        *(agent for agent in asleep if query.wants(agent, asleep=True)),
    }
    page = page_of(
        (
            _row(agent, core.roster.get(agent), sleepers, scheduler.calls)
            for agent in nsmallest(query.limit + 1, wanted)
        ),
        query.limit,
    )
    return {"agents": page.rows, "more": page.more}


def _one(host: AgentHost | None, sleepers: Sleepers, calls: CallRunner, query: ListAgents) -> list[dict[str, Any]]:
    """Return the row of the requested agent, if it passes the filters."""
    missing = query.only not in sleepers.asleep if host is None else host.forgotten
    if missing:
        return []
    row = _row(query.only, host, sleepers, calls)
    listed = "turn" in row if query.busy else host is None or host.on_demand
    return [row] if listed and query.wants(query.only, asleep=row["asleep"]) else []


async def _search_files(sleepers: Sleepers, query: ListAgents, start: str) -> list[str]:
    matches: list[str] = []
    while len(matches) <= query.limit and (ids := list(islice(sleepers.asleep.filed.after(start), _SEARCHED_AT_ONCE))):
        matches += (agent for agent in ids if query.wants(agent, asleep=True))
        start = ids[-1]
        await asyncio.sleep(0)
    return [agent for agent in matches[: query.limit + 1] if agent in sleepers.asleep]


def quiet_row(agent: str, state_version: int) -> dict[str, Any]:
    """Return the default row, which describes an idle, sleeping agent."""
    return {
        "agent": agent,
        "state_version": state_version,
        "asleep": True,
        "waiting": None,
        "waits_for": [],
        "stopped": False,
        "dead_letters": 0,
    }


def _row(agent: str, host: AgentHost | None, sleepers: Sleepers, calls: CallRunner) -> dict[str, Any]:
    if host is None:
        record = sleepers.record(agent)
        return quiet_row(agent, record.state_version) | sleeping_turn_row(record.waits)
    turn = host.parked
    message = _current(host)
    return quiet_row(agent, (host.stored_snapshot or host.agent).state_version) | {
        "asleep": host.stored_snapshot is not None,
        "waiting": None if turn is None else {"step": turn.step, "token": turn.token, "cause": turn.cause},
        "waits_for": _waits_for(host, calls),
        "stopped": host.stopped,
        "dead_letters": len(host.dead_letters),
        **({} if message is None else {"turn": _turn(message)}),
        **({"held": True} if host.hold_reason else {}),
        **sleeping_turn_row(host.suspended_turn),
    }


def sleeping_turn_row(turn: SleepingTurn | None) -> dict[str, Any]:
    """Return the row fields for a turn that was suspended when its agent went to sleep."""
    if turn is None:
        return {}
    questions = [question.token for question in turn.questions]
    calls = [call[2:] for call in turn.calls]
    return {
        "turn": _turn(turn.messages[0]),
        "waits_for": _waits(questions, calls, turn.receives, 0, sleeps=turn.sleeps),
    }


def _current(host: AgentHost) -> Envelope | None:
    """The message of the turn that runs, or that waits for a decision."""
    if host.turn is not None:
        return host.turn.envelope
    return None if host.parked is None else host.parked.message


def _turn(message: Envelope) -> dict[str, Any]:
    """The message of a running turn."""
    return {
        "message": message.id.hex(),  # its id
        "type": message.type,  # registered name
        "source": message.source,  # agent
        "token": message.token or None,  # of the input that it is, or that has begun its chain of calls
        "task": message.origin or None,  # its token
        "attempt": message.attempts + 1,  # from 1
    }


def _waits_for(host: AgentHost, calls: CallRunner) -> list[dict[str, Any]]:
    steps = None if host.turn is None else host.turn.context.calls
    running = 0 if steps is None else steps.running - len(host.questions)
    called = [(wait.target, wait.name) for wait in calls.waits_of(host.id)]
    waits = _waits(
        list(host.questions), called, awaited_messages(host), running, sleeps=calls.sleeps.is_sleeping(host.id)
    )
    if waits_for_limit(host):
        waits.append({"what": "limit", "count": 1, "which": []})
    return waits


def _waits(
    questions: list[str], calls: list[tuple[str, str]], messages: tuple[str, ...], running: int, *, sleeps: bool
) -> list[dict[str, Any]]:
    found = {"question": questions, "call": [f"{target} ({name})" for target, name in calls], "message": list(messages)}
    rows = [
        {"what": what, "count": len(all_), "which": all_[:WAITS_LISTED_MAX]} for what, all_ in found.items() if all_
    ]
    counts = {"step": running, "sleep": int(sleeps and not messages)}
    return rows + [{"what": what, "count": count, "which": []} for what, count in counts.items() if count > 0]


async def list_timers(core: Core, sleepers: Sleepers, query: ListAgents, offset: int) -> dict[str, Any]:
    """List the timers that fire next. `offset` converts the driver's clock to wall-clock time."""
    count = query.limit + 1
    asleep = sleepers.asleep

    def among(agents: Collection[str]) -> Iterable[str]:
        candidates = [query.only] if query.only else agents
        return (agent for agent in candidates if agent in agents and query.wants(agent, asleep=True))

    awake = filter(None, [core.roster.get(query.only)]) if query.only else core.roster.hosts
    hosts = [host for host in awake if query.wants(host.id, asleep=False)]
    timers: list[tuple[int, str, Envelope]] = []
    timers += [(due + offset, host.id, message) for host in hosts for due, _, message, _ in host.timers[:count]]
    timers += [
        (at, host.id, message) for host in hosts for at, message in overdue(queued for queued, _ in host.unhandled())
    ]
    recent = (
        (due, agent)
        for agent in among(asleep.recent)
        if (due := asleep.recent[agent]) is not None and agent not in asleep.turns
    )
    records = [sleepers.record(agent) for _, agent in nsmallest(count, recent)]
    records += [sleepers.record(agent) for agent in among(asleep.turns)]
    records += [
        host.stored_snapshot for host in hosts if host.stored_snapshot is not None and host.stored_snapshot.timers_count
    ]
    views = asleep.filed.views
    superseded = set(asleep.filed.superseded)
    chunks = sleepers.chunks()

    def read() -> dict[str, Any]:
        filed = first_filed(
            views, lambda agent: agent not in superseded and query.wants(agent, asleep=True), count, only=query.only
        )
        for record in (*records, *filed):
            start = (record.timers_at or 0) + offset
            timers.extend((start + left, record.id, message) for left, message in timers_in(chunks, record))
        page = timers_page(timers, query.limit)
        return {"timers": page.rows, "more": page.more}

    return await in_thread(read)
