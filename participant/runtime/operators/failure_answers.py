"""Answers operators' requests about dead letters and stopped agents, as JSON documents."""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING, Any

from protocol.control.operator_requests import Cursor, ListLetters, ResumeAgent, cursor_of, page_of
from protocol.limits import DECISION_SECONDS
from protocol.offline.reader import shown_letter

if TYPE_CHECKING:
    from participant.runtime.operators.failures import Failures
    from protocol.control.operator_requests import FailureRequest


async def answer_failures(failures: Failures, what: FailureRequest) -> dict[str, Any]:
    """Carry out one request.

    Raises:
        Refused: It cannot be done.
    """
    if isinstance(what, ListLetters):
        return _page(failures, what)
    if isinstance(what, ResumeAgent):
        decided = await failures.resume(what.agent, seconds=DECISION_SECONDS)
        return {"count": decided.count, "durable": decided.durable}
    found = failures.find(what.ids, what.agent)
    decided = await failures.decide(found, retry=what.retry, seconds=DECISION_SECONDS)
    named = [] if what.ids is None else [letter.message.id.hex() for _, letter in found]
    return {"count": decided.count, "durable": decided.durable, "ids": named}


def _page(failures: Failures, what: ListLetters) -> dict[str, Any]:
    before = cursor_of(what.before)
    placed = ((Cursor(each.at, each.message.id.hex()), host.id, each) for host, each in failures.find(agent=what.agent))
    older = (each for each in placed if before is None or each[0] < before)
    newest = heapq.nlargest(what.limit + 1, older, key=lambda each: each[0])
    page = page_of(({**shown_letter(agent, letter), "cursor": str(at)} for at, agent, letter in newest), what.limit)
    return {"dead_letters": page.rows, "more": page.more}
