"""Answers operators' requests about dead letters and stopped agents, as JSON documents."""

from __future__ import annotations

import heapq
from functools import partial
from typing import TYPE_CHECKING, Any

from protocol.control.operator_requests import Cursor, ForgetAgent, ListLetters, ResumeAgent, cursor_of, page_of
from protocol.limits import DECISION_SECONDS
from protocol.offline.reader import shown_letter

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.runtime.cluster.operators.failures import Failures
    from protocol.control.operator_requests import FailureRequest
    from protocol.epochs.dead_letters import Letter


async def answer_failures(failures: Failures, what: FailureRequest) -> dict[str, Any]:
    """Carry out one request.

    Raises:
        Refused: It cannot be done.
    """
    if isinstance(what, ListLetters):
        return _page(failures, what)
    if isinstance(what, ResumeAgent | ForgetAgent):
        decide = partial(failures.resume, by=what.by) if isinstance(what, ResumeAgent) else failures.forget
        decided = await decide(what.agent, seconds=DECISION_SECONDS)
        return {"count": decided.count, "durable": decided.durable}
    found = failures.find(what.ids, what.agent)
    decided = await failures.decide(found, retry=what.retry, by=what.by, seconds=DECISION_SECONDS)
    named = [] if what.ids is None else [letter.message.id.hex() for _, letter in found]
    return {"count": decided.count, "durable": decided.durable, "ids": named}


def _page(failures: Failures, what: ListLetters) -> dict[str, Any]:
    return letters_page(((host.id, each) for host, each in failures.find(agent=what.agent)), what.before, what.limit)


def letters_page(letters: Iterable[tuple[str, Letter]], cursor: str, limit: int) -> dict[str, Any]:
    """The newest of these agents' dead letters before a cursor, in the form of the API."""
    before = cursor_of(cursor)
    placed = ((Cursor(each.at, each.message.id.hex()), agent, each) for agent, each in letters)
    older = (each for each in placed if before is None or each[0] < before)
    newest = heapq.nlargest(limit + 1, older, key=lambda each: each[0])
    page = page_of(({**shown_letter(agent, letter), "cursor": str(at)} for at, agent, letter in newest), limit)
    return {"dead_letters": page.rows, "more": page.more}
