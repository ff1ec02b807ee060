"""`WorkflowContext`: a `Context` whose messages leave and arrive while its turn runs."""

from __future__ import annotations

import types
from collections.abc import Coroutine, Mapping
from datetime import timedelta
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    NoReturn,
    TypeVar,
    TypeVarTuple,
    Union,
    get_args,
    get_origin,
    overload,
)

from participant.agents.context import Context, SinkName
from participant.agents.messaging.message_types import is_message_type
from participant.agents.scheduling.schedules import duration_ns
from participant.agents.steps.rules import IN_STEP
from participant.workflows.definition import Workflow, definition_of
from participant.workflows.messages import AwaitEnd, Outcome
from protocol.errors import LocalProtocolError
from protocol.headers import labels_in
from protocol.ids import is_visible_text

if TYPE_CHECKING:
    from participant.runtime.execution.turns.receiving import Receiver
    from participant.runtime.execution.turns.sending import Sender

M = TypeVar("M")
R = TypeVar("R")
Arguments = TypeVarTuple("Arguments")

STATUS_CHARS_MAX: Final = 200
_USE_A_WAIT: Final = "wait with `await ctx.sleep(...)` or `await ctx.receive(..., timeout=...)`"


class _Absent:
    """Hides a method of `Context`, with an error that says what a workflow does instead."""

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> NoReturn:
        raise AttributeError(f"a workflow has no ctx.{self._name}: {self._remedy}")


class ChildWorkflow(Generic[R]):
    """What `WorkflowContext.start` returns."""

    def __init__(self, context: Context, workflow: object, agent: str) -> None:
        self._context = context
        self._definition = definition_of(workflow)
        self.id = agent
        """``kind/name``: the address for messages, and the token of its task."""

    async def result(self, timeout: float | str | timedelta | None = None) -> R:
        """Wait for the child's return value. It raises as `Context.call` does."""
        outcome = await self._context.call(self.id, AwaitEnd(), answer=Outcome, timeout=timeout)
        result: R = self._definition.result_of(outcome, self.id)
        return result


class WorkflowContext(Context):
    """What a workflow gets as ``ctx``. It has the steps, questions, calls and time of a `Context`.

    ``send`` and ``emit`` take effect at once, and only once. There are no commits and no timers.
    """

    __slots__ = ()

    commit = _Absent("its sends leave at once, and its local variables are rebuilt by replay")
    after = _Absent(_USE_A_WAIT)
    at = _Absent(_USE_A_WAIT)
    cancel_timer = _Absent(_USE_A_WAIT)
    every = _Absent("declare it with @workflow(schedule=...)")
    forget = _Absent("it is forgotten when its idempotency key expires")

    @property
    def name(self) -> str:
        """The name under which this workflow was started."""
        return self.self_id.partition("/")[2]

    if not TYPE_CHECKING:  # type checkers keep the overloads of `Context.send`

        def send(self, target: object, message: object, *typed: object, **options: object) -> str | None:
            """As `Context.send`, but the message leaves now. A replay does not send it again."""
            sender, _ = self._exchange("send")
            token = super().send(target, message, *typed, **options)
            envelope, _ = self.sends.pop()
            message_id = sender.send(envelope, typed[0] if typed else message)
            return message_id.hex() if token == envelope.id.hex() else token

    def emit(self, sink: SinkName | str, payload: object) -> None:
        """As `Context.emit`, but the output does not wait for the end of the workflow."""
        sender, _ = self._exchange("emit")
        super().emit(sink, payload)
        assert self.outputs, "it has just been added"
        _, name, encoded = self.outputs.pop()
        sender.emit(name, encoded, payload)

    def set_status(self, status: str) -> None:
        """Publish a short text, such as ``"waiting for approval"``. Clients read it, and list workflows by it.

        Raises:
            ValueError: It is not one line of 1 to 200 characters.
        """
        sender, _ = self._exchange("set_status")
        if not _is_status(status):
            raise ValueError(f"a status must be one line of 1 to {STATUS_CHARS_MAX} characters, got {status!a:.60}")
        sender.set_status(str.__str__(status))  # the value, if it is a member of an enum

    @overload
    def receive(self, message_type: type[M], *, timeout: None = None) -> Coroutine[Any, Any, M]: ...
    @overload
    def receive(
        self, message_type: type[M], *, timeout: float | str | timedelta | None
    ) -> Coroutine[Any, Any, M | None]: ...
    @overload
    def receive(
        self, message_type: types.UnionType, *, timeout: float | str | timedelta | None = None
    ) -> Coroutine[Any, Any, Any]: ...
    def receive(
        self, message_type: object, *, timeout: float | str | timedelta | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Wait for the next message of this type. One that came earlier is returned at once.

        Args:
            message_type: A message class, or a union such as ``Approval | Refusal``. Subclasses count too.
            timeout: Written as for `sleep`; None: no limit. The deadline survives restarts.

        Returns:
            The message, or None after the timeout.
        """
        _, receiver = self._exchange("receive")
        is_union = get_origin(message_type) in {types.UnionType, Union}
        classes: tuple[Any, ...] = get_args(message_type) if is_union else (message_type,)
        if not all(map(is_message_type, classes)):
            raise TypeError(f"ctx.receive takes a message class, such as a dataclass, not {message_type!r:.80}")
        return receiver.receive(classes, None if timeout is None else duration_ns("receive", timeout))

    def call_workflow(
        self, workflow: type[Workflow[R, *Arguments]], name: str, /, *arguments: *Arguments
    ) -> Coroutine[Any, Any, R]:
        """Run a child workflow as a part of this task, and await its result. It raises as `Context.call` does."""
        definition = definition_of(workflow)
        message = definition.input_message(arguments)
        return self.call(definition.agent_id(name), message, timeout=None)

    async def start(
        self,
        workflow: type[Workflow[R, *Arguments]],
        name: str,
        /,
        *arguments: *Arguments,
        labels: Mapping[str, str] | None = None,
    ) -> ChildWorkflow[R]:
        """Start a child workflow as a task of its own. It has this workflow's labels and `labels`."""
        definition = definition_of(workflow)
        agent = definition.agent_id(name)
        all_labels = {**labels_in(self.carried), **(labels or {})}
        self.send(agent, definition.input_message(arguments), task=agent, labels=all_labels)
        return ChildWorkflow(self, workflow, agent)

    def _exchange(self, method: str) -> tuple[Sender, Receiver]:
        self.check_open()
        caller = self.host.caller
        if IN_STEP.get() or (caller is not None and caller.threads.is_other()):
            raise LocalProtocolError(
                f"workflow {self.self_id}: ctx.{method} was called in a step or a thread, which a replay may skip. "
                "Return what is needed, and call it in the workflow"
            )
        run = self.run
        assert run is not None and run.sender is not None and run.receiver is not None, "it has started"  # noqa: PT018
        return run.sender, run.receiver


def _is_status(text: object) -> bool:
    return isinstance(text, str) and 0 < len(text) <= STATUS_CHARS_MAX and is_visible_text(text)
