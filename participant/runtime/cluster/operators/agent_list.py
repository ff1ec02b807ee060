"""Lists the agents of a participant, what they wait for, and their timers, in the form of the API. None wakes for that."""

from __future__ import annotations

import asyncio
from heapq import nsmallest
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from participant.runtime.base.threads import in_thread
from protocol.control.operator_requests import page_of
from protocol.control.timer_list import first_filed, overdue, timers_in, timers_page
from protocol.errors import Refused

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.turns.calls import CallRunner
    from participant.runtime.execution.turns.scheduler import TurnScheduler
    from participant.runtime.shared.core import Core
    from protocol.control.operator_requests import ListAgents
    from protocol.envelope import Envelope
    from protocol.epochs.sleeping_turns import SleepingTurn

WAITS_LISTED_MAX: Final = 8
"""Of each kind, for one agent: a turn may call a thousand others."""
_SEARCHED_AT_ONCE: Final = 4_000
"""Ids in sleeper files, between which turns go on."""


async def list_agents(core: Core, scheduler: TurnScheduler, sleepers: Sleepers, what: ListAgents) -> dict[str, Any]:
    """One page, in the order of the ids.

    Raises:
        Refused: The agents do not run, so it is not known which there are.
    """
    if not scheduler.running:
        raise Refused("not-running", f"the agents of {core.id} do not run at the moment")
    if what.timers:
        return await list_timers(core, sleepers, what, scheduler.calls.time_of_day() - core.clock.now())
    if what.only and not what.declared:
        return {"agents": _one(core.roster.get(what.only), sleepers, scheduler.calls, what), "more": False}
    if what.busy:
        hosts = (host for host in core.roster.hosts if _current(host) is not None)
        what = replace(what, asleep=False)
    elif what.declared:
        # The host of an agent that a restore has placed elsewhere still has the questions that it had here.
        here = (host for host in core.roster.declared if core.roster.get(host.id) is host)
        hosts = (host for host in here if host.turn is not None or host.questions)
        what = replace(what, asleep=False)
    else:
        hosts = (host for host in core.roster.hosts if host.on_demand and not host.forgotten)
    start = max(what.after, f"{what.kind}/" if what.kind else "")
    asleep: Iterable[str] = ()
    if what.asleep is not False and what.search:
        asleep = chain(await _search_files(sleepers, what, start), sleepers.asleep.recent)
    elif what.asleep is not False:
        asleep = islice(sleepers.asleep.after(start), what.limit + 1)
    wanted = {
        *(host.id for host in hosts if what.wants(host.id, asleep=host.stored is not None)),
        *(agent for agent in asleep if what.wants(agent, asleep=True)),
    }
    page = page_of(
        (_row(agent, core.roster.get(agent), sleepers, scheduler.calls) for agent in nsmallest(what.limit + 1, wanted)),
        what.limit,
    )
    return {"agents": page.rows, "more": page.more}


def _one(host: AgentHost | None, sleepers: Sleepers, calls: CallRunner, what: ListAgents) -> list[dict[str, Any]]:
    """The row of the agent that is named, if it is wanted."""
    if what.only not in sleepers.asleep if host is None else host.forgotten:
        return []
    row = _row(what.only, host, sleepers, calls)
    listed = "turn" in row if what.busy else host is None or host.on_demand
    return [row] if listed and what.wants(what.only, asleep=row["asleep"]) else []


async def _search_files(sleepers: Sleepers, what: ListAgents, start: str) -> list[str]:
    found: list[str] = []
    while len(found) <= what.limit and (ids := list(islice(sleepers.asleep.filed.after(start), _SEARCHED_AT_ONCE))):
        found += (agent for agent in ids if what.wants(agent, asleep=True))
        start = ids[-1]
        await asyncio.sleep(0)
    return [agent for agent in found[: what.limit + 1] if agent in sleepers.asleep]


def quiet_row(agent: str, state_version: int) -> dict[str, Any]:
    """A sleeping agent."""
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
        return quiet_row(agent, record.state_version) | put_away_row(record.waits)
    turn, message = host.parked, _current(host)
    return quiet_row(agent, (host.stored or host.agent).state_version) | {
        "asleep": host.stored is not None,
        "waiting": None if turn is None else {"step": turn.step, "token": turn.token, "cause": turn.cause},
        "waits_for": _waits_for(host, calls),
        "stopped": host.dead,
        "dead_letters": len(host.letters),
        **({} if message is None else {"turn": _turn(message)}),
        **put_away_row(host.away),
    }


def put_away_row(turn: SleepingTurn | None) -> dict[str, Any]:
    """What a row says of a turn that is put away."""
    if turn is None:
        return {}
    questions, calls = [each.token for each in turn.questions], [each[2:] for each in turn.calls]
    return {"turn": _turn(turn.messages[0]), "waits_for": _waits(questions, calls, 0, sleeps=turn.sleeps)}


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
    return _waits(list(host.questions), called, running, sleeps=calls.sleeps(host.id))


def _waits(questions: list[str], calls: list[tuple[str, str]], running: int, *, sleeps: bool) -> list[dict[str, Any]]:
    found = {"question": questions, "call": [f"{target} ({name})" for target, name in calls]}
    rows = [
        {"what": what, "count": len(all_), "which": all_[:WAITS_LISTED_MAX]} for what, all_ in found.items() if all_
    ]
    counts = {"step": running, "sleep": int(sleeps)}
    return rows + [{"what": what, "count": count, "which": []} for what, count in counts.items() if count > 0]


async def list_timers(core: Core, sleepers: Sleepers, what: ListAgents, offset: int) -> dict[str, Any]:
    """The next ones. `offset` turns the driver's time into the time of day."""
    count, asleep = what.limit + 1, sleepers.asleep
    hosts = [host for host in core.roster.hosts if what.wants(host.id, asleep=False)]
    found: list[tuple[int, str, Envelope]] = []
    found += [(due + offset, host.id, message) for host in hosts for due, _, message, _ in host.timers[:count]]
    found += [(at, host.id, message) for host in hosts for at, message in overdue(each for each, _ in host.unhandled())]
    recent = (
        (due, agent)
        for agent, due in asleep.recent.items()
        if due is not None and agent not in asleep.turns and what.wants(agent, asleep=True)
    )
    records = [sleepers.record(agent) for _, agent in nsmallest(count, recent)]
    records += [sleepers.record(agent) for agent in asleep.turns if what.wants(agent, asleep=True)]
    records += [host.stored for host in hosts if host.stored is not None and host.stored.timers_count]
    views, lifted, chunks = asleep.filed.views, set(asleep.filed.lifted), sleepers.chunks()

    def read() -> dict[str, Any]:
        filed = first_filed(views, lambda agent: agent not in lifted and what.wants(agent, asleep=True), count)
        for each in (*records, *filed):
            start = (each.timers_at or 0) + offset
            found.extend((start + left, each.id, message) for left, message in timers_in(chunks, each))
        page = timers_page(found, what.limit)
        return {"timers": page.rows, "more": page.more}

    return await in_thread(read)
