"""Lists upcoming timers for the API. Only the sleeping agents with the earliest timers are read from storage.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from heapq import nsmallest
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from protocol.control.operator_requests import ListAgents, Page, page_of
from protocol.envelope import BY_START, Envelope
from protocol.epochs.contents import decode_mailbox, decode_timers
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import NEVER, FiledAgent, View, find
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.limits import CONTENT_BYTES_MAX
from protocol.offline.reader import shown_message, shown_timer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.epochs.manifest import AgentSnapshot
    from protocol.ports import ObjectStore


def timer_row(at: int, agent: str, message: Envelope) -> dict[str, Any]:
    """A timer."""
    return {
        "agent": agent,  # the agent that owns the timer
        "at_ms": at // 1_000_000,  # when it is due; in the past if it is waiting for its agent
        "set_by": _setter(message),  # class, on_start or handler; null if it is no schedule, or that is not known
        **shown_timer(message),
        **shown_message(message),
    }


def _setter(message: Envelope) -> str | None:
    by = message.timer.set_by if message.timer else ""
    return "on_start" if by.startswith(BY_START) else by.partition(" ")[0] or None


def timers_page(timers: Iterable[tuple[int, str, Envelope]], limit: int) -> Page:
    """Return a page of the earliest timers, given as (wall-clock due time, agent, message)."""
    # The clock is read a little after a delay begins, and 9:00 must not be shown as 8:59:59.
    exact = ((_planned(at, message), agent, message) for at, agent, message in timers)
    return page_of((timer_row(*timer) for timer in nsmallest(limit + 1, exact, key=itemgetter(0, 1))), limit)


def _planned(at: int, message: Envelope) -> int:
    planned = message.timer.at if message.timer else 0
    return planned if planned and (not at or abs(planned - at) < 60 * 10**9) else at


def merged_timers(pages: Iterable[Page], limit: int) -> dict[str, Any]:
    """Merge several participants' pages, stopping at the earliest end of an incomplete page."""
    pages = list(pages)
    end = min((page.rows[-1]["at_ms"] for page in pages if page.more), default=NEVER)
    rows = sorted((row for page in pages for row in page.rows if row["at_ms"] <= end), key=itemgetter("at_ms", "agent"))
    return {"timers": rows[:limit], "more": end != NEVER or len(rows) > limit}


def overdue(messages: Iterable[Envelope]) -> Iterator[tuple[int, Envelope]]:
    """Yield the mailbox messages of fired wall-clock timers. Their due time is 0, so the planned time is shown."""
    return ((0, message) for message in messages if message.timer is not None and message.timer.at)


def first_filed(
    views: tuple[View, ...], wanted: Callable[[str], bool], count: int, *, only: str = ""
) -> list[AgentSnapshot]:
    """The records of the wanted agents in sleeper files that are due first, or that of the agent `only`. Blocks."""
    if only:
        entry = find(views, only) if wanted(only) else None
        return [] if entry is None else [entry.record()]
    pages = [
        (due + view.ref.shift, view, page) for view in views for page, due in enumerate(view.file.dues) if due < NEVER
    ]
    best: list[tuple[int, FiledAgent]] = []
    for earliest, view, page in sorted(pages, key=itemgetter(0)):
        if len(best) == count and earliest >= best[-1][0]:
            break
        for agent, due in view.file.keys(page).items():
            entry = find(views, agent) if type(due) is int and wanted(agent) else None
            if entry is not None and entry.view is view and view.file.has_turns:
                if (record := entry.record()).timers_count:  # `due` may be the end of a turn's wait
                    best.append(((record.timers_at or 0) + record.next_timer, entry))
            elif entry is not None and entry.view is view:
                best.append((int(due or 0) + view.ref.shift, entry))
        best = nsmallest(count, best, key=itemgetter(0))
    return [entry.record() for _, entry in best]


def timers_in(chunks: ChunkReader, record: AgentSnapshot) -> list[tuple[int, Envelope]]:
    """An agent's timers, with nanoseconds after its `AgentSnapshot.timers_at`. Blocks."""
    return decode_timers(chunks.join(record.timers, size_max=CONTENT_BYTES_MAX), f"timers of {record.id}")


def stored_timers(store: ObjectStore, epoch: int, request: ListAgents) -> Page:
    """Return a page of the timers stored in an epoch. Blocks."""
    stored = StoredEpoch(store, read_outline(store, epoch), sleepers=False)
    chunks = ChunkReader(store)
    return timers_page(
        (timer for name in stored.rows for timer in _of_member(stored, name, chunks, request)), request.limit
    )


def _of_member(
    stored: StoredEpoch, name: str, chunks: ChunkReader, request: ListAgents
) -> Iterator[tuple[int, str, Envelope]]:
    row = stored.rows[name]
    part = stored.head(name)
    cut = (row.left or stored.outline).started_at
    prefix = request.only or (f"{request.kind}/" if request.kind else "")
    newer = stored.encoded(name, prefix)

    def filed(agent: str) -> bool:
        return request.wants(agent, asleep=True) and agent not in newer and (not row.left or row.holds(agent))

    records = list(stored.awake(name, lambda agent, _: request.wants(agent, asleep=True), prefix=prefix))
    for record in (record for record in records if record.mailbox_count):
        mailbox = decode_mailbox(chunks.join(record.mailbox, size_max=CONTENT_BYTES_MAX), f"mailbox of {record.id}")
        yield from ((at, record.id, message) for at, message in overdue(mailbox))
    timed = [
        record
        for record in (*records, *first_filed(stored.views(name), filed, request.limit + 1, only=request.only))
        if record.timers_count
    ]
    # The oldest records do not say when their first timer is due.
    count = request.limit + 1 + sum(record.timers_at is None for record in timed)
    for record in nsmallest(count, timed, key=lambda record: record.next_timer - part.timers_age(record)):
        yield from (
            (cut + delay - part.timers_age(record), record.id, message) for delay, message in timers_in(chunks, record)
        )
