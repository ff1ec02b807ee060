"""The steps and calls of a saga, and how each is compensated.

A compensation ends when it has succeeded, or has been refused. Any other error of a call ends the attempt, and the
retry waits for the same request.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from participant.agents.calls.answers import failure_message
from participant.agents.calls.errors import CallFailed
from participant.agents.context import CallSettings
from participant.agents.failures.policies import ENDLESS
from participant.agents.messaging.message_types import is_message_type
from participant.agents.sagas import rules
from participant.agents.steps.binding import binding_error
from participant.agents.steps.options import OPTION_NAMES, describe_function, divide_keywords
from participant.agents.steps.rules import BY_PLACE, REFUSE
from participant.effects.entries import step_around
from participant.runtime.execution.replay.run import run_of
from protocol.calls import CALL, decode_note
from protocol.errors import SnapshotError, misuse
from protocol.ids import agent_id

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.agents.context import Context
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.sagas.turn_sagas import TurnSagas
    from protocol.epochs.journal import FinishedStep, Position


class Action(ABC):
    """One step or call. Creating it validates its compensation, so that a mistake there comes before the effect."""

    def __init__(self, context: Context, sagas: TurnSagas, name: str) -> None:
        self._context = context
        self._sagas = sagas
        self._run = run_of(context)
        self.name = name
        self.number = 0
        """Its place among the turn's actions, from 1. It is 0 until the action has started."""
        self._operations: list[Operation] = []
        """Its own, if it has got that far, and then those of its compensation."""

    @abstractmethod
    async def perform(self) -> Any:  # noqa: ANN401 - the step's or the callee's own
        """Take the step, or make the call."""

    @abstractmethod
    async def may_have_happened(self) -> bool:
        """Whether it needs its compensation. Ask once nothing awaits `perform`."""

    @abstractmethod
    async def compensate(self) -> None:
        """Undo it. Raises an error for which `rules.is_refusal` holds if that fails for good."""

    def positions(self) -> list[Position]:
        """Return where the journal has the action and its compensation, with all that is nested in them."""
        positions = [_journal_position(operation) for operation in self._operations]
        step_ids = {operation.call.position_id for operation in self._operations if operation.call is not None}
        nested = [position for position, entry in self._journal().items() if _step_around(entry) in step_ids]
        return [*positions, *nested]

    def _journal(self) -> dict[Position, FinishedStep]:
        return self._context.host.journals.get(self._context.turn_id, {})

    def _entry(self) -> FinishedStep | None:
        return self._journal().get(_journal_position(self._operations[0])) if self._operations else None

    async def _watched(self, pending: Awaitable[Any]) -> Any:  # noqa: ANN401 - as `perform`
        """Await a step or call, and learn which operation it is."""
        task = asyncio.current_task()
        self._sagas.watchers[task] = self._operations.append
        try:
            return await pending
        finally:
            self._sagas.watchers.pop(task, None)


class StepAction(Action):
    """A `Saga.step`."""

    def __init__(
        self,
        context: Context,
        sagas: TurnSagas,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        compensation: Callable[..., Any],
    ) -> None:
        if not all(map(callable, (function, compensation))):
            raise misuse(TypeError("saga.step and its compensate= take functions, not what they have returned"))
        options, shared = divide_keywords(function, len(arguments), keywords)
        super().__init__(context, sagas, options.name or describe_function(function).name)
        if options.key is not BY_PLACE:
            mistake = "a later turn would get its recorded result although it was compensated. Remove key="
            raise misuse(TypeError(f"saga.step({self.name}, ...) cannot have a key: {mistake}"))
        signature = describe_function(compensation)
        if mismatch := binding_error(compensation, len(arguments), {*shared, *["token"] * signature.wants_token}):
            raise misuse(
                TypeError(f"compensate={signature.name} must take the same arguments as step {self.name}: {mismatch}")
            )
        self._step: Callable[[], Awaitable[Any]] = partial(context.step, function, *arguments, **keywords)
        self._has_own_retry = options.retry is not None
        self._did_nothing = False

        # `Context.step` could take these for its own options.
        if ambiguous := {name: shared.pop(name) for name in OPTION_NAMES if name in shared}:
            compensation = partial(compensation, **ambiguous)
        self._compensation: Callable[[], Awaitable[Any]] = partial(
            cast("Callable[..., Awaitable[Any]]", context.step),
            compensation,
            *arguments,
            idempotent=signature.look_up is None,  # a transaction is resolved instead
            retry=ENDLESS,
            intent=options.intent,
            diverged="replay" if options.diverged == "replay" else REFUSE,
            **shared,
        )

    async def perform(self) -> Any:  # noqa: ANN401 - the step's own
        try:
            pending = self._step()
        except Exception:
            self._did_nothing = True
            raise
        try:
            return await self._watched(pending)
        except Exception as error:
            self._did_nothing = rules.step_did_nothing(error, self._entry())
            if self._has_own_retry and not isinstance(error, SnapshotError):
                self._sagas.given_up.append(error)
            raise

    async def may_have_happened(self) -> bool:
        # Whether a cancelled step had started can differ in a replay, so that does not count.
        return not self._did_nothing

    async def compensate(self) -> None:
        own = self._operations[0].call if self._operations else None
        await self._watched(self._compensation())
        steps = self._context.host.steps
        if own is not None and own.position_id and steps is not None:
            steps.release(self._run.records.step_ids.get(own.position, own.position_id))
            self._run.failures.record_compensated(own)


class CallAction(Action):
    """A `Saga.call`."""

    def __init__(
        self, context: Context, sagas: TurnSagas, target: str, message: object, compensation: object, answer: object
    ) -> None:
        super().__init__(context, sagas, f"{type(message).__name__} to {target}")
        if not is_message_type(type(compensation)):
            raise misuse(
                TypeError(f"saga.call takes a message as compensate=, such as Release(...), not {compensation!r:.80}")
            )
        self._target = agent_id(target)
        context.encode_input(target, compensation)
        self._message = message
        self._compensation = compensation
        self._answer = answer
        self._reply: asyncio.Future[Any] | None = None

    async def perform(self) -> Any:  # noqa: ANN401 - the callee's own
        pending = self._context.call(self._target, self._message, answer=self._answer, timeout=None)
        # Only the answer shows whether the callee has committed, so the call outlives a cancelled wait.
        self._reply = asyncio.ensure_future(self._watched(pending))
        self._reply.add_done_callback(lambda reply: reply.cancelled() or reply.exception())
        await asyncio.wait({self._reply})
        return self._reply.result()

    async def may_have_happened(self) -> bool:
        if self._reply is not None and not self._reply.done():
            if self._context.cancelled and self._entry() is None:
                self._reply.cancel()  # the cancellation has held it back, and waiting for it would release it
            await asyncio.wait({self._reply})
        # The journal decides, and not the reply. After a rollback the callee may commit although an error is replayed.
        while (entry := self._entry()) is not None:
            note = decode_note(entry.result)
            if note.answer is None:
                await self._caller.wait_for_answer(self._context, entry, note.since, None)
            elif (has_committed := rules.has_committed(note.answer)) is not None:
                # After a rollback, a cancellation may overtake a request that had been handled.
                self._run.report_reply(entry.position, bytes([has_committed]))
                return has_committed
            else:
                raise CallFailed(failure_message(self._target, entry.key, note.answer.reason))
        # The request has never left, or a handler that restarted after its commit has got the recorded reply.
        return self._reply is not None and not self._reply.cancelled() and self._reply.exception() is None

    async def compensate(self) -> None:
        settings = CallSettings(None, None, REFUSE, is_compensation=True)
        while True:
            try:
                await self._watched(self._caller.call(self._context, self._target, self._compensation, settings))
            except Exception as error:
                # An answer is final. So a retry gets past the refusals of earlier runs only with a new request.
                if not (rules.is_refusal(error) and self._operations[-1].sent):
                    raise
            else:
                return

    @property
    def _caller(self) -> CallRunner:
        return cast("CallRunner", self._context.host.caller)


def _journal_position(operation: Operation) -> Position:
    if operation.call is not None:
        return operation.call.position
    assert operation.request is not None, "an action is a step or a call"
    return CALL, operation.request.type, 0, operation.request.id


def _step_around(entry: FinishedStep) -> str | None:
    return (entry.shown if entry.kind == CALL else step_around(entry.name)) or None
