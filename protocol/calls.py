"""Wire and storage formats of request/response calls to agents.

A request is an ordinary message with its version negated (`Envelope.is_call`). Its answer is a message of the type
`ANSWER_TYPE`. The caller keeps the call in the journal of its turn, as an entry of the kind `CALL`.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

ANSWER_TYPE: Final = "cleancut.answer"
PROBE_TYPE: Final = "cleancut.probe"
"""Forwarded along pending calls from agent to agent, to detect deadlock cycles."""
CANCEL_TYPE: Final = "cleancut.cancel"
"""A cancellation request. Its body is an array of messages, each given by its id and its commit count."""
READ_TYPE: Final = "cleancut.read"
"""Holds the request for a read-only handler. It enters no mailbox."""
FAILING_TYPE: Final = "cleancut.failing"
"""Tells a caller that an attempt at its request has failed. Its body is an `Answer` with the reason."""
SIGNAL: Final = 0
"""The version of the types above, and of no other message. These *signals* wait for no turn."""
CALL: Final = "call"
CHILD: Final = "child"
"""The `FinishedStep.shown` of the call that ``ctx.start`` makes. Other calls have the id of their step there."""
AWAIT_END: Final = "workflow.AwaitEnd"
"""The type of a request that only waits for the end of a workflow."""
DESCRIBE: Final = "workflow.Describe"
"""The type of the read that returns a workflow's status and outcome."""

UNDO_PREFIX: Final = "cleancut:"
"""Prefix of the message types in `protocol.undo.orders`. Unlike hooks and signals, these are ordinary calls."""
LOOK_TYPE: Final = UNDO_PREFIX + "look"
MOVE_TYPE: Final = UNDO_PREFIX + "move"
REWIND_TYPE: Final = UNDO_PREFIX + "rewind"
RESTORE_FILES_TYPE: Final = UNDO_PREFIX + "restore-files"
FOLLOW_TYPE: Final = UNDO_PREFIX + "follow"
CHAT_PREFIX: Final = "cleancut-chat:"
"""Starts the idempotency key of each message that a chat endpoint sends."""
ONCE: Final = "cleancut-once-"
"""Prefix of a generated idempotency key. The program never sees it, so a delivered reply is never requested again."""
UNDO_FIELD: Final = "_cc_undo"
"""The saved field that holds `protocol.undo.records`. A migration, or a class without ``undo=``, drops it."""

# Statuses of an external call.
ANSWERED: Final = "answered"
FAILED: Final = "failed"
"""Its message is a dead letter."""
CANCELLED: Final = "cancelled"
"""This is also the `Answer.reason` of such a call."""
REJECTED: Final = "rejected"
"""Its handler has raised `Rejected`. For a send, this is the reason of an `Answer` and then of the journal's entry."""
ONE_WAY: Final = "one-way"
"""The reason of a send's entry if its receiver has no channel back, and so cannot report a rejection."""
PENDING: Final = "pending"
NO_REPLY: Final = "no-reply"
"""The agent received the message but has no stored reply."""
ELSEWHERE: Final = "elsewhere"
"""The participant that was asked does not have it."""
NO_REPLY_REASON: Final = (
    "the input was already accepted, and no reply is kept: it was not sent as a call, "
    "its reply has expired, its dead letter was dropped, or its agent was renamed or forgotten"
)

WITHDRAWING: Final = "withdrawing"
"""The `CallNote.sentence` of a call whose callee was asked to remove it. It is stored, so it must not change."""

LetterCause: TypeAlias = Literal["", "undone-rollout", "awaits-code", "forgotten"]
"""Why no handler has got a message, where code needs to know.

* ``undone-rollout``: only code that is no longer deployed can read it. Code that can retries it.
* ``awaits-code``: the same for a workflow's call. That caller keeps waiting, and is not told of a failure.
* ``forgotten``: its agent was deleted. Only its caller learns that, and no dead letter is kept.
"""


def cause_of_old_record(reason: str) -> LetterCause:
    """Below data format 8, dead letters and answers had the cause only in their reason.

    A user's error never matches, because it begins with its type.
    """
    if reason.startswith("a workflow waits for this call, and "):
        return "awaits-code"
    if reason.startswith("the rollout was undone: "):
        return "undone-rollout"
    return "forgotten" if reason == "it was forgotten, with all its messages" else ""


class Answer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The outcome of a request."""

    request: bytes
    """Id of its message."""
    to: str = ""
    """Registered name of the request's type. Empty for an external call: the agent then stores this as a *reply*."""
    type: str = ""
    """Names the type of the value (`participant.agents.calls.answer_types`)."""
    value: bytes = b""
    """msgpack of what the handler returned; empty: the request is a dead letter, or was cancelled or rejected."""
    reason: str = ""
    """Why there is no value. An answer without even a reason withdraws a failure: the dead letter is being retried."""
    error: bytes = b""
    """The `Rejected` that the handler raised (`participant.agents.steps.errors`)."""
    read: bool = False
    """Produced by a read-only handler, outside any turn."""
    retryable: bool = False
    """The same token may retry this rejection (`participant.agents.calls.retry_point`)."""
    changed: bool | None = None
    """For a calling agent: whether the request has changed anything. None: it has if there is a value."""
    cleaned_up: bool = False
    """The request was cancelled, and its handler has acted since. Another run would take undone steps for done."""
    dropped: bool = False
    """The request was a dead letter, which an operator has dropped. So no other answer will follow."""
    incurable: bool = False
    """The request is a dead letter that has done nothing, and that only other code can handle."""
    held: bool = False
    """In a notice: the request has not failed, but waits behind a half-done turn."""
    stored_cause: LetterCause = ""

    @property
    def cause(self) -> LetterCause:
        """`stored_cause`, also for an old record."""
        return self.stored_cause or cause_of_old_record(self.reason)

    @property
    def has_changed(self) -> bool:
        """Whether the request has changed anything so far (`participant.agents.calls.changes`)."""
        return bool(self.value) and not self.read if self.changed is None else self.changed


class CallNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """A call in its caller's journal: the `FinishedStep.result` of its entry. The entry's key is the request's id."""

    target: str
    since: int
    """Wall clock, nanoseconds. The timeout runs from here; 0: from the next attempt."""
    placed: bool
    """Made by the handler itself rather than a child task, so its position among the turn's calls is deterministic."""
    answer: Answer | None = None
    error: str = ""
    """Name of the error that the handler got in place of an answer. A turn that runs again gets the same."""
    sentence: str = ""
    entries: int = 0
    """Length of the journal at that error. If it has grown, the handler has acted on the error."""
    lane: str = ""
    """Stable name of the handler or child task that made the call. Distinguishes otherwise identical calls."""
    read: bool = False
    """Sent as a read-only request. Those can be lost, so the turn resends it until the answer arrives."""
    after_cancel: bool = False
    """Sent after the handler received its turn's cancellation, or repeated for a saga. No cancellation applies."""
    ends_with_wait: bool = False
    """The callee is cancelled if the caller cancels its wait."""
    awaits_code: bool = False
    """The callee has set the request aside (``awaits-code``), so the call no longer times out."""
    unsent_before: tuple[bytes, ...] = ()
    """The ids of the calls that its run had made before it and had not sent, such as one that timed out at once."""


encode: Final = msgspec.msgpack.Encoder().encode
decode_answer: Final = msgspec.msgpack.Decoder(Answer).decode
decode_note: Final = msgspec.msgpack.Decoder(CallNote).decode


def chat_message_id(token: str) -> str:
    """The browser's message id in an idempotency key of the form ``cleancut-chat:DIGEST:ID``, or ""."""
    return token.removeprefix(CHAT_PREFIX).partition(":")[2] if token.startswith(CHAT_PREFIX) else ""
