"""Calls, as they cross channels and lie in epochs.

A request is an ordinary message with its version negated (`Envelope.is_call`). Its answer is a message of the type
`ANSWER_TYPE`. The caller keeps the call in the journal of its turn, as an entry of the kind `CALL`.
"""

from __future__ import annotations

from typing import Final

import msgspec

ANSWER_TYPE: Final = "cleancut.answer"
PROBE_TYPE: Final = "cleancut.probe"
"""Follows waiting calls from agent to agent, to find circles."""
CANCEL_TYPE: Final = "cleancut.cancel"
"""An order to cancel. Its body is an array of messages, each with its id and the number of its commits."""
READ_TYPE: Final = "cleancut.read"
"""Holds the request for a read-only handler. It enters no mailbox."""
FAILING_TYPE: Final = "cleancut.failing"
"""Tells a caller that an attempt at its request has failed. Its body is an `Answer` with the reason."""
SIGNAL: Final = 0
"""The version of the types above, and of no other message. These *signals* wait for no turn."""
CALL: Final = "call"

UNDO_PREFIX: Final = "cleancut:"
"""Begins the types of `protocol.undo.orders`. Unlike hooks and signals, these are ordinary calls."""
LOOK_TYPE: Final = UNDO_PREFIX + "look"
MOVE_TYPE: Final = UNDO_PREFIX + "move"
ONCE: Final = "cleancut-once-"
"""Begins a token that the program does not know. Nobody asks for its reply again, once that has arrived."""
UNDO_FIELD: Final = "_cc_undo"
"""The saved field with `protocol.undo.records`. A migration, and a class without ``undo=``, leave it behind."""

# How a call from outside stands.
ANSWERED: Final = "answered"
FAILED: Final = "failed"
"""Its message is a dead letter."""
CANCELLED: Final = "cancelled"
"""This is also the `Answer.reason` of such a call."""
REJECTED: Final = "rejected"
"""Its handler has raised `Rejected`."""
PENDING: Final = "pending"
NO_REPLY: Final = "no-reply"
"""Its agent has had the message, and keeps no reply to it."""
ELSEWHERE: Final = "elsewhere"
"""The participant that was asked does not have it."""
NO_REPLY_REASON: Final = (
    "the input was taken before, and no reply is kept: it was not sent as a call, "
    "its reply has made room for newer ones, its dead letter was dropped, or its agent was renamed or forgotten"
)


class Answer(msgspec.Struct, frozen=True, omit_defaults=True):
    """What became of a request."""

    request: bytes
    """Id of its message."""
    to: str = ""
    """Registered name of its type; "": it came from outside, so the agent that answers keeps this as a *reply*."""
    type: str = ""
    """Names the type of the value (`participant.agents.calls.answer_types`)."""
    value: bytes = b""
    """msgpack of what the handler returned; empty: the request is a dead letter, or was cancelled or rejected."""
    reason: str = ""
    """Why there is no value."""
    error: bytes = b""
    """The `Rejected` that the handler raised (`participant.agents.steps.errors`)."""
    read: bool = False
    """It comes from a read-only handler, and no turn has made it."""
    retryable: bool = False
    """The same token may retry this rejection (`participant.agents.calls.retry_point`)."""


class CallNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """A call in its caller's journal: the `FinishedStep.result` of its entry. The entry's key is the request's id."""

    target: str
    since: int
    """Wall clock, nanoseconds. The timeout runs from here; 0: from the next attempt."""
    placed: bool
    """The handler itself made it, and no task of the handler. So it has a certain place among the turn's calls."""
    answer: Answer | None = None
    error: str = ""
    """Name of the error that the handler got in place of an answer. A turn that runs again gets the same."""
    sentence: str = ""
    entries: int = 0
    """Length of the journal at that error. If it has grown, the handler has acted on the error."""
    lane: str = ""
    """The strand of the turn that made it. It tells equal calls apart."""
    read: bool = False
    """It has left as a read. That may be lost, so the turn asks until it has the answer."""


encode: Final = msgspec.msgpack.Encoder().encode
decode_answer: Final = msgspec.msgpack.Decoder(Answer).decode
decode_note: Final = msgspec.msgpack.Decoder(CallNote).decode
