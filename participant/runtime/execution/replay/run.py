"""One execution ("run") of a handler: loads the records of earlier runs, and drives each call to its outcome.

A turn runs again after a crash, rollback or failure. Each call (step, question, agent call or sleep) is then matched to
its record, and `Sequencer` delivers the outcomes in their original order. A step with nested steps has a run of its
own.

Terms:
    * The *journal* holds a turn's finished calls, and rolls back with the agent. The *effect ledger* records steps
      durably, and never rolls back. The *replay history* is the order of events, written to both in *pages*.
    * A *position* identifies a call within its turn. `MARK` is the position of the turn's cancellation.
    * A *lane* is the handler or one of its tasks, named the same in every run.
    * A step is *unmatched* if an earlier run executed it and this run has not reached it.
    * A *parked* turn waits for an operator's decision about a step.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeGuard, cast
from zlib import crc32

from participant.agents.calls.errors import CallFailed
from participant.agents.hosting.cancelling import MARK, later_turns
from participant.agents.persistence.code_digest import code_version
from participant.agents.replay.history import LIMIT, RecordedCall, ReplayHistory, Traits, decode_traits
from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.errors import encode_error
from participant.agents.steps.matching import Matcher, differs_only_in_name
from participant.agents.steps.nested import release_threads, top_of, without_permits
from participant.agents.steps.owners import module_of
from participant.agents.steps.rules import (
    Parking,
    QuestionExpired,
    StepCall,
    StepFailed,
    TurnSteps,
)
from participant.agents.steps.spec import spec_of
from participant.effects.entries import Kind, State, in_step, plain_name, same_objects, step_around
from participant.runtime.execution.replay import failure_records
from participant.runtime.execution.replay.attempt import Attempt
from participant.runtime.execution.replay.cancellation import Cancellation
from participant.runtime.execution.replay.earlier import EarlierRuns, read_earlier
from participant.runtime.execution.replay.operation import Operation
from participant.runtime.execution.replay.sequencer import Sequencer, UnmatchedCall
from participant.runtime.execution.replay.supervision import end_parked, watch_child
from participant.runtime.shared.user_code.hooks import WAITS
from participant.state.warn_once import warn_once
from protocol.calls import CALL
from protocol.epochs.journal import CANCEL
from protocol.errors import LocalProtocolError, SnapshotError
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Iterator

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.replay.history import ReplayEvent
    from participant.agents.steps.nested import EarlierNestedCalls, InnerContext
    from participant.agents.steps.rules import Call
    from participant.effects.entries import Entry
    from participant.effects.ledger import Known
    from participant.runtime.execution.replay.guesses import Disputes
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.history.records import Step

log = logging.getLogger("cleancut.participant.turns")

_SWALLOWED_MAX: Final = 100
"""A handler that catches `Parking` this often is cancelled, since its retry loop might never end."""
_NO_MATCHES: Final = Matcher((), by_order=True)
"""Placeholder until the replay history is loaded."""
_CLEANUP_SUFFIX: Final = " tidying"
"""Lane suffix for cleanup calls after a cancellation, so that a refund is never matched to an earlier step."""
_NO_POSITION: Final[Position] = ("", "", 0, b"")
_COMMIT: Final[Position] = ("commit", "", 0, b"")


class HistoryLedger(Protocol):
    """The effect ledger operations that a run needs."""

    remote: bool
    """Whether the ledger is accessed over a network."""

    def incarnation(self) -> int:
        """Return the cluster's current incarnation (rollback generation)."""
        ...

    def earlier(self, host: AgentHost, message: bytes) -> list[Entry] | None:
        """Return this turn's entries from before a crash or rollback, or None while they are loading."""
        ...

    async def wait_earlier(self, host: AgentHost, message: bytes) -> None:
        """Wait until `earlier` has a result."""
        ...

    def when_read(self, host: AgentHost, message: bytes, call: Callable[[], None]) -> None:
        """Run a callback once `earlier` has a result."""
        ...

    async def keep(self, context: Context, history: ReplayHistory, *, durable: bool) -> None:
        """Write a history page if one is due. Without `durable`, it becomes durable with the next step's claim."""
        ...

    def keep_soon(self, context: Context, history: ReplayHistory, *, durable: bool) -> None:
        """Schedule `keep`, unless a step's claim writes the page first."""
        ...


class _CodeVersions(dict[str, int]):
    """The running code version, by the owner of a step's function. Every step looks it up, so a hit costs no call."""

    def __init__(self, host: AgentHost) -> None:
        self._host = host

    def __missing__(self, owner: str) -> int:
        self[owner] = code_version(self._host.agent.__cleancut_program__(), module_of(owner))
        return self[owner]


class Run:
    """Implements `participant.agents.context.TurnRun`. Created at the handler's first task, timer or call."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._host = host = cast("AgentHost", context.host)
        self._ledger = cast("HistoryLedger | None", None if host.steps is None else host.steps.histories)
        # A step's function may first need its run in a thread, which has no event loop or another one.
        self.sequencer: Sequencer = Sequencer(
            self._on_race, run_of(top_of(context)).sequencer.loop if context.within else None
        )
        self.matcher = _NO_MATCHES
        self.has_records = False
        """Whether an earlier run may have left records."""
        self.handler: asyncio.Task[Any] | None = None
        self.step: StepCall | None = None
        """In a step's run, the step. `handler` is then the task that calls its function."""
        self.earlier = EarlierRuns()
        self._attempt = Attempt()
        self._has_later_turns: bool | None = None
        self.undone = False
        """Whether the run has failed or was abandoned."""
        self.too_early = False
        """Whether the handler needed a recorded value before the effect ledger was loaded. The turn is then rerun."""
        self.tokens = self.earlier.tokens
        self.began = self.earlier.began
        """Step ids and start times by position. This run adds the start times of its own calls."""
        self.cancellation: Cancellation | None = None
        self._ending: set[asyncio.Task[Any]] = set()
        """Tasks of abandoned steps and questions that have not finished yet."""
        self.inside: list[Entry] = []
        """Top-level run only: ledger entries of earlier runs' nested steps, which may never reach the journal."""
        self.before: EarlierNestedCalls | None = None
        """Top-level run only: a cached summary of earlier nested steps, shared by all interrupted steps."""
        self._unread: list[Operation] = []
        self._disputes: Disputes | None = None
        self._keyed: defaultdict[Position, int] = defaultdict(int)
        self._followed: dict[Position, Operation | None] = {}
        """Recorded steps that appear renamed -> the new step, if an operator still has to decide about the pair."""
        self._lent: dict[Position, tuple[Operation, Position]] = {}
        """Recorded positions that a new step has borrowed -> that step and its original position."""
        self._versions: _CodeVersions = self.top._versions if context.within else _CodeVersions(host)  # noqa: SLF001 - a run, too
        self._input_digests: dict[int, None] = {}
        """Successive checksums of the message and the replies received in this run (`Traits.input_digest`)."""
        self._swallowed = 0
        self._reads_later = self._over = False
        self._history_digest = host.history_digest
        self.follows = False
        """Whether this run continues from a commit, rather than from the start of the handler."""
        self.has_threads = False
        self.last_call = b""
        """The id of the latest request to another agent, including requests sent inside steps."""
        self.commits = False
        """The turn is ending with `Context.commit`."""
        self.inner: dict[Context, Callable[[], None]] = {}
        """The contexts of running steps with nested steps -> a function that interrupts the step."""
        self.have_run: set[str] = set()
        """Top-level run only: ids of steps that ran nested steps before. Other steps skip the journal search."""

    def after_commit(self) -> None:
        """Create the run that follows `Context.commit`. It inherits the sequencer, with its tasks and timers."""
        host = self._host
        # The committed state depends on the replies received, so fold them into the agent's history digest.
        host.history_digest = crc32(next(reversed(self._input_digests)).to_bytes(4, "big"), host.history_digest)
        run = self._context.run = Run(self._context)
        run.follows = True
        run.has_threads = self.has_threads
        run.sequencer, self.sequencer = self.sequencer, run.sequencer
        self.sequencer.history = run.sequencer.history
        self.sequencer.closed = True
        run.sequencer.reset(run._on_race)
        if self.cancelled:
            run.cancel(seen=True)

    def resume(self) -> None:
        """Resume after a commit. If timers from before it may race, load the history that orders them."""
        if len(self.sequencer.timers) > 1:
            self.read()

    # --- reading ------------------------------------------------------------------------------------------------------

    def read(self) -> ReplayHistory | None:
        """Load and return the replay history. Return None while the effect ledger is still loading."""
        if self.sequencer.history is None:
            context = self._context
            context.calls = context.calls or TurnSteps()
            entries = [] if self._ledger is None else self._ledger.earlier(self._host, context.turn_id)
            if entries is not None:
                self._read(self._host.journals.get(context.turn_id, {}), entries)
            elif self._ledger is not None and not self._reads_later:
                # Do not rely on waiting calls to finish the load: they may be abandoned, and timers need it too.
                self._reads_later = True
                self._ledger.when_read(self._host, context.turn_id, self._read_if_open)
        return self.sequencer.history

    def _read_if_open(self) -> None:
        self._reads_later = False
        if not self.sequencer.closed:
            self.read()

    @property
    def history(self) -> ReplayHistory:
        """The replay history, which must already be loaded."""
        assert self.sequencer.history is not None, "a call waits until it is read"
        return self.sequencer.history

    def _read(self, journal: dict[Position, FinishedStep], entries: list[Entry]) -> None:
        failures = self._context.attempt - 1
        turn = self._host.turn
        self._input_digests[0 if turn is None else crc32(turn.envelope.body)] = None
        within = self._context.within
        self.has_records = bool(journal or entries) and (not within or within in self.top.have_run)
        if self.has_records:
            if not within:
                self.have_run = {step_around(position[1]) for position in journal}
                self.have_run.update(step_around(entry.name) for entry in entries)
                # The turn will not reach these again if their enclosing step has a recorded outcome.
                self.calls.tokens.update((entry.token, None) for entry in entries if step_around(entry.name))
                self.inside = [
                    entry for entry in entries if step_around(entry.name) and entry.kind is not Kind.REPLAY_HISTORY
                ]
            journal = {position: step for position, step in journal.items() if step_around(step.name) == within}
            entries = [
                entry for entry in entries if step_around(entry.name) == within and entry.state is not State.RELEASED
            ]
            self.earlier, history, self.matcher = read_earlier(
                self._context.turn_id, journal, entries, failures, self._history_digest
            )
            self.tokens = self.earlier.tokens
            self.began = self.earlier.began
            self.sequencer.waits_indefinitely = any(
                (record.traits.history_digest, record.traits.failed_attempts)
                == (self._history_digest, history.failures)
                for record in history.calls
            )
            self.sequencer.unreached = self.matcher.unmatched
            self.sequencer.has_steps_left = lambda: any(True for _ in self.unmatched_steps())
            # Pages from before a rollback are dropped when this run commits. If a crash loses that commit, only pages
            # of the current incarnation are recovered, so write one.
            pages = {entry.incarnation for entry in entries if entry.kind is Kind.REPLAY_HISTORY}
            history.due |= self._ledger is not None and bool(pages) and self._ledger.incarnation() not in pages
        else:
            history = ReplayHistory([], [], failures, self._history_digest)
            self.matcher = Matcher((), by_order=True)
        self.sequencer.history = history
        history.turn_id = self._context.turn_id
        history.name = in_step("", self._context.within)
        if MARK in history.ahead:
            self.cancel()  # the cancellation request may not have arrived again yet
            if self.cancellation is not None:
                self.cancellation.was_seen = True
        unread = self._unread
        self._unread = []
        for operation in unread:
            self._match(operation)
        self.sequencer.changed()

    def is_behind(self) -> bool:
        """Whether recorded steps or questions remain, or an earlier run called or slept and this one has not yet."""
        if self.matcher.unmatched or self.sequencer.calls_started:
            return bool(self.matcher.unmatched)
        return self.history.has_slept() or any(
            position[0] == CALL for position in self._host.journals.get(self.history.turn_id, ())
        )

    def unmatched_steps(self, call: Call | None = None, *, after_failures: bool = False) -> Iterator[RecordedCall]:
        """Steps of an earlier run that this run must reach before it makes the new step `call`.

        After a failed attempt, or with other input, the same code may take another branch. Changed code may not: any
        of its steps could be an old one through another function. With `after_failures`, all steps count that a failed
        attempt has finished.
        """
        history = self.history

        def counts(record: RecordedCall) -> bool:
            other = None if call is None else self._followed.get(record.position)
            if other is not None and other.call is not call and self.sequencer.calls.get(other.position) is other:
                return False
            traits = record.traits
            same_input = traits.history_digest == self._history_digest and traits.input_digest in self._input_digests
            changed = not self.is_current(traits) or (call is not None and differs_only_in_name(record, call))
            succeeded = (
                after_failures and record.position in self.earlier.ranks and record.position not in self.earlier.failed
            )
            if traits.failed_attempts != history.failures and not succeeded:
                # Nested steps get new ids when their enclosing step runs again, so they would be repeated.
                harmless = traits.harmless and not self.top.have_run - {""}
                return changed and not harmless
            started = record.position in self.earlier.ranks or record.position in self.tokens
            return started and (same_input or changed)

        return self.matcher.unmatched_steps(counts)

    def has_unversioned_records(self) -> bool:
        """Whether a release before 0.4.0 recorded some of the earlier calls."""
        return any(not record.traits.code_version for record in self.matcher.earlier.values())

    def is_current(self, traits: Traits) -> bool:
        """Whether the running code version first made a call. A record without a version counts as changed."""
        return traits.code_version == self._versions[traits.named_function or traits.owner]

    # --- cancelling ---------------------------------------------------------------------------------------------------

    def cancel(self, *, seen: bool = False) -> None:
        """Queue the turn's cancellation. The handler receives it once replay has caught up."""
        caller = self._host.caller
        if self.cancellation is None and caller is not None:
            self.cancellation = Cancellation(self.sequencer, self._interrupt, seen=seen)
            self.sequencer.may_commit = self._may_commit
            self.sequencer.unseen = self._unseen
            self.sequencer.steps_are_behind = self._steps_are_behind
            if not seen:
                self.read()

    def _interrupt(self) -> None:
        """Deliver the cancellation, and cancel the questions of all child tasks, which will never be answered."""
        assert self._host.caller is not None, "turns have a scheduler"
        self._host.caller.interrupt(self._context)
        self.sequencer.children.cancelled()
        for run, operation in list(self.open_calls()):
            is_question = operation.call is not None and operation.call.kind is Kind.QUESTION
            if is_question and operation.task is not None and run.is_unaware(operation):
                operation.task.cancel()
        # The cancellation needs several loop iterations to reach step functions, which must start nothing meanwhile.
        runs = [*map(run_of, self.inner)]
        for inner in runs:
            inner.sequencer.children.cancelled(*filter(None, [inner.handler]))
            runs += map(run_of, inner.inner)

    def _unseen(self) -> set[Position]:
        """Return the recorded positions that replay must reach before the cancellation is delivered."""
        history = self.history
        unreached = (
            record for record in self.matcher.unmatched.values() if record.traits.failed_attempts == history.failures
        )
        unseen = {record.position for record in unreached if record.position in self.tokens}
        if self.earlier.ended:
            unseen |= self.earlier.ended.difference(event.of for event in history.events[: history.at])
        return unseen | {_COMMIT} if self._continued_after_commit() else unseen

    def _continued_after_commit(self) -> bool:
        """Whether an earlier run committed this turn and continued, possibly with its cleanup, before a rollback."""
        turn = self._host.turn
        ledger = self._ledger
        if MARK in self.history.ahead or ledger is None or turn is None or self.cancelled:
            return False
        if self._has_later_turns is None:
            later = (ledger.earlier(self._host, turn_id) for turn_id in later_turns(self._host, turn.envelope))
            self._has_later_turns = any(later)
        return self._has_later_turns

    def _may_commit(self) -> bool:
        if any(event.of == MARK and event.begun <= self.sequencer.calls_started for event in self.history.batch()):
            return False  # originally cancelled here, so the unreached steps belong to its cleanup
        # A run that is behind has restarted the handler and is still replaying.
        return self.is_behind() or self._continued_after_commit()

    @property
    def cancelled(self) -> bool:
        return self.cancellation is not None and self.cancellation.seen

    def is_unaware(self, operation: Operation) -> bool:
        """Whether the turn is cancelled, and the code that makes this call does not know that."""
        if self._catches_up(operation.call):
            return False
        if self.cancellation is not None:
            return self.cancellation.is_unaware(operation)
        enclosing = self._enclosing()
        if enclosing is not None and (not self._context.cancelled or enclosing[0].is_unaware(enclosing[1])):
            return True
        return (
            self._context.cancelled and self.sequencer.children.is_unaware(operation.task) and not self._is_released()
        )

    def _is_released(self) -> bool:
        """Whether the step of this run may proceed, because the cancelled handler waits for it."""
        enclosing = self._enclosing()
        if enclosing is None:
            return False
        outer, operation = enclosing
        return operation.released or outer._is_released()  # noqa: SLF001 - same class

    def _stands_for_handler(self, call: Call | None) -> TypeGuard[StepCall]:
        """Whether a cancellation is pending, and this step's function must be replayed like a handler before it."""
        cancellation = self.top.cancellation
        if cancellation is None or cancellation.seen or not isinstance(call, StepCall):
            return False
        return spec_of(call.function).catches_up

    def _catches_up(self, call: Call | None) -> bool:
        """Whether a step is called again before a pending cancellation, to replay the results of its nested steps."""
        if not self._stands_for_handler(call) or call.position_id not in self.top.have_run:
            return False
        if call.idempotent or call.has_steps:
            return True
        return call.with_steps is not None and call.with_steps.again(self.begun_inside(call.position_id)) is True

    def is_cancelled_in(self, operation: Operation) -> bool:
        """Whether a finished step must be replayed, because the history has the cancellation instead of its outcome."""
        return (
            MARK in self.history.ahead
            and operation.position not in self.history.ahead
            and self._catches_up(operation.call)
        )

    def begun_inside(self, token: str, claimed: Iterable[Entry] = ()) -> list[str]:
        """Return the names of the nested steps that a step started earlier. `claimed` adds open ledger entries."""
        journal = self._host.journals.get(self._context.turn_id, {})
        known: list[FinishedStep | Entry] = [*journal.values(), *self.top.inside, *claimed]
        steps = (record.name for record in known if record.kind == Kind.STEP)
        return sorted({plain_name(name) for name in steps if step_around(name) == token})

    def inside_any_step(self) -> set[str]:
        journal = self._host.journals.get(self._context.turn_id, {})
        known: list[FinishedStep | Entry] = [*journal.values(), *self.top.inside]
        names = (record.name for record in known if record.kind in {Kind.STEP, Kind.QUESTION})
        return {plain_name(name) for name in names if step_around(name)}

    def _steps_are_behind(self) -> bool:
        """Whether any step is still replaying its nested steps ahead of the cancellation."""
        for outer, operation in self.open_calls():
            if self._catches_up(operation.call):
                run = next((inner for inner in map(run_of, outer.inner) if inner.step is operation.call), None)
                if run is None or run.sequencer.history is None or not run.sequencer.is_idle():
                    return True
                if run.sequencer.unmatched:  # the nested run's own timeout applies
                    self.sequencer.reset_stuck_timer()
                    return True
                is_past_records = run.sequencer.calls_started > len(run.matcher.earlier)
                if not is_past_records and (run.matcher.unmatched or run._unseen() - {_COMMIT}):  # noqa: SLF001 - a run, too
                    return True
        return False

    def _enclosing(self) -> tuple[Run, Operation] | None:
        """In a step's run within a cancelled turn, return the enclosing run and its operation for that step."""
        if self.step is None or not (self._context.cancelled or self._stands_for_handler(self.step)):
            return None
        outer = run_of(cast("InnerContext", self._context).outer)
        return next(((outer, operation) for run, operation in outer.open_calls() if operation.call is self.step), None)

    def waits_for(self, call: Call) -> bool:
        """Whether a step is awaited. Thread-safe."""
        waits = cast("list[Operation]", [*self.sequencer.calls.values()])
        return any(wait.call is not None and wait.call.position_id == call.position_id for wait in waits)

    def has_ended(self, operation: Operation) -> bool:
        """Whether a call has a recorded outcome."""
        position = (
            operation.call.position if operation.call is not None and self.is_renamed(operation) else operation.position
        )
        return position in self.earlier.ended or position in self.history.ahead

    def is_renamed(self, operation: Operation) -> bool:
        """Whether a step has taken the history position of a step with another name."""
        return (
            operation.position in self._followed
            and operation.call is not None
            and operation.position[1] != operation.call.name
        )

    def holds(self, operation: Operation) -> bool:
        """Whether a cancellation blocks this call."""
        if not self.is_unaware(operation) or self.has_ended(operation):
            return False
        # After a rollback an agent call is repeated, because finished steps may depend on its reply.
        return (
            operation.call is not None
            or self._context.cancelled
            or MARK in self.history.ahead
            or not self.sequencer.unseen()
        )

    def outruns_cancellation(self, operation: Operation) -> bool:
        """Whether this new nested step would start between the request for a cancellation and its delivery."""
        cancellation = self.top.cancellation
        if cancellation is None or cancellation.seen or not self._context.within:
            return False
        return not (self.holds(operation) or self.has_ended(operation) or self._catches_up(operation.call))

    async def hold(self, operation: Operation) -> None:
        """Wait until the call is cancelled, or until the handler cannot continue without it."""
        if (enclosing := self._enclosing()) is not None:
            await enclosing[0].hold(enclosing[1])
            return
        future: asyncio.Future[None] = self.sequencer.loop.create_future()
        self.calls.futures.append(future)
        self.sequencer.held[future] = operation
        operation.parks = True
        self.sequencer.changed()
        try:
            await future
        finally:
            self.sequencer.held.pop(future, None)
        operation.parks = False

    def later_attempt_got_further(self) -> bool:
        """Whether a later attempt got further than this one, before a rollback undid both."""
        history = self.sequencer.history
        if history is None or self.cancelled:
            return False
        return MARK in history.ahead or (history.failures >= self._context.attempt and bool(self.sequencer.unseen()))

    def cancel_earlier(self) -> bool:
        """Make the next run receive the cancellation at this run's last wait. Return False if that is not possible."""
        history = self.sequencer.history
        if history is None or not history.at or MARK in history.ahead or self.calls.parking is not None:
            return False
        history.replace_last(MARK)
        return True

    # --- calls --------------------------------------------------------------------------------------------------------

    def begin(self, call: Call) -> Operation:
        """Register a new step or question, and start matching it to a record."""
        call.lane = self._context.current_lane().name
        if self.cancellation is not None and self.cancellation.is_known_to(asyncio.current_task(self.sequencer.loop)):
            call.lane += _CLEANUP_SUFFIX
        if self._context.within:
            call.name = in_step(call.name, self._context.within)
        operation = Operation(_NO_POSITION, call)
        if call.key:
            # A turn may use the same key several times.
            operation.position = str(call.kind), call.name, self._keyed[call.position], call.key
            self._keyed[call.position] += 1
        operation.number = self.sequencer.begin()
        if self.sequencer.history is None and self.read() is None:
            operation.placed = self.sequencer.loop.create_future()
            self._unread.append(operation)
        elif not self.has_records and not call.key:
            operation.position = call.position
            self.record_call(call)
        else:
            self._match(operation)
        return operation

    def begin_other(self, position: Position) -> Operation:
        """Register a new agent call or sleep."""
        operation = Operation(position, None)
        operation.racy = True
        operation.number = self.sequencer.begin()
        self.read()
        return operation

    def _match(self, operation: Operation) -> None:
        """Assign the call's position now if it is unambiguous. Otherwise wait for the other lanes."""
        assert operation.call is not None, "only steps and questions are matched"
        if self.matcher.match_in_lane(operation.call):
            self._matched(operation)
        else:
            operation.placed = operation.placed or self.sequencer.loop.create_future()
            equal = partial(self._match_equal, operation)
            alike = partial(self._match_similar, operation)
            self.sequencer.unmatched.append(
                UnmatchedCall(operation.call.lane, equal, alike, partial(self._match_fallback, operation))
            )
            self.sequencer.changed()
        if self.has_threads and not self.matcher.unmatched:
            self.sequencer.assign_positions()  # or a thread's call would wait for the task that waits for this thread

    def _match_equal(self, operation: Operation) -> bool:
        assert operation.call is not None, "only steps and questions are matched"
        if matched := self.matcher.match_in_any_lane(operation.call):
            self._matched(operation)
        return matched

    def _match_similar(self, operation: Operation) -> bool:
        if matched := bool(
            operation.call and operation.call.matches_by_input and self.matcher.inputs.alike(operation.call)
        ):
            self._match_fallback(operation)
        return matched

    def _match_fallback(self, operation: Operation) -> None:
        assert operation.call is not None, "only steps and questions are matched"
        from participant.runtime.execution.replay.guesses import (
            Disputes,
            is_contested,
            is_contested_step,
            place_by_input,
        )

        contested_step = is_contested_step(self._context, operation.call, self._disputes)
        if (
            (operation.call.matches_by_input or contested_step)
            and operation.placed is not None
            and not operation.placed.done()
        ):
            self._disputes = self._disputes or Disputes(self._context, self._matched)
            if contested_step or self._disputes.queue or is_contested(self._context, operation.call):
                self._disputes.deferred.append(operation)
                operation.placed.set_result(None)
                return

        if not operation.call.matches_by_input:
            self.matcher.match_by_position(operation.call)
        elif (error := place_by_input(self._context, operation.call)) is not None:
            if operation.placed is not None and not operation.placed.done():
                operation.placed.set_exception(error)
            return
        self._matched(operation)

    def _matched(self, operation: Operation) -> None:
        """Record a call whose position is now known, and wake the task that waits for it."""
        call = operation.call
        assert call is not None, "only steps and questions are matched"
        position = call.position
        if not call.key:
            operation.position = position
        ended = self.earlier.ranks.get(position) if self.earlier.ranks else None
        if ended is not None and (ended[1] == call.intent or call.diverged == "replay"):
            operation.rank = ended[0]
        self.record_call(call)
        if operation.position in self._lent:
            self._reclaim_position(operation)
        elif self.matcher.unmatched and operation.position not in self.history.ahead and isinstance(call, StepCall):
            self._follow_former_name(operation, call)
        if operation.placed is not None and not operation.placed.done():
            operation.placed.set_result(None)
        elif operation.placed is not None:
            self._give_back(operation)

    def _give_back(self, operation: Operation) -> None:
        """Return an abandoned call's record to the matcher, so that another call can match it."""
        if operation.call is None or operation.position is _NO_POSITION:
            return
        if record := self.matcher.release_guess(
            operation.call, has_begun=self.sequencer.calls.get(operation.position) is operation
        ):
            self.history.calls.append(record)

    def _follow_former_name(self, operation: Operation, call: StepCall) -> None:
        """If a step may be a renamed one, give it the old step's position in the delivery order."""
        ahead = self.history.ahead
        is_new = call.position not in self.earlier.ranks and call.position not in self.tokens
        candidates = self.matcher.former_names(call, self.is_current)
        old = next((record for record in candidates if record.position not in self._followed), None)
        if old is None:
            return
        # A new cancellation ends the turn at a renamed step, so that no operator has to decide about it.
        follows = old.position in ahead and old.position not in self.earlier.failed
        if follows and (self.cancellation is None or self.cancellation.was_seen):
            self._lent[old.position] = operation, operation.position
            operation.position = old.position
            self._followed[old.position] = None
        if is_new and not call.repeatable:
            self._followed[old.position] = operation

    def _reclaim_position(self, operation: Operation) -> None:
        """Undo a presumed rename, because the old step has appeared too. Two open calls must not share a position."""
        added, own_position = self._lent.pop(operation.position)
        if self.sequencer.calls.get(operation.position) is added:
            operation.position = own_position
        else:
            added.position = own_position

    def record_call(self, call: Call) -> None:
        """Record in the replay history that the run has reached a step or question."""
        history = self.history
        input_digest = next(reversed(self._input_digests))
        earlier = self.matcher.earlier.get(call.position) if self.has_records else None
        call.traits = Traits(
            bound_values_digest=call.bound_values_digest,
            owner=call.owner,
            lane=call.lane,
            repeatable=call.repeatable,
            failed_attempts=history.failures,
            history_digest=self._history_digest,
            input_digest=input_digest,
            harmless=call.harmless,
            objects_digest=call.objects_digest,
            named_function=call.named_function,
            original_ordinal=call.original_ordinal,
            undo_identity=call.undo_identity,
            code_version=self._versions[call.named_function or call.owner]
            if earlier is None
            else earlier.traits.code_version,
            recovers_automatically=isinstance(call, StepCall) and (call.idempotent or call.resolve is not None),
        )
        if earlier is not None and isinstance(call, StepCall):
            _warn_of_other_objects(call, earlier)
        if earlier is not None and call.has_borrowed_record:
            history.calls.append(self.matcher.inputs.disputed(earlier))
        else:
            history.calls.append(RecordedCall(call.position, call.intent, call.traits))

    def moved(self, operation: Operation) -> None:
        """Update the records after a step or question was given the name or key that an earlier run may have used."""
        assert operation.call is not None, "only these have names"
        position = operation.call.position
        self.matcher.unmatched.pop(position, None)
        if position in self.earlier.ended:
            self.earlier.ended.remove(position)
            self.earlier.ended.add(operation.position)
        self.record_call(operation.call)

    def keyed_otherwise(self, call: Call) -> FinishedStep | None:
        """Find a journaled call whose key newer code has added or removed. Each is returned only once."""
        journal = self._host.journals.get(self._context.turn_id, {})
        asked = self.calls.asked
        alike = self.earlier.alike.get((call.kind, call.name, call.intent, not call.key), ())
        match = next((journal[position] for position in alike if position in journal and position not in asked), None)
        if match is not None:
            asked.add(match.position)
        return match

    def record_reply(self, answer: bytes) -> None:
        """Fold a reply into the input checksum. After a rollback the reply may differ."""
        self._input_digests[crc32(answer, next(reversed(self._input_digests)))] = None

    def was_answered(self, operation: Operation) -> bool:
        """Whether an earlier run received a reply to this call, on which its later work depends."""
        return operation.position in self.history.ahead and operation.position not in self.history.errors

    def passes_steps(self, call: Call) -> bool:
        """Whether this call has no recorded outcome and would overtake unmatched steps."""
        return (
            bool(self.matcher.unmatched) and call.position not in self.earlier.ranks and any(self.unmatched_steps(call))
        )

    def may_share_key(self, operation: Operation) -> bool:
        """Whether the journaled outcome at a step's position may belong to another call with the same key."""
        return operation.position in self.history.errors or (
            operation.call is not None and self.matcher.clashes(operation.call)
        )

    def error_of(self, operation: Operation) -> bytes | None:
        """Return the encoded error that an earlier run received from this call, if any."""
        call = operation.call
        error = self.history.errors.get(operation.position)
        record = None if call is None or error is None else self.matcher.earlier.get(call.position)
        if call is None or record is None or record.intent == call.intent or call.diverged == "replay":
            return error
        return None

    async def execute(self, operation: Operation, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - the call's own
        """Execute a call, then return its result or raise its error when the sequencer delivers it."""
        sequencer = self.sequencer
        task = asyncio.current_task(sequencer.loop)
        if sequencer.closed:
            if self._context.run is not self:
                raise LocalProtocolError(
                    f"agent {self._host.id}: a step, question or call was made before ctx.commit() and awaited after "
                    "it. It belongs to the turn that has ended; make it after the commit, or await it before"
                )
            self._refuse_if_parked()
        if self.follows and operation.number == 1 and self.cancelled:
            warn_once(
                f"an agent of kind {self._host.id.partition('/')[0]} continues its cleanup after ctx.commit(). That "
                "commit marks the cancelled turn as cleaned up, so a crash just after it skips the rest. Commit last"
            )
        sequencer.tasks.pop(task, None)  # type: ignore[arg-type]  # None is never there
        # Tasks and timers that the runtime creates for the call must not enter the handler's replay history.
        lane = LANE.set(NO_LANE)
        value = None
        error = None
        try:
            if sequencer.history is None or operation.placed is not None:
                await self._wait_for_position(operation)
                if self._disputes is not None:
                    work = await self._disputes.place(operation, work)
            sequencer.open(operation)
            if self.step is not None and not isinstance(operation.call, StepCall):
                release_threads(self._context)
                if operation.call is not None or operation.request is not None:  # not a sleep
                    work = without_permits(self._context, work)
            operation.task = task
            if self._host.history is not None:
                self.began.setdefault(
                    operation.position if operation.call is None else operation.call.position, read_clocks().wall
                )
            if self._host.files is not None and not isinstance(operation.call, StepCall):
                work = partial(self._host.files.manager.steps.wait, self._context, operation.position, work)
            if (hooks := WAITS.get()) is not None:
                work = partial(hooks.wait, self._host.id, operation, work, again=self.reached_before(operation))
            try:
                needs_task = (sequencer.tasks or sequencer.timers) and self._ledger is not None and self._ledger.remote
                value = await (self._in_own_task(operation, work) if needs_task else work())
            except Exception as raised:  # noqa: BLE001 - it is raised again below
                error = raised
                if _is_replayable(raised) or operation.error:
                    failure_records.record_error(
                        self, operation.call or operation.request, raised, again=bool(operation.error)
                    )
                    operation.error = operation.error or encode_error(raised)
            if error is None and operation.call is not None:
                self._attempt.pin(operation.number)
            else:
                self._note_effect(operation, error)
            operation.task = None
            operation.parks = isinstance(error, Parking)
            if operation.parks or not sequencer.try_fast_path(operation):
                await self._wait_for_delivery(operation, error)
        except GeneratorExit:
            task = None  # the garbage collector runs this, in any context
            raise
        except BaseException:
            if operation.task is not None:
                self._note_effect(operation, None)
            if operation.task is not None or operation.parks:
                failure_records.record_abandoned(self, operation)
            self._give_back(operation)
            sequencer.drop(operation)
            sequencer.changed()
            raise
        finally:
            if task is not None:
                LANE.reset(lane)
                sequencer.add_task(task)
        if error is None:
            return value
        self._attempt.raised.append((error, operation.position))
        if task is not None and task is not self._handler_task():
            task.remove_done_callback(self._child_ended)
            task.add_done_callback(self._child_ended)
        raise error

    def _note_effect(self, operation: Operation, error: Exception | None) -> None:
        """Record whether the next attempt may omit a call that produced no step or question result."""
        if isinstance(call := operation.call, StepCall):
            call.has_steps = call.has_steps or call.position_id in self.top.have_run
            self._attempt.record_no_result(call, operation.position, operation.number, error)
        elif call is not None or operation.request is not None:  # not a sleep
            self._attempt.pin(operation.number)

    def _handler_task(self) -> asyncio.Task[Any] | None:
        turn = self._host.turn
        return turn.task if turn is not None and turn.context is self._context else self.handler

    def _child_ended(self, task: asyncio.Task[Any]) -> None:
        watch_child(self._context, self._handler_task(), task)

    def reached_before(self, operation: Operation) -> bool:
        """Whether an earlier run reached this call."""
        return operation.sent if operation.call is None else operation.call.position in self.matcher.earlier

    async def _in_own_task(self, operation: Operation, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - the call's own
        """Run a call in its own task.

        A network client may swallow a cancellation, which would keep a lost race alive.
        """
        task = self.sequencer.loop.create_task(work())
        try:
            return await asyncio.shield(task)
        finally:
            if task.cancel() and operation.call is not None:
                self._ending.add(task)
                task.add_done_callback(self._ending.discard)

    async def _wait_until_read(self) -> None:
        while self.read() is None:
            assert self._ledger is not None, "only a ledger takes time"
            await self._ledger.wait_earlier(self._host, self._context.turn_id)
            self.cancel_if_over()

    async def _wait_for_position(self, operation: Operation) -> None:
        await self._wait_until_read()
        if operation.placed is not None:
            self.calls.futures.append(operation.placed)
            await operation.placed
            self.cancel_if_over()

    async def _wait_for_delivery(self, operation: Operation, error: Exception | None) -> None:
        future: asyncio.Future[None] = self.sequencer.loop.create_future()
        # The closure must not capture the operation: the reference cycle would keep the call's arguments alive.
        call = operation.call

        def deliver() -> None:
            if isinstance(error, Parking) and not self._context.closed:
                failure_records.record_parked(self, call)
                self.park(error)
            if not future.done():
                future.set_result(None)

        if self.sequencer.closed:
            deliver()
        else:
            operation.deliver = deliver
            self.sequencer.ready(operation)
        await future
        if self.sequencer.closed and error is not self.calls.parking:
            self._refuse_if_parked()
        if self._context.closed:
            raise asyncio.CancelledError

    def park(self, parking: Parking) -> None:
        """Park the turn. No more events are delivered, so the history is intact for the run after the decision."""
        calls = self.calls
        if calls.parking is None:
            calls.parking = parking
            self.history.parked()
            self.sequencer.close()
            end_parked(self._context, self._handler_task())

    def _refuse_if_parked(self) -> None:
        """Raise if the turn is parked or postponed. Both close the sequencer, so callers check that first."""
        if (parking := self.calls.parking) is not None:
            self._swallowed += 1
            raise asyncio.CancelledError if self._swallowed > _SWALLOWED_MAX else parking
        if self.too_early:
            raise asyncio.CancelledError

    def cancel_if_over(self) -> None:
        """Raise if the turn is parked or over."""
        if self.sequencer.closed:
            if self._context.run is not self:
                raise asyncio.CancelledError
            self._refuse_if_parked()
        if self._context.closed:
            raise asyncio.CancelledError

    async def stall(self, operation: Operation, until: Callable[[], bool]) -> None:
        """Block a call until a condition holds, or the turn has nothing else to do."""
        future: asyncio.Future[None] = self.sequencer.loop.create_future()
        self.calls.futures.append(future)
        self.sequencer.stalled[future] = until
        operation.parks = True
        self.sequencer.changed()
        try:
            await future
        finally:
            self.sequencer.stalled.pop(future, None)
            operation.parks = False

    async def persist(self, *, durable: bool) -> None:
        """Persist the replay history before an external effect, so that replay after a crash reaches it again."""
        self.cancel_if_over()
        if self._ledger is None:
            return
        for context in self.contexts_to_persist():
            await self._ledger.keep(context, run_of(context).history, durable=durable)
            self.cancel_if_over()

    def contexts_to_persist(self) -> list[Context]:
        """This run's context and the enclosing ones, if their replay histories belong in the effect ledger.

        A nested step may depend on what an enclosing run has seen meanwhile, such as the error of a parallel step.
        """
        context = self._context
        contexts = [context] if self.in_ledger else []
        while context.within:
            context = cast("InnerContext", context).outer
            if run_of(context).in_ledger:
                contexts.append(context)
        return contexts

    async def record_beginning(self) -> None:
        """Record in the effect ledger that this turn has started, before it sends a message to another agent.

        The receiver may act on the message, so this turn may have something to undo. After a rollback only the ledger
        shows that. Without an entry, a cancellation would drop the turn's message without running its cleanup.
        """
        if self._ledger is None or self._context.within or self._host.in_lifecycle_turn:
            return
        await self._wait_until_read()
        if not self.calls.tokens:
            self.history.due = self.history.due or not self.history.pages
            # With logged turns, the message leaves only after a sync of the same log.
            await self.persist(durable=not self._host.state.logged)

    def time(self, position: Position, first: int) -> int:
        """Return the time recorded at this position, recording `first` if there is none."""
        history = self.read()
        if history is None:
            # The caller is synchronous and cannot wait for the ledger, so abort the run and start it again later.
            self.too_early = True
            self.sequencer.close()
            for task in list(self.sequencer.tasks):
                task.cancel()
            raise asyncio.CancelledError
        recorded = history.time(position, first)
        if history.due:
            self.persist_soon(durable=True)
        return recorded

    def _on_race(self, events: list[ReplayEvent]) -> None:
        # Step results need no sync here, because their ledger timestamps already give their order.
        self.persist_soon(durable=any(event.error or event.of[0] in {LIMIT, CALL, CANCEL} for event in events))

    def persist_soon(self, *, durable: bool) -> None:
        """Schedule a write of the replay history, without waiting for it."""
        if self._ledger is not None and self.sequencer.history is not None:
            self._ledger.keep_soon(self._context, self.sequencer.history, durable=durable)

    @property
    def top(self) -> Run:
        """The top-level run, which belongs to the handler."""
        return run_of(top_of(self._context)) if self._context.within else self

    @property
    def calls(self) -> TurnSteps:
        """The turn's steps."""
        assert self._context.calls is not None, "a call was made"
        return self._context.calls

    # --- for the history ----------------------------------------------------------------------------------------------

    @property
    def keeps_history(self) -> bool:
        """Whether failed and abandoned calls are still being recorded."""
        return (self._host.history or self._host.undo) is not None and not self._over

    def ended_late(self, call: Call, task: asyncio.Task[Known]) -> None:
        failure_records.ended_late(self, call, task)

    def calls_made(self) -> list[RecordedCall]:
        records = [
            RecordedCall(
                (entry.kind.value, entry.name, entry.ordinal, entry.key), entry.intent, decode_traits(entry.traits)
            )
            for entry in self.inside
            if entry.traits
        ]
        if self.sequencer.history is not None:
            records += self.sequencer.history.calls
        for inner in self.inner:
            records += run_of(inner).calls_made()
        return records

    def failed_calls(self, *, over: bool) -> dict[Position, Step]:
        return failure_records.collect_records(self, over=over)

    def open_calls(self) -> Iterator[tuple[Run, Operation]]:
        """Yield the calls in progress with their runs, including calls nested in steps."""
        yield from (
            (self, operation)
            for operation in cast("Iterable[Operation]", self.sequencer.calls.values())
            if operation.task
        )
        for inner in self.inner:
            yield from run_of(inner).open_calls()

    # --- the end ------------------------------------------------------------------------------------------------------

    @property
    def in_ledger(self) -> bool:
        history = self.sequencer.history
        return self._ledger is not None and history is not None and (history.due or history.pages > 0)

    def say_what_is_left(self) -> None:
        """After the final commit, warn about steps that an earlier run executed and this run never reached."""
        if not self.earlier.ranks:
            return
        journal = self._host.journals.get(self._context.turn_id, {})
        asked = self.calls.asked
        finished = {
            position: step.name
            for position, step in journal.items()
            if step.kind == Kind.STEP and step.state == State.DONE
        }
        finished |= {
            record.position: record.position[1]
            for record in self.unmatched_steps()
            if record.position in self.earlier.ranks
        }
        names = [name for position, name in finished.items() if position not in asked and not step_around(name)]
        returned = (record for records in self.matcher.released_guesses.values() for record in records)
        unclaimed = (record.position for record in returned if not record.traits.repeatable)
        if not names:
            names = [position[1] for position in unclaimed if position in self.earlier.ranks]
        if names:
            log.warning(
                "agent %s: an earlier run of this turn executed %d steps that the last run did not reach, such as %s",
                self._host.id,
                len(names),
                names[0],
            )

    def given_up(self) -> int:
        """Count the steps and questions that are still in progress but no longer wanted."""
        waits = (cast("Operation", wait) for wait in self.sequencer.calls.values())
        tasks = (wait.task for wait in waits if wait.call is not None and wait.task is not None)
        unwanted = (
            task.cancelling() > 0 or (self.cancelled and self.sequencer.children.is_unaware(task)) for task in tasks
        )
        return sum(unwanted) + len(self._ending)

    def write(self) -> None:
        """Write the replay histories of this run and its nested runs to the journal."""
        for inner in self.inner:
            run_of(inner).write()
        history = self.sequencer.history
        message = self._context.turn_id
        if history is None:
            return
        has_events = history.events and (self.sequencer.calls_started or self.earlier.event_count)
        if history.calls or has_events or history.due or history.pages:
            history.write(self._host.journals.setdefault(message, {}), message)

    def failed(self, error: BaseException, *, permanent: bool) -> None:
        """Drop the replay events that would make the retry fail too. `permanent` means there is no automatic retry."""
        self.undone = True
        history = self.sequencer.history
        if history is None:
            return
        if permanent:
            self.failed_calls(over=True)
        for run, operation in self.open_calls():
            if run is self:
                self._note_effect(operation, None)
        again = permanent or history.at <= self.earlier.event_count
        unmatched = self.unmatched_steps(after_failures=True)
        behind = any(self.matcher.may_reach(record, history.calls, self.is_current) for record in unmatched)
        history.failed(
            self._attempt.drop_filter(error, history, self.sequencer.calls_started, again=again, behind=behind)
        )

    def close(self) -> None:
        """End the run, and interrupt its unfinished calls and nested runs."""
        if self.undone and self.inner and not self._context.within:
            for run, operation in self.open_calls():
                if isinstance(operation.call, StepCall) and operation.call.has_steps:
                    failure_records.record_interrupted(run, operation.call)
        self._over = True
        for interrupt in list(self.inner.values()):
            interrupt()
        if not self.commits:
            self.sequencer.close()
            unfinished = self.undone or self.cancelled
            if unfinished or self.sequencer.calls:
                in_calls = [operation.task for _, operation in self.open_calls() if operation.task is not None]
                self.sequencer.children.end(in_calls, cut_off=unfinished)
            else:
                # A run and its context are a cycle, which would keep arguments and results until a full collection.
                self.step = self.handler = None
                self.sequencer.forget_ended_tasks()


def run_of(context: Context) -> Run:
    """Return the context's run, creating it on first use."""
    if context.run is None:
        context.run = Run(context)
    return context.run  # type: ignore[return-value]  # `cast` is a call, and each step comes here several times


def is_busy(context: Context) -> bool:
    """Whether a turn will make progress without an external event, although all its calls are waiting."""
    return context.run is not None and cast("Run", context.run).sequencer.busy


def _is_replayable(error: Exception) -> bool:
    """Whether an error belongs in the replay history. Failed steps have their own records; runtime errors get none."""
    if isinstance(error, StepFailed | QuestionExpired):
        return False
    return isinstance(error, CallFailed) or not isinstance(error, SnapshotError)


def _warn_of_other_objects(call: StepCall, record: RecordedCall) -> None:
    """Warn if a step gets the record of a call with equal arguments on a different object.

    The turn continues, because the difference may be harmless, such as a timestamp in a closure.
    """
    if call.repeatable or call.declares_intent or record.intent != call.intent:
        return
    if (
        record.traits.bound_values_digest != call.bound_values_digest
        or same_objects(record.traits.objects_digest, call.objects_digest) is False
    ):
        warn_once(
            f"in a replay, step {plain_name(call.name)} gets the result of a call whose self or closure had other "
            "values, and does not run. If such calls do different things, pass an id as an argument, or use "
            "@once(compare_objects=True)"
        )
