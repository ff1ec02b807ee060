"""Turns the return value of a called handler into an answer message, and decodes it for the caller. No I/O.

The answer is the turn's last message, so it is sent exactly when the turn commits. For an external call, the agent
sends the answer to itself, and the key table keeps it (`participant.snapshots.keys.table`).
"""

from __future__ import annotations

from functools import lru_cache
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from blake3 import blake3

from participant.agents.agent import Agent, Handler
from participant.agents.calls.answer_types import as_defined_now, encode_answer, returned_by, schema_of, type_named
from participant.agents.calls.changes import has_made_changes
from participant.agents.calls.errors import REPAIRABLE, UNTOUCHED, Rejected
from participant.agents.messaging import redefinition
from participant.agents.messaging.message_types import class_of, named, subclasses_of
from participant.agents.messaging.messages import too_long
from participant.agents.messaging.requests import is_request_type, reply_type
from participant.agents.steps.errors import decode_error, encode_error
from participant.state.dropped_fields import read_reply
from protocol.calls import ANSWER_TYPE, CANCELLED, SIGNAL, WITHDRAWING, Answer, CallNote, encode
from protocol.envelope import OUTSIDE, Envelope
from protocol.errors import UndecodableMessage, describe
from protocol.ids import MESSAGE_ID_BYTES, AgentId
from protocol.limits import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from participant.agents.context import Context
    from participant.agents.hosting.interface import MailboxHost
    from protocol.calls import LetterCause

FORGOTTEN: Final = "it was forgotten, with all its messages"
"""The failure reason of a call that was dropped, without a dead letter, because its agent was deleted."""

_WITHDRAWN: Final = "_cleancut_withdrawn"


def signal(source: str, target: str, name: str, body: object) -> tuple[Envelope, bytes]:
    """Build a signal: a control message, such as an answer or a deadlock probe, that is handled without a turn."""
    data = encode(body)
    identity = blake3(data).digest(length=MESSAGE_ID_BYTES)
    envelope = Envelope(identity, AgentId(source), AgentId(target), name, SIGNAL, data)
    return envelope, encode(envelope)


class Refusal(NamedTuple):
    """Returned by Cleancut's own handlers: the caller gets this error, but the turn commits, and has not failed."""

    error: Exception


def answering(entry: Handler, agent: Agent) -> Handler:
    """Wrap a handler so that its return value is sent to the caller."""
    declared = returned_by(getattr(type(agent), entry.name, entry.function))

    def answer(ctx: Context, value: object) -> None:
        ctx.check_open()
        request = cast("MailboxHost", ctx.host).mailbox[0][0]
        target, request_type = (ctx.self_id, "") if request.source == OUTSIDE else (request.source, request.type)
        if type(value) is Refusal:
            body = rejection(request, value.error)
        else:
            encoded = encode_answer(value, declared, ctx.self_id, refuses_enums=True)
            is_unchanged = request.source != OUTSIDE and not has_made_changes(ctx)
            body = Answer(request.id, request_type, *encoded, changed=False if is_unchanged else None)
        delivery = signal(ctx.self_id, target, ANSWER_TYPE, body)
        if len(delivery[1]) > MESSAGE_BYTES_MAX:
            raise too_long(f"answer to {request.type}", len(delivery[1]))
        ctx.sends.append(delivery)

    async def answer_when_done(ctx: Context, result: Awaitable[object]) -> None:
        answer(ctx, await result)

    def plain(agent: Agent, ctx: Context, message: object) -> Awaitable[None] | None:
        result = entry.function(agent, ctx, message)
        if hasattr(result, "__await__"):
            return answer_when_done(ctx, result)
        answer(ctx, result)
        return None

    async def awaited(agent: Agent, ctx: Context, message: object) -> None:
        answer(ctx, await entry.function(agent, ctx, message))

    wrapped = Handler(entry.name, awaited if entry.may_await or entry.never_awaits else plain)
    wrapped.may_await = entry.may_await
    wrapped.never_awaits = entry.never_awaits
    return wrapped


def rejection_in(error: BaseException | None) -> Rejected | None:
    """The `Rejected` that a handler raised, if any. An exception group counts only if it holds nothing else."""
    if isinstance(error, BaseExceptionGroup):
        rejections = [rejection_in(member) for member in error.exceptions]
        return None if any(member is None for member in rejections) else rejections[0]
    return error if isinstance(error, Rejected) else None


def rejection(request: Envelope, error: Exception, *, read: bool = False) -> Answer:
    """Build the answer to a rejected request. The error's cause is omitted, because it is not meant for callers."""
    if request.source == OUTSIDE:
        vars(error).pop(REPAIRABLE, None)  # only a calling agent needs it, in case it has no caller itself
    cause = error.__cause__
    object.__setattr__(error, "__cause__", None)
    data = encode_error(error)
    object.__setattr__(error, "__cause__", cause)
    request_type = "" if request.source == OUTSIDE else request.type
    return Answer(request.id, request_type, type(error).__name__, error=data, read=read)


def withdrawal_rejection(caller: str) -> Rejected:
    """Build the error for a request that was withdrawn."""
    return Rejected(f"{caller} has withdrawn its call to break a cycle", **{REPAIRABLE: UNTOUCHED, _WITHDRAWN: caller})


def is_withdrawn(note: CallNote) -> bool:
    """Whether a callee has removed a request at its caller's wish."""
    if note.sentence != WITHDRAWING or note.answer is None or not note.answer.error:
        return False
    return _WITHDRAWN in vars(decode_error(note.answer.error))


def failure_message(target: str, request: bytes, reason: str, *, read: bool = False, cause: LetterCause = "") -> str:
    """The error message for the caller of a request that failed."""
    if read:
        return f"{target} cannot be read: {reason}"
    if reason == CANCELLED:
        return f"the call of {target} was cancelled"
    if cause == "forgotten":
        return f"the call to {target} failed: {reason}"
    return f"the call to {target} failed: {reason}. {_advise_retry(request)}"


def describe_failure(target: str, answer: Answer) -> str:
    """Like `failure_message`, for the answer that a calling agent has got."""
    message = failure_message(target, answer.request, answer.reason, read=answer.read, cause=answer.cause)
    return after_drop(message, answer.request) if answer.dropped else message


def after_drop(message: str, request: bytes) -> str:
    """Update a text that may advise retrying the dead letter of this request, which is gone."""
    return message.replace(_advise_retry(request), "Its dead letter was dropped")


def _advise_retry(request: bytes) -> str:
    return f"Retry it with `cleancut dead-letters retry {request.hex()}`"


def value_of(
    answer: Answer,
    target: str,
    *,
    wanted: Any,  # noqa: ANN401 - a type form
    request: type,
    module: str,
    for_client: bool = False,
) -> Any:  # noqa: ANN401 - any type
    """Decode the handler's return value from an answer.

    Args:
        answer: Contains a value or an error.
        target: The agent that answered.
        wanted: The type that the caller asked for, or None for the type that the answer names.
        request: The class of the request.
        module: The caller's module.
        for_client: The caller is outside any turn.

    Raises:
        Rejected: The handler has raised it.
        UndecodableMessage: The type is not known here, or the value does not fit it.
    """
    if answer.error:
        raise decode_error(answer.error)
    declared = wanted
    kind = target.partition("/")[0]
    try:
        if wanted is None:
            declared = as_defined_now(_type_of(answer.type, kind, request, module, redefinition.definitions))
    except KeyError as error:
        raise UndecodableMessage(
            f"{target} has answered with the type {error}, which is not known here: name it with answer=..."
        ) from None
    try:
        return read_reply(schema_of(declared), answer.value, for_client=for_client)
    except Exception as error:  # noqa: BLE001 - a class's own validation may raise anything
        raise UndecodableMessage(f"the answer of {target} does not fit {declared!r}: {describe(error)}") from None


@lru_cache(1024)
def _type_of(name: str, kind: str, request: type, module: str, _definitions: int) -> Any:  # noqa: ANN401 - a type form
    # A class whose definition has failed has only the attributes of `Agent`.
    classes = cast("list[type[Agent]]", list(subclasses_of(Agent)))
    classes.sort(key=lambda cls: (cls.kind != kind, redefinition.was_replaced(cls)))
    handlers = [
        entry.function
        for cls in classes
        for handled, entry in cls.__cleancut_handlers__.items()
        if issubclass(request, class_of(handled)) or (request is str and named(handled)[0] == "Say")
    ]
    modules = (*(function.__module__ for function in handlers), request.__module__, module)
    if not is_request_type(request):
        return type_named(name, map(returned_by, handlers), modules)
    answered = type_named(name, (reply_type(request), *map(returned_by, handlers)), modules)
    # A worker whose class is no `Request` answers None on receipt. That must not pass for the declared reply.
    return reply_type(request) if answered is NoneType else answered
