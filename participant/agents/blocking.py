"""The synchronous context: ``ctx`` in a handler with ``blocking=True``, and ``ctx.blocking`` in any other thread."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from datetime import datetime, timedelta, tzinfo
from random import Random  # noqa: TID251 - the turn's own
from threading import Lock  # noqa: TID251 - it is made for threads
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    NoReturn,
    ParamSpec,
    Protocol,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    overload,
)
from uuid import UUID  # noqa: TID251 - only the type

from participant.agents.failures.misuse import WorkflowHints
from participant.agents.messaging.requests import Request
from participant.agents.messaging.typed import (
    Arguments,
    AsyncHandler,
    M,
    PlainHandler,
    Startable,
    Target,
    addressed,
    workflow_start,
)
from participant.agents.steps.rules import DoubtfulStep
from participant.agents.team import Team
from protocol.control.tasks import TaskStatus
from protocol.errors import LocalProtocolError, misuse
from protocol.ids import AgentId

T = TypeVar("T")
P = ParamSpec("P")


class SendOptions(TypedDict, total=False):
    """The keywords of `Context.send`."""

    task: bool | str | None
    labels: Mapping[str, str] | None
    headers: Mapping[str, str] | None
    intent: object


class CallOptions(TypedDict, total=False):
    """The keywords of `Context.call`, except for the type of the answer."""

    timeout: float | str | timedelta | None
    diverged: Literal["refuse", "replay", "anew"]


class NamedSink(Protocol):
    """A sink, as far as an agent is concerned."""

    @property
    def name(self) -> str:
        """Unique in the cluster."""
        ...


class AsyncContext(Protocol):
    """The members of `Context` that a `BlockingContext` forwards to."""

    source: AgentId
    input_token: str
    attempt: int
    closed: bool

    def wait_task(self, token: str, *, timeout: float | str | timedelta | None = None) -> Awaitable[TaskStatus]: ...
    def write_off(self) -> Awaitable[None]: ...
    @property
    def self_id(self) -> AgentId: ...
    @property
    def message_id(self) -> bytes: ...
    @property
    def origin(self) -> str: ...
    @property
    def headers(self) -> Mapping[str, str]: ...
    @property
    def labels(self) -> Mapping[str, str]: ...
    @property
    def planned(self) -> datetime | None: ...
    @property
    def is_call(self) -> bool: ...
    @property
    def cancelled(self) -> bool: ...
    @property
    def committed(self) -> int: ...
    @property
    def random(self) -> Random: ...
    @property
    def step(self) -> Callable[..., Awaitable[Any]]: ...
    def call(self, target: str, message: object) -> Awaitable[Any]: ...
    def ask(self, question: object) -> Awaitable[Any]: ...
    def send(self, target: str, message: object, **options: Unpack[SendOptions]) -> object: ...
    def after(
        self,
        seconds: float | str | timedelta,
        message: object,
        *,
        key: str | None = None,
        task: bool | str = False,
        labels: Mapping[str, str] | None = None,
    ) -> Any: ...  # noqa: ANN401 - as `send`
    def at(
        self,
        when: datetime,
        message: object,
        *,
        key: str | None = None,
        task: bool | str = False,
        labels: Mapping[str, str] | None = None,
    ) -> Any: ...  # noqa: ANN401 - as `send`
    def every(
        self, schedule: float | str | timedelta, message: object, *, zone: str | tzinfo = "UTC", key: str | None = None
    ) -> str: ...
    def cancel_timer(self, key: str) -> None: ...
    def emit(self, sink: NamedSink | str, payload: object) -> None: ...
    def stream(self, item: object) -> None: ...
    def now(self) -> datetime: ...
    def patched(self, name: str) -> bool: ...
    @property
    def added_step(self) -> Callable[..., Awaitable[None]]: ...
    @property
    def team(self) -> Team: ...
    def uuid(self) -> UUID: ...
    def sleep(self, duration: float | str | timedelta) -> Awaitable[None]: ...
    def lane(self, name: str) -> AbstractContextManager[None]: ...
    def commit(self) -> Awaitable[None]: ...
    def in_doubt(self) -> Awaitable[tuple[DoubtfulStep, ...]]: ...
    def forget(self) -> None: ...
    def request_epoch(self, reason: str) -> None: ...


class BlockingContext(WorkflowHints):
    """A `Context` for code in a thread. `step`, `call`, `ask` and `in_doubt` return their results without ``await``.

    Args:
        context: The turn's context.
        wait: Runs a call on the event loop, and blocks until it returns.
        on_loop: Also create messages on the event loop. This is required unless the agent has blocking handlers,
            because other agents share one hasher for message ids.
    """

    def __init__(
        self,
        context: AsyncContext,
        wait: Callable[[Callable[[], Awaitable[Any]]], Any],
        *,
        on_loop: bool = False,
    ) -> None:
        self._context = context
        self._wait = wait
        self._on_loop = on_loop
        self._lock = Lock()
        self.self_id = context.self_id
        self.message_id = context.message_id
        self.source = context.source
        self.input_token = context.input_token
        self.origin = context.origin
        self.headers = context.headers
        self.labels = context.labels
        self.planned = context.planned
        self.is_call = context.is_call
        # These only append to the turn's lists, which are not read until the turn ends.
        self._send = self._serialized(context.send)
        self.after = self._serialized(context.after)
        self.at = self._serialized(context.at)
        self.every = self._serialized(context.every)
        self.cancel_timer = self._serialized(context.cancel_timer)
        self.uuid = self._serialized(context.uuid)
        self.lane = context.lane
        self.stream = context.stream
        self.forget = self._serialized(context.forget)
        self.emit = self._serialized(context.emit)
        self.request_epoch = self._serialized(context.request_epoch)

    def _serialized(self, method: Callable[P, T]) -> Callable[P, T]:
        """Wrap a method so that only one thread runs it at a time."""

        def call(*arguments: P.args, **keywords: P.kwargs) -> T:
            if not self._on_loop:
                with self._lock:
                    return method(*arguments, **keywords)

            async def run() -> T:
                return method(*arguments, **keywords)

            return cast("T", self._wait(run))

        return call

    def __cleancut_parts__(self) -> tuple[()]:
        """Contexts are ignored when steps are compared on replay (`participant.agents.steps.objects`)."""
        return ()

    @property
    def blocking(self) -> BlockingContext:
        """This context, so that a tool can write ``current().blocking`` below any handler."""
        return self

    @property
    def team(self) -> Team:
        """As `Context.team`. Its methods need an ``async def`` step."""
        return self._context.team

    @property
    def attempt(self) -> int:
        """As `Context.attempt`."""
        return self._context.attempt

    @property
    def committed(self) -> int:
        """As `Context.committed`."""
        return self._context.committed

    if not TYPE_CHECKING:  # type checkers must report it as missing

        def saga(self) -> NoReturn:
            """Internal: a cancellation could not be kept from a thread's compensations."""
            remedy = "use an `async def` handler without blocking=True. Its steps may still be plain functions"
            raise misuse(LocalProtocolError(f"ctx.saga() does not work in a thread: {remedy}"))

    def commit(self) -> None:
        """As `Context.commit`."""
        self._wait(self._context.commit)

    def write_off(self) -> None:
        """As `Context.write_off`."""
        self._wait(self._context.write_off)

    @property
    def closed(self) -> bool:
        """Whether the turn has ended, for example by a rollback. A long computation can poll this and return early."""
        return self._context.closed

    @property
    def cancelled(self) -> bool:
        """As `Context.cancelled`. The next step, call, question or sleep raises; without one, the turn is undone."""
        return self._context.cancelled

    @overload
    def step(self, function: Callable[..., Awaitable[T]], /, *arguments: Any, **settings: Any) -> T: ...  # noqa: ANN401 - as the function's
    @overload
    def step(self, function: Callable[..., T], /, *arguments: Any, **settings: Any) -> T: ...  # noqa: ANN401 - as the function's
    def step(self, function: Callable[..., Any], /, *arguments: Any, **settings: Any) -> Any:
        """As `Context.step`."""
        return self._wait(lambda: self._context.step(function, *arguments, **settings))

    def added_step(self, name: str, function: Callable[..., Any], /, *arguments: Any, **settings: Any) -> None:  # noqa: ANN401 - as the function's
        """As `Context.added_step`."""
        self._wait(lambda: self._context.added_step(name, function, *arguments, **settings))

    @overload
    def send(self, target: str, message: object, **options: Unpack[SendOptions]) -> Any: ...  # noqa: ANN401
    @overload
    def send(
        self, handler: PlainHandler[M, object], name: str, message: M, /, **options: Unpack[SendOptions]
    ) -> Any: ...  # noqa: ANN401
    def send(self, target: Target, message: object, *typed: object, **options: Unpack[SendOptions]) -> Any:
        """As `Context.send`."""
        return self._send(*addressed(target, message, typed), **options)

    def start(
        self,
        workflow: type[Startable[*Arguments]],
        name: str,
        /,
        *arguments: *Arguments,
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """As `Context.start`."""
        agent, message = workflow_start(workflow, name, *arguments)
        self.send(agent, message, task=agent, labels={**self.labels, **(labels or {})})

    @overload
    def call(self, target: str, message: Request[T], **settings: Any) -> T: ...  # noqa: ANN401
    @overload
    def call(self, target: str, message: object, **settings: Any) -> Any: ...  # noqa: ANN401
    @overload
    def call(self, handler: AsyncHandler[M, T], name: str, message: M, /, **settings: Any) -> T: ...  # noqa: ANN401
    @overload
    def call(self, handler: PlainHandler[M, T], name: str, message: M, /, **settings: Any) -> T: ...  # noqa: ANN401
    def call(self, target: Target, message: object, *typed: object, **settings: Any) -> Any:  # type: ignore[misc]
        """As `Context.call`."""
        agent, message = addressed(target, message, typed)
        return self._wait(lambda: self._context.call(agent, message, **settings))

    def ask(self, question: object, **settings: Any) -> Any:  # noqa: ANN401 - of the type that `answer` names
        """As `Context.ask`."""
        return self._wait(lambda: self._context.ask(question, **settings))

    def now(self) -> datetime:
        """As `Context.now`."""

        async def read() -> datetime:
            return self._context.now()

        return cast("datetime", self._wait(read))

    def patched(self, name: str) -> bool:
        """As `Context.patched`."""

        async def read() -> bool:
            return self._context.patched(name)

        return cast("bool", self._wait(read))

    def sleep(self, duration: float | str | timedelta) -> None:
        """As `Context.sleep`."""
        self._wait(lambda: self._context.sleep(duration))

    def wait_task(self, token: str, *, timeout: float | str | timedelta | None = None) -> TaskStatus:
        """As `Context.wait_task`."""
        return cast("TaskStatus", self._wait(lambda: self._context.wait_task(token, timeout=timeout)))

    @property
    def random(self) -> Random:
        """As `Context.random`."""
        return self._context.random

    def in_doubt(self) -> tuple[DoubtfulStep, ...]:
        """As `Context.in_doubt`."""
        return tuple(self._wait(self._context.in_doubt))
