"""Keeps track of the requests that a workflow has received, so that each is answered exactly once. No I/O.

A request is *open* while its turn's journal has its receipt and no reply. The reply's entry is written together with
the answer, so a cut has both or neither.

Rules:
    * Only a call of a `Request` class stays open. Any other call is answered with None when it is received.
    * The first answer stands. A replay that would give another one is held.
    * Whatever discards a journal answers its open requests with an error: the end of the round or of the workflow, an
      operator's end, or the drop of a dead letter. A failed attempt keeps them open for its retry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.calls.answers import rejection, signal
from participant.agents.calls.errors import CallFailed
from participant.agents.workflows.receipts import requests_in
from protocol.calls import ANSWER_TYPE, REJECTED, Answer, encode
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.journal import REPLY, FinishedStep, Position, result_for_display

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from participant.agents.hosting.host import AgentHost


def reply_position(request: Envelope) -> Position:
    """Return where a journal has the reply to a request."""
    return REPLY, request.type, 0, request.id


def reply_entry(request: Envelope, answer: Answer, identity: bytes, turn_id: bytes, wall_ns: int) -> FinishedStep:
    """Build the journal entry of a reply. Its result is only for display."""
    result = encode(f"rejected with {answer.type}") if answer.error else result_for_display(answer.value)
    reason = REJECTED if answer.error else ""
    shown = f"to {request.source}"
    return FinishedStep(
        turn_id,
        REPLY,
        request.type,
        0,
        "done",
        result,
        reason,
        b"",
        shown,
        request.id,
        wall_ns,
        wall_ns,
        None,
        identity,
    )


def open_requests(journal: Collection[FinishedStep]) -> list[Envelope]:
    """Return the requests of one turn that have no reply, oldest first, without bodies and headers."""
    answered = {entry.key for entry in journal if entry.kind == REPLY}
    return [replace(request, headers=()) for request in requests_in(journal) if request.id not in answered]


def open_requests_at(host: AgentHost) -> list[Envelope]:
    """Return the open requests of an agent's turns and dead letters."""
    if not host.agent.__cleancut_fallback__:
        return []
    journals: list[Collection[FinishedStep]] = [journal.values() for journal in host.journals.values()]
    journals += (letter.steps for letter in host.dead_letters.all())
    return [request for journal in journals for request in open_requests(journal)]


def delivery_of(answer: Answer, request: Envelope, agent: str) -> tuple[Envelope, bytes]:
    """Address an answer. That of an external call goes to the agent itself, for the key table."""
    return signal(agent, agent if request.source == OUTSIDE else request.source, ANSWER_TYPE, answer)


def unanswered(requests: Iterable[Envelope], agent: str, event: str) -> list[tuple[Envelope, bytes]]:
    """Answer open requests with an error. It is no rejection, since the workflow may have acted on them."""
    deliveries = []
    for request in requests:
        error = CallFailed(f"workflow {agent} has received this {request.type}, but {event} without a reply")
        answer = replace(rejection(request, error), changed=None if request.source == OUTSIDE else True)
        deliveries.append(delivery_of(answer, request, agent))
    return deliveries
