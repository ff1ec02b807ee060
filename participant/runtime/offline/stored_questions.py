"""Lists the open questions (`ctx.ask`) of a stopped program.

They come from its effect ledgers and from its last epoch. An agent can be evicted from memory ("sleep") while its turn
waits for an answer, and the epoch then holds the question.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from contextlib import ExitStack
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from participant.effects.documents import shown_asleep
from participant.runtime.offline.folder_reader import Logs, questions_page, whole_effects
from protocol.control.operator_requests import Page, cursor_of, merged, page_of
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import record_in
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.epochs.turn_index import find_turns, turn_of
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Iterator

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
    """Return one API page of questions, newest first.

    Args:
        local: The folder or database with the participants' logs.
        store: The cluster's epoch store.
        epoch: The newest epoch, or 0 if there is none.
        incarnation: Unused; all offline listings take it.
        agent: If given, list only this agent's questions.
        before: The pagination cursor.
        limit: The page size.
    """
    del incarnation
    document = questions_page(local, agent=agent, before=before, limit=limit)
    if not epoch:
        return document
    stored = StoredEpoch(store, read_outline(store, epoch), sleepers=False)

    def rows(name: str, ledgers: list[LedgerView]) -> Iterator[dict[str, Any]]:
        row = stored.rows[name]
        part = stored.without_sleepers(name)
        # Deadlines use the participant's own clock, so advance its value at the cut by the wall time since. For a
        # participant that has left (`row.left`), the cut is that of its last epoch.
        now = (part.clock or 0) + read_clocks().wall - (row.left or stored.outline).started_at
        turns = stored.sleeping(name, before=cursor_of(before))
        if agent:
            record = record_in(part, agent, ChunkReader(store)) if not row.left or row.holds(agent) else None
            turn = None if record is None else turn_of(record)
            turns = find_turns([(agent, turn)] if turn else (), (), bool, before=cursor_of(before))
        for sleeper in takewhile(lambda sleeper: sleeper.token, turns):
            answered = any(entry.ended for view in ledgers if (entry := view.get(sleeper.token)))
            if not answered and (question := sleeper.turn.question(sleeper.token)) is not None:
                yield shown_asleep(sleeper.agent, sleeper.turn, question, name, now)

    with ExitStack() as stack:
        ledgers = [stack.enter_context(whole_effects(local / name)) for name in document["participants"]]
        pages = [page_of(rows(name, ledgers), limit) for name in stored.rows]
    page = merged([*pages, Page(document["questions"], document["more"])], limit)
    return {**document, "questions": page.rows, "more": page.more}
