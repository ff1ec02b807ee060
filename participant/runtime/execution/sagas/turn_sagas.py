"""What the saga blocks of one run share, and what the rest of the runtime asks about them.

A turn must not end while a block is open: a failing ``gather`` leaves its other branches running, and a cancelled one
returns with its first branch. So the end of the handler cancels those branches, and waits for their compensations.
"""

from __future__ import annotations

import asyncio
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, cast

from participant.agents.calls.answers import rejection_in
from participant.agents.failures.policies import Unhandled
from participant.agents.mailbox.cancelling import is_undoing
from participant.agents.sagas.compensation import SharedVariables
from participant.agents.sagas.machine import Ended, Event, Loaded, Order, SagaMachine, Started, Store, Unreached
from participant.agents.sagas.rules import (
    CompensationFailed,
    advise_on_unreached,
    describe_cause,
    is_refusal,
    unreached_effects,
)
from participant.agents.sagas.stored import (
    compensated_positions,
    decode_action,
    encode_action,
    nested_in,
    parents_of,
    stored_actions,
    told_apart,
)
from participant.agents.steps.failed_steps import round_of
from participant.agents.steps.side_effects import Effect, Effects, describe_effects, has_acted
from participant.agents.steps.table import mark_of_taker
from participant.agents.steps.write_offs import standing_effects
from participant.state.strict import StrictError
from protocol.calls import CALL
from protocol.errors import is_misuse

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine

    from participant.agents.steps.rules import StepCall
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.sagas.actions import LiveAction
    from participant.runtime.execution.steps.runner import StepRunner
    from protocol.epochs.journal import Position


class OpenBlock(Protocol):
    """A block that has neither completed nor been compensated."""

    @property
    def has_actions(self) -> bool:
        """Whether it has actions that it has not compensated."""
        ...

    def cancel(self) -> asyncio.Future[None]:
        """Cancel the task that is in the block. The result resolves when it has left."""
        ...


class TurnSagas:
    """Created by a run's first block. See `participant.agents.replay.ports.Sagas`."""

    def __init__(self, run: HandlerRun) -> None:
        self._run = run
        self._context = run.context
        self.open: dict[OpenBlock, None] = {}
        self.machine = SagaMachine()
        self.actions: list[LiveAction] = []
        """By number."""
        self.variables = SharedVariables()
        self._has_loaded = False
        self._last_request_id = b""
        self.given_up: list[Exception] = []
        """The errors of actions whose own ``retry=`` has run out."""
        self.watchers: dict[object, Callable[[Operation], None]] = {}
        """By task: who wants to know the operation that it is about to execute."""
        self.dropped_change = ""
        """Describes a change that was made in a compensated block."""
        self.ledger_reads = 0
        """How many actions are being looked up. A replay is not stuck meanwhile."""
        self.has_compensated = False
        """Whether a block has ended by being compensated, even if it had no actions."""
        self.has_ended = False
        """Whether the handler has returned or raised."""
        self._causes: set[Position] = set()
        """The errors and timeouts for which a block has begun to compensate."""
        self._taken: set[Position] = set()
        """The unmatched steps whose results an operator has given to compensations."""
        self._failure: Exception | None = None
        """The error with which a block has ended the attempt."""

    @property
    def is_attempt_over(self) -> bool:
        """Whether the turn is interrupted, parked or bound to fail. Its next run continues the open blocks."""
        return self._context.closed or self._run.sequencer.closed or self._run.calls.broken is not None

    @property
    def owes_compensation(self) -> bool:
        return self._failure is not None or any(block.has_actions for block in self.open)

    # --- driving the machine ------------------------------------------------------------------------------------------

    def apply(self, event: Event) -> Order | None:
        """Report an event, and store what the machine wants stored. Return its order, if it has one."""
        history = self._run.sequencer.history
        if history is not None and not self._has_loaded:
            self._has_loaded = True
            self.machine.step(Loaded(map(decode_action, history.actions.values())))
        for effect in self.machine.step(event):
            if not isinstance(effect, Store):
                return effect
            assert history is not None, "only a run with its history has positions"
            history.record_action(effect.action.position, encode_action(effect.action), is_urgent=effect.is_urgent)
        return None

    def action_starts(self, block: str, action: LiveAction) -> int:
        """Add an action to a block, and return its number."""
        run = self._run
        history = run.sequencer.history
        if history is not None and run.last_request_id != self._last_request_id:
            self._last_request_id = run.last_request_id
            if not history.ahead:
                # After a rollback, the replay must get the same replies to come to this action.
                history.record_saga_after_reply()
        self.actions.append(action)
        self.apply(Started(block, len(self.actions) - 1, action.name))
        return len(self.actions) - 1

    def action_ended(self, number: int) -> None:
        """Note what is known of an action for which the handler no longer waits."""
        action = self.actions[number]
        if self._run.is_closed or (did_nothing := action.did_nothing()) is None:
            return
        assert action.position is not None, "it has a record"
        self.apply(Ended(number, action.position, did_nothing))

    def action_that_raised(self, error: BaseException) -> str:
        """Name the action from which an error comes, or the first of a group. Return "" if none has raised it."""
        if isinstance(error, BaseExceptionGroup):
            return next(filter(None, map(self.action_that_raised, error.exceptions)), "")
        return next((action.name for action in reversed(self.actions) if error in action.errors), "")

    # --- steps inside steps -------------------------------------------------------------------------------------------

    @property
    def compensated(self) -> Collection[Position]:
        if not self.machine.compensated:
            return ()
        return compensated_positions(self.machine.compensated, self._parents(), self._first_token_at) | self._taken

    def has_acted_inside(self, call: StepCall) -> bool:
        """Whether a side effect inside a step stands."""
        step_id = self.nesting_id(call)
        if not (call.has_steps or step_id in self._run.nested.parent_ids):
            return False
        return bool(standing_effects(self._context, inside=step_id))

    def calls_inside(self, call: StepCall) -> list[Position]:
        """Return the calls of agents and children that a step has made, at any depth."""
        step_id = self.nesting_id(call)
        if not (call.has_steps or step_id in self._run.nested.parent_ids):
            return []
        inside = nested_in([step_id], self._parents(), self._first_token_at)
        return sorted(position for position in inside if position[0] == CALL)

    def nesting_id(self, call: StepCall) -> str:
        """The id that scopes the steps inside a step. A call that has taken its record has none of its own."""
        is_taken_over = call.token not in {"", call.position_id}
        return call.nesting_id or (call.token if is_taken_over else self._first_token_at(call.position))

    def token_at(self, position: Position) -> str:
        """Derive the id of a step in its current round."""
        journal = self._context.host.journals.get(self._context.turn_id, {})
        return self._token_at(position, round_of(journal, position))

    def _first_token_at(self, position: Position) -> str:
        return self._token_at(position, 0)

    def _token_at(self, position: Position, number: int) -> str:
        host = self._context.host
        return cast("StepRunner", host.steps).dispatcher.token_at(host, self._context, position, number)

    def _parents(self) -> dict[Position, str]:
        claimed = [(entry.kind.value, entry.name, entry.ordinal, entry.key) for entry in self._run.nested.entries]
        journal = self._context.host.journals.get(self._context.turn_id, {})
        return parents_of(journal.values(), [*claimed, *self._run.calls.started])

    # --- the ends of blocks and of the turn ---------------------------------------------------------------------------

    def was_compensating(self, block: str) -> bool:
        """Whether an earlier run has begun to compensate a block."""
        return self._run.records.exist and block in self._recorded_lanes

    @cached_property
    def _recorded_lanes(self) -> set[str]:
        """The lanes in which earlier runs have taken steps or made calls, without any suffix."""
        history = self._run.history_or_postpone()
        lanes = (*(call.traits.lane for call in history.calls), *(call.lane for call in history.requests.values()))
        return {lane.partition(" ")[0] for lane in lanes}

    def before_operation(self, task: object, operation: Operation) -> None:
        """Note an operation that a task is about to execute."""
        if (watcher := self.watchers.pop(task, None)) is not None:
            watcher(operation)

    def make_final(self, causes: set[Position]) -> None:
        """Have every later attempt replay these errors and timeouts, and all that has led to them."""
        self._causes |= causes
        attempt = self._run.attempt
        attempt.pin(self._run.sequencer.calls_started + 1)
        if self._run.workflow is None:  # a workflow makes an error final by itself, at its next action
            attempt.final = self._causes

    def end_attempt(self, error: Exception) -> None:
        """Fail the attempt with an error that the handler cannot catch. A block must then raise a cancellation."""
        if rejection_in(error) is not None:
            # It comes from a wrong setting. As a rejection, it would end the message with its actions standing.
            rejection, error = error, Unhandled(describe_cause(error))
            error.__cause__ = rejection
        self._failure = error
        self._run.end_attempt(error, asyncio.current_task())

    def would_recur(self, error: BaseException) -> bool:
        if isinstance(error, CompensationFailed) or (error is self._failure and is_misuse(error)):
            return True
        return bool(self._causes) and not self._causes.isdisjoint(
            self._run.attempt.fatal_events(error, self._run.history)
        )

    def check_commit(self) -> None:
        agent = self._context.self_id
        if self.open:
            raise StrictError(
                f"agent {agent}: ctx.commit() while a saga block is open. A restart could not compensate what came "
                "before the commit, so commit before or after the block"
            )
        if self.dropped_change:
            raise StrictError(
                f"agent {agent}: its handler has {self.dropped_change} while a saga block was open, and would commit "
                "that although the block was compensated. Move it after the block, or do not catch the block's error"
            )

    async def finish(self, error: BaseException | None) -> None:
        if error is not None and not isinstance(error, Exception | asyncio.CancelledError):
            return  # the coroutine is being closed, or the process is ending
        self.has_ended = True
        cancellation = None
        if self.open and self._ends_message(error) and not self.is_attempt_over:
            cancellation = await self.outlast([block.cancel() for block in self.open])
        if self.has_compensated and error is not None and self._ends_message(error) and not self.is_attempt_over:
            cancellation = await self._find_taken_steps() or cancellation
            if not self.is_attempt_over:
                cancellation = await self._recall_unreached_steps() or cancellation
            if not self.is_attempt_over:
                self._refuse_unreached_effects(error)
        if cancellation is not None and not self.is_attempt_over:
            raise cancellation

    async def _find_taken_steps(self) -> asyncio.CancelledError | None:
        """Fill `_taken`, since those steps are refunds, and do not stand. Return what `outlast` does."""
        records = self._run.records
        unmatched = {position: records.step_ids.get(position) for position in records.matcher.unmatched}
        marks = {mark_of_taker(call) for action in self.actions if unmatched for call in action.compensating_steps}
        if not marks:
            return None

        async def read() -> None:
            for position, token in unmatched.items():
                entry = await cast("StepRunner", self._context.host.steps).entry(token or self.token_at(position))
                if entry is not None and entry.accepted in marks:
                    self._taken.add(position)

        return await self._read_ledger(read())

    async def _recall_unreached_steps(self) -> asyncio.CancelledError | None:
        """Tell `side_effects` what the ledger knows of the `Unreached` steps by now. Return what `outlast` does."""
        history = self._run.sequencer.history
        stored = () if history is None else map(decode_action, history.actions.values())
        unreached = (action for action in stored if action.is_unreached and action.position[0] != CALL)
        actions = [action for action in unreached if action.position not in self._run.records.journal]
        if not actions:
            return None

        async def read() -> None:
            for action in actions:
                entry = await cast("StepRunner", self._context.host.steps).entry(self.token_at(action.position))
                effect = Effect(action.name, is_finished=entry is not None and entry.ended)
                self._run.calls.last_outcomes[action.position] = effect if entry is None or has_acted(entry) else None

        return await self._read_ledger(read())

    async def _read_ledger(self, read: Coroutine[Any, Any, None]) -> asyncio.CancelledError | None:
        reading = asyncio.ensure_future(read)
        cancellation = await self.outlast([reading])
        reading.cancel()
        return cancellation

    def _refuse_unreached_effects(self, ending: BaseException) -> None:
        """Fail the turn if an earlier attempt has taken another branch. Its actions are on no list of this run."""
        records = self._run.records
        effects = unreached_effects(self._context, records.waits_reached)
        if not effects:
            return
        if self._run.sequencer.history is not None:  # a run without calls has not loaded it
            for position, effect in effects.items():
                record = records.matcher.earlier.get(position)
                if record is None or not is_undoing(record.traits.lane):
                    self.apply(Unreached(position, effect.name))
        described = describe_effects(self._told_apart(effects))
        problem = f"an earlier attempt has {described}, which this attempt has not reached"
        remedy = advise_on_unreached(self._context.self_id, is_edited=records.has_other_code)
        cause = "a cancellation" if isinstance(ending, asyncio.CancelledError) else describe_cause(ending)
        failure = f"{problem}, so its saga cannot compensate that. {remedy}. This attempt had ended with {cause}"
        self.end_attempt(CompensationFailed(failure))

    def _told_apart(self, effects: Effects) -> Effects:
        host, turn_id = self._context.host, self._context.turn_id
        entries = None if host.steps is None else host.steps.histories.earlier(host, turn_id)
        journal = host.journals.get(turn_id, {}).values()
        history = self._run.sequencer.history  # a run without calls has not loaded it
        actions = stored_actions(journal) if history is None else [*map(decode_action, history.actions.values())]
        calls = told_apart(actions, journal, entries or ())
        return {
            position: effect._replace(name=calls.get(position, effect.name)) for position, effect in effects.items()
        }

    def _ends_message(self, error: BaseException | None) -> bool:
        if isinstance(error, asyncio.CancelledError):
            return self._context.cancelled
        rejected = rejection_in(error)
        return error is None or (rejected is not None and is_refusal(rejected))

    async def outlast(self, futures: Collection[asyncio.Future[Any]]) -> asyncio.CancelledError | None:
        """Wait until these are done or the attempt is over. Return a cancellation that has come meanwhile."""
        cancellation = None
        while not all(future.done() for future in futures):
            try:
                await asyncio.wait(futures)
            except asyncio.CancelledError as error:
                cancellation = error
                if self.is_attempt_over:
                    break
        return cancellation
