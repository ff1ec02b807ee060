"""The open questions of a program that does not run: those in its effect ledgers, and those of the turns that sleep."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from participant.effects.shown import shown_asleep
from participant.runtime.offline.folder_reader import questions_page, whole_effects
from protocol.control.operator_requests import Page, cursor_of, merged, page_of
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import record_in
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.epochs.turn_index import find_turns, turn_of
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.runtime.offline.folder_reader import Logs
    from participant.runtime.persistence.ledgers.view import LedgerView
    from protocol.ports import ObjectStore


def stored_questions(
    local: Logs,
    store: ObjectStore,
    *,
    epoch: int,
    incarnation: int,
    agent: str = "",
    before: str = "",
    limit: int = 100,
) -> dict[str, Any]:
    """One page in the form of the API; the arguments are those of `stored_letters`."""
    del incarnation
    document = questions_page(local, agent=agent, before=before, limit=limit)
    if not epoch:
        return document
    stored = StoredEpoch(store, read_outline(store, epoch), sleepers=False)

    def rows(name: str, ledgers: list[LedgerView]) -> Iterator[dict[str, Any]]:
        row, part = stored.rows[name], stored.without_sleepers(name)
        now = (part.clock or 0) + read_clocks().wall - (row.left or stored.outline).started_at
        found = stored.sleeping(name, before=cursor_of(before))
        if agent:
            record = record_in(part, agent, ChunkReader(store)) if not row.left or row.holds(agent) else None
            turn = None if record is None else turn_of(record)
            found = find_turns([(agent, turn)] if turn else (), (), bool, before=cursor_of(before))
        for each in takewhile(lambda each: each.token, found):
            answered = any(entry.ended for view in ledgers if (entry := view.get(each.token)))
            if not answered and (question := each.turn.question(each.token)) is not None:
                yield shown_asleep(each.agent, each.turn, question, name, now)

    with ExitStack() as stack:
        ledgers = [stack.enter_context(whole_effects(local / name)) for name in document["participants"]]
        pages = [page_of(rows(name, ledgers), limit) for name in stored.rows]
    page = merged([*pages, Page(document["questions"], document["more"])], limit)
    return {**document, "questions": page.rows, "more": page.more}
