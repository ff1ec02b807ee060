"""Lists the timers of a participant's agents. None of them wakes for that."""

from __future__ import annotations

from heapq import nsmallest
from typing import TYPE_CHECKING, Any

from participant.runtime.base.threads import in_thread
from protocol.control.timer_list import first_filed, overdue, timers_in, timers_page

if TYPE_CHECKING:
    from participant.runtime.shared.core import Core
    from participant.runtime.sleep.sleepers import Sleepers
    from protocol.control.operator_requests import ListAgents
    from protocol.envelope import Envelope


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
