"""Performs the steps and calls of a saga, gathers what is known of them, and runs their compensations.

`participant.agents.sagas.machine` decides which of them are compensated. A compensation ends when it has succeeded, or
has been refused. Any other error of a call ends the attempt, and the retry waits for the same request.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from participant.agents.calls.answers import describe_failure
from participant.agents.calls.errors import CallFailed
from participant.agents.context import CallSettings, Context
from participant.agents.messaging.message_types import is_message_type
from participant.agents.sagas import rules
from participant.agents.sagas.arguments import SavedArguments
from participant.agents.sagas.compensation import StepCompensation
from participant.agents.sagas.machine import Evidence, Record
from participant.agents.steps.doubt import is_refusal_after_doubt
from participant.agents.steps.errors import decode_error
from participant.agents.steps.options import describe_function, divide_keywords
from participant.agents.steps.rules import (
    BY_PLACE,
    REFUSE,
    Call,
    NotDone,
    StepCall,
    StepFailed,
    finished_of,
    outcome_of,
)
from participant.effects.entries import State, took_effect
from participant.legacy.waivers import began_before_upgrade
from participant.runtime.execution.replay.run import run_of
from protocol.calls import AWAIT_END, CALL, Answer, decode_note
from protocol.errors import SnapshotError, misuse
from protocol.ids import agent_id

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.sagas.turn_sagas import TurnSagas
    from participant.runtime.execution.steps.runner import StepRunner
    from protocol.epochs.journal import FinishedStep, Position


class LiveAction(ABC):
    """One step or call in one run. Creating it validates its compensation, so a mistake comes before the effect."""

    def __init__(self, context: Context, sagas: TurnSagas, name: str) -> None:
        self._context = context
        self._sagas = sagas
        self._run = run_of(context)
        self.name = name
        self.errors: list[Exception] = []
        """What it has raised in the handler."""
        self._operation: Operation | None = None
        self._compensations: list[Operation] = []

    @abstractmethod
    async def perform(self) -> Any:  # noqa: ANN401 - the step's or the callee's own
        """Take the step, or make the call."""

    @property
    @abstractmethod
    def position(self) -> Position | None:
        """Where the journal has it, or would. None until it has been matched with the turn's records."""

    @abstractmethod
    def did_nothing(self) -> bool | None:
        """What its end has shown, without a look at the effect ledger. None: nothing."""

    def has_acted_inside(self) -> bool:
        """Whether it is a step inside which a side effect stands."""
        call = None if self._operation is None else self._operation.call
        return isinstance(call, StepCall) and self._sagas.has_acted_inside(call)

    @abstractmethod
    async def examine(self, *, follows_old_rule: bool) -> Evidence:
        """Find out what has become of it. Ask once nothing awaits `perform`."""

    @abstractmethod
    async def compensate(self, stored: bytes) -> None:
        """Undo it, with its stored arguments.

        Raises:
            CannotCompensate: The compensation cannot get what the action had.
            Exception: If `rules.is_refusal` holds for it, the compensation has failed for good.
        """

    @property
    def compensation_positions(self) -> tuple[Position, ...]:
        """Where the journal has its compensation."""
        return tuple(map(_journal_position, self._compensations))

    @property
    def compensating_steps(self) -> list[Call]:
        """Its compensation, if that is a step and has begun."""
        return [operation.call for operation in self._compensations if operation.call is not None]

    @property
    def step_ids(self) -> tuple[str, ...]:
        """The ids that scope the steps inside it and inside its compensation."""
        calls = (operation.call for operation in (self._operation, *self._compensations) if operation is not None)
        return tuple(self._sagas.nesting_id(call) for call in calls if isinstance(call, StepCall))

    def _entry(self, operation: Operation | None) -> FinishedStep | None:
        journal = self._context.host.journals.get(self._context.turn_id, {})
        return None if operation is None else journal.get(_journal_position(operation))

    @property
    def _caller(self) -> CallRunner:
        return cast("CallRunner", self._context.host.caller)

    async def _answer_at(self, position: Position) -> Answer | None:
        """Wait for the answer to a call. Return None if the request has never left, or only reads.

        Raises:
            CallFailed: Its message is a dead letter, whose retry may still commit.
        """
        context = self._context
        while (entry := context.host.journals.get(context.turn_id, {}).get(position)) is not None:
            note = decode_note(entry.result)
            if note.answer is None and (note.read or entry.name == AWAIT_END):
                break
            if note.answer is None:
                await self._caller.wait_for_answer(context, entry, note.since, None)
            elif rules.has_acted(note.answer) is None:
                raise CallFailed(describe_failure(note.target, note.answer))
            else:
                return note.answer
        return None

    async def _watched(self, pending: Awaitable[Any], watcher: Callable[[Operation], None]) -> Any:  # noqa: ANN401 - as `perform`
        """Await a step or call, and tell the watcher which operation it is before it starts."""
        task = asyncio.current_task()
        self._sagas.watchers[task] = watcher
        try:
            return await pending
        finally:
            self._sagas.watchers.pop(task, None)


class StepAction(LiveAction):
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
        is_declared_safe = bool(keywords.pop("idempotent_compensation", False))
        options, shared = divide_keywords(function, len(arguments), keywords)
        super().__init__(context, sagas, options.name or describe_function(function).name)
        if options.key is not BY_PLACE:
            mistake = "a later turn would get its recorded result although it was compensated. Remove key="
            raise misuse(TypeError(f"saga.step({self.name}, ...) cannot have a key: {mistake}"))
        self._compensation = StepCompensation(self.name, compensation, options, is_declared_safe=is_declared_safe)
        self._compensation.check(len(arguments), shared)
        self._saved = SavedArguments(arguments, shared)
        self._function = function
        self._options = {name: value for name, value in keywords.items() if name not in shared}
        self._has_own_retry = options.retry is not None
        self._outcome: FinishedStep | None = None
        """Set by `examine`, if it has one."""
        sagas.variables.note(compensation)

    @property
    def _call(self) -> StepCall | None:
        call = None if self._operation is None else cast("StepCall", self._operation.call)
        return None if call is None or call.traits is None else call

    @property
    def position(self) -> Position | None:
        return None if self._call is None else self._call.position

    async def perform(self) -> Any:  # noqa: ANN401 - the step's own
        try:
            # The handler may have changed them since, if it has left the step to another task.
            arguments, shared = self._saved.restore(self._saved.stored)
            pending = self._context.step(self._function, *arguments, **shared, **self._options)
            return await self._watched(pending, self._starts)
        except Exception as error:
            self.errors.append(error)
            if self._has_own_retry and self._operation is not None and not isinstance(error, SnapshotError):
                self._sagas.given_up.append(error)
            raise

    def _starts(self, operation: Operation) -> None:
        self._operation = operation
        call = cast("StepCall", operation.call)
        call.action_arguments = self._saved.stored
        call.restore_arguments = self._saved.restore

    def did_nothing(self) -> bool | None:
        call = self._call
        if call is None:
            return None
        if (outcome := self._entry(self._operation)) is not None:
            evidence = self._evidence_of(call, outcome, follows_old_rule=False)
            return not (took_effect(outcome) or evidence.follows_doubt or evidence.has_acted_inside)
        if any(isinstance(error, NotDone) for error in self.errors) and not self._sagas.has_acted_inside(call):
            return True  # after an attempt in doubt, the handler gets another error
        return False if call.position in self._run.calls.started or self._was_claimed(call) else None

    def _was_claimed(self, call: StepCall) -> bool:
        return call.position in self._run.records.earlier.open_arguments

    async def examine(self, *, follows_old_rule: bool) -> Evidence:
        call = self._call
        if call is None:
            return Evidence(Record.NONE)
        self._outcome = self._entry(self._operation)
        if self._outcome is None:
            # The handler has stopped waiting, so only the effect ledger knows the rest.
            steps = cast("StepRunner", self._context.host.steps)
            was_refused_inside = await self._wait_for_callees(call)
            self._sagas.ledger_reads += 1
            try:
                entry = await steps.entry(self._token(call))
            finally:
                self._sagas.ledger_reads -= 1
            if entry is None or not entry.ended:
                record = Record.NONE if entry is None else _RECORD_OF_CLAIM[entry.state]
                is_unknown = bool(self._context.host.unreachable_ledgers or steps.dispatcher.gaps.open)
                return Evidence(
                    record,
                    b"" if entry is None else entry.payload,
                    has_acted_inside=self._sagas.has_acted_inside(call),
                    stopped_at_callee=was_refused_inside and not call.wants_token,
                    may_lack_record=is_unknown,
                    follows_old_rule=follows_old_rule,
                )
            self._outcome = finished_of(entry)
        return self._evidence_of(call, self._outcome, follows_old_rule=follows_old_rule)

    async def _wait_for_callees(self, call: StepCall) -> bool:
        """Let the agents and children that an unfinished step has called end. Return whether one had no result."""
        context = self._context
        positions = self._sagas.calls_inside(call)
        answers = [await self._answer_at(position) for position in positions]
        if positions:
            await cast("StepRunner", context.host.steps).wait_for_given_up(context.self_id)  # it may have continued
        return any(answer is not None and not answer.value for answer in answers)

    def _evidence_of(self, call: StepCall, outcome: FinishedStep, *, follows_old_rule: bool) -> Evidence:
        if took_effect(outcome):
            return Evidence(Record.DONE, outcome.action_arguments)
        return Evidence(
            Record.REFUSED,
            outcome.action_arguments,
            has_acted_inside=self._sagas.has_acted_inside(call),
            follows_doubt=bool(outcome.result) and is_refusal_after_doubt(decode_error(outcome.result)),
            follows_old_rule=follows_old_rule,
        )

    def _token(self, call: StepCall) -> str:
        return call.token or self._run.records.step_ids.get(call.position) or self._sagas.token_at(call.position)

    def _result(self, call: StepCall) -> object:
        if self._outcome is None or self._outcome.state != State.DONE:
            return None
        result = outcome_of(self._outcome, call.result, self._context.self_id)
        return result if call.codec is None else call.codec.decode(result)

    async def compensate(self, stored: bytes) -> None:
        call = self._call
        assert call is not None, "only a step with a position is compensated"
        context = self._context
        token = self._token(call)
        self._sagas.variables.check(self._compensation.function)
        arguments = self._saved.restore(stored)
        pending = self._compensation.start(
            context,
            arguments,
            token=token,
            result=partial(self._result, call),
            # Release 0.8.0 has required every compensation to be idempotent.
            is_idempotent=call.idempotent or began_before_upgrade(context),
        )

        def starts(operation: Operation) -> None:
            self._compensations.append(operation)
            self._compensation.show_arguments(cast("StepCall", operation.call), arguments)

        try:
            await self._watched(pending, starts)
        except StepFailed:
            outcome = self._entry(self._compensations[-1])
            if outcome is None or not took_effect(outcome):  # otherwise only its result is lost
                raise
        cast("StepRunner", context.host.steps).release(token)
        self._run.failures.record_compensated(call)


_RECORD_OF_CLAIM = {State.CLAIMED: Record.OPEN, State.RELEASED: Record.RELEASED}


class CallAction(LiveAction):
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
        self._message = SavedArguments((message,), {})
        self._saved = SavedArguments((compensation,), {})
        self._answer = answer
        self._reply: asyncio.Future[Any] | None = None

    @property
    def position(self) -> Position | None:
        return None if self._operation is None else _journal_position(self._operation)

    async def perform(self) -> Any:  # noqa: ANN401 - the callee's own
        (message,), _ = self._message.restore(b"")
        pending = self._context.call(self._target, message, answer=self._answer, timeout=None)
        # Only the answer shows whether the callee has committed, so the call outlives a cancelled wait.
        self._reply = asyncio.ensure_future(self._watched(pending, self._starts))
        self._reply.add_done_callback(lambda reply: reply.cancelled() or reply.exception())
        await asyncio.wait({self._reply})
        try:
            return self._reply.result()
        except Exception as error:
            self.errors.append(error)
            raise

    def _starts(self, operation: Operation) -> None:
        self._operation = operation
        operation.action_arguments = self._saved.stored

    def did_nothing(self) -> bool | None:
        entry = self._entry(self._operation)
        if entry is None:
            return None
        answer = decode_note(entry.result).answer
        return answer is not None and rules.has_acted(answer) is False

    async def examine(self, *, follows_old_rule: bool) -> Evidence:
        if self._reply is not None and not self._reply.done():
            if self._context.cancelled and self._entry(self._operation) is None:
                self._reply.cancel()  # the cancellation has held it back, and waiting for it would release it
            await asyncio.wait({self._reply})
        position = self.position
        # The journal decides, and not the reply. After a rollback the callee may commit although an error is replayed.
        if position is None or (answer := await self._answer_at(position)) is None:
            return Evidence(Record.NONE)
        has_acted = bool(rules.has_acted(answer))
        # After a rollback, a cancellation may overtake a request that had been handled.
        self._run.report_reply(position, bytes([has_acted]))
        request = self._run.history.requests.get(position[3])
        return Evidence(
            Record.DONE if answer.value else Record.REFUSED,
            b"" if request is None else request.action_arguments,
            has_acted_inside=has_acted,
            follows_old_rule=follows_old_rule,
        )

    async def compensate(self, stored: bytes) -> None:
        (message,), _ = self._saved.restore(stored)
        settings = CallSettings(None, None, REFUSE, is_compensation=True)
        while True:
            try:
                pending = self._caller.call(self._context, self._target, message, settings)
                await self._watched(pending, self._compensations.append)
            except Exception as error:
                # An answer is final. So a retry gets past the refusals of earlier runs only with a new request.
                if not (rules.is_refusal(error) and self._compensations[-1].sent):
                    raise
            else:
                return


def _journal_position(operation: Operation) -> Position:
    if operation.call is not None:
        return operation.call.position
    assert operation.request is not None, "an action is a step or a call"
    return CALL, operation.request.type, 0, operation.request.id
