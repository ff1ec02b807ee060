"""The side of the agent that is called: its handler's return value becomes a message. And how that is read. Pure.

The answer is the last message of the turn, so it leaves exactly when the turn commits. An agent sends the answer to a
call from outside to itself, and keeps it (`participant.agents.calls.replies`).
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, cast

from blake3 import blake3

from participant.agents.agent import Agent, Handler
from participant.agents.calls.answer_types import as_defined_now, encode_answer, returned_by, schema_of, type_named
from participant.agents.calls.errors import Rejected
from participant.agents.messaging import redefinition
from participant.agents.messaging.message_types import class_of, named, subclasses_of
from participant.agents.messaging.messages import too_long
from participant.agents.steps.errors import decode_error, encode_error
from protocol.calls import ANSWER_TYPE, CANCELLED, SIGNAL, Answer, encode
from protocol.envelope import OUTSIDE, Envelope
from protocol.errors import UndecodableMessage, describe
from protocol.ids import MESSAGE_ID_BYTES, AgentId
from protocol.limits import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost

FORGOTTEN: Final = "it was forgotten, with all its messages"
"""Why an agent gives a call up that is no dead letter."""


def signal(source: str, target: str, name: str, body: object) -> tuple[Envelope, bytes]:
    """An answer or a probe as a message."""
    data = encode(body)
    identity = blake3(data).digest(length=MESSAGE_ID_BYTES)
    envelope = Envelope(identity, AgentId(source), AgentId(target), name, SIGNAL, data)
    return envelope, encode(envelope)


def answering(entry: Handler, agent: Agent) -> Handler:
    """A handler that runs this one for a call, and sends what it returns."""
    declared = returned_by(getattr(type(agent), entry.name, entry.function))

    def answer(ctx: Context, value: object) -> None:
        ctx.check_open()
        request = cast("AgentHost", ctx.host).mailbox[0][0]
        target, to = (ctx.self_id, "") if request.source == OUTSIDE else (request.source, request.type)
        body = Answer(request.id, to, *encode_answer(value, declared, ctx.self_id))
        delivery = signal(ctx.self_id, target, ANSWER_TYPE, body)
        if len(delivery[1]) > MESSAGE_BYTES_MAX:
            raise too_long(f"answer to {request.type}", len(delivery[1]))
        ctx.sends.append(delivery)

    async def later(ctx: Context, result: Awaitable[object]) -> None:
        answer(ctx, await result)

    def plain(agent: Agent, ctx: Context, message: object) -> Awaitable[None] | None:
        result = entry.function(agent, ctx, message)
        if hasattr(result, "__await__"):
            return later(ctx, result)
        answer(ctx, result)
        return None

    async def awaited(agent: Agent, ctx: Context, message: object) -> None:
        answer(ctx, await entry.function(agent, ctx, message))

    wrapped = Handler(entry.name, awaited if entry.may_await or entry.never_awaits else plain)
    wrapped.may_await, wrapped.never_awaits = entry.may_await, entry.never_awaits
    return wrapped


def rejection_in(error: BaseException | None) -> Rejected | None:
    """The rejection with which a handler has ended. Of a task group it is the first, unless a task has failed otherwise."""
    if isinstance(error, BaseExceptionGroup):
        found = [rejection_in(each) for each in error.exceptions]
        return None if any(each is None for each in found) else found[0]
    return error if isinstance(error, Rejected) else None


def rejection(request: Envelope, error: Rejected, *, read: bool = False) -> Answer:
    """The answer to a request that is rejected. It does not have the error's cause, which is not meant for callers."""
    cause = error.__cause__
    object.__setattr__(error, "__cause__", None)
    data = encode_error(error)
    object.__setattr__(error, "__cause__", cause)
    to = "" if request.source == OUTSIDE else request.type
    return Answer(request.id, to, type(error).__name__, error=data, read=read)


def failure_sentence(target: str, request: bytes, reason: str, *, read: bool = False) -> str:
    """What a caller is told about a request that has no answer."""
    if read:
        return f"{target} cannot be read: {reason}"
    if reason == CANCELLED:
        return f"the call of {target} was cancelled"
    if reason == FORGOTTEN:
        return f"{target} has given the call up: {reason}"
    return f"{target} has given the call up: {reason}. `cleancut dead-letters retry {request.hex()}` gives it again"


def value_of(answer: Answer, target: str, *, wanted: Any, request: type, module: str) -> Any:  # noqa: ANN401 - any type
    """What the handler returned.

    Args:
        answer: It has a value or an error.
        target: The agent that has answered.
        wanted: The type that the caller names; None: the one that the answer names.
        request: The class of the request.
        module: The caller's module.

    Raises:
        Rejected: The handler has raised it.
        UndecodableMessage: The type is not known here, or the value does not fit it.
    """
    if answer.error:
        raise decode_error(answer.error)
    declared, kind = wanted, target.partition("/")[0]
    try:
        if wanted is None:
            declared = as_defined_now(_type_of(answer.type, kind, request, module, redefinition.definitions))
    except KeyError as error:
        raise UndecodableMessage(
            f"{target} has answered with the type {error}, which is not known here: name it with answer=..."
        ) from None
    try:
        return schema_of(declared).read(answer.value)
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
    modules = (*(each.__module__ for each in handlers), request.__module__, module)
    return type_named(name, map(returned_by, handlers), modules)
