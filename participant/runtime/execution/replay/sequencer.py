"""Drives the replay machine of one run with asyncio. `participant.agents.replay.machine` has the rules.

The sequencer reports calls, timers and outcomes, and polls the turn's tasks until they are all idle. It then executes
what the machine decides. It owns whatever the machine must not see: tasks, futures and callbacks.

Other files may read its fields, and change them only through its methods.
"""

from __future__ import annotations

import asyncio
import contextvars
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, assert_never

from participant.agents.replay.events import (
    Abandoned,
    CallAwaited,
    CallStarted,
    CancelCallees,
    CancellationRequested,
    Closed,
    Commit,
    Committed,
    Deliver,
    Drop,
    Finished,
    FinishedAlone,
    Hold,
    Idle,
    Inspect,
    Match,
    Park,
    Persist,
    ReleaseHeld,
    ReleaseStalled,
    Restart,
    Wait,
)
from participant.agents.replay.history import LIMIT, PAUSE
from participant.agents.replay.lanes import OPEN_CALLS_BELOW
from participant.agents.replay.machine import ReplayMachine
from participant.runtime.base.asyncio_internals import awaited_future
from participant.runtime.execution.replay.children import Children, waits_for_io
from participant.state.in_step import Detection

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from participant.agents.replay.events import Detail, Effect, Effects, Event
    from participant.agents.replay.history import RecordedTimeout, ReplayEvent, ReplayHistory
    from participant.agents.replay.script import Script
    from participant.agents.replay.unreached import Unreached
    from participant.legacy.edits.wait_guard import WaitGuard
    from participant.runtime.execution.replay.cancellation import RunCancelling
    from protocol.epochs.journal import Position

_IDLE_POLLS: Final = 2
"""Consecutive idle polls required. All tasks look idle while a callback passes a result from one to another."""
_SPINS_MAX: Final = 200
"""Polls after which delivery proceeds anyway, so that a task that is never idle cannot block the others."""
_TASKS_POLLED_MAX: Final = 256
_IDLE_TASKS_MAX: Final = 64
_POLL_SECONDS: Final = 0.02
_CALL_STARTED: Final = CallStarted()


class Waiter(Wait):
    """A wait, with the asyncio code behind it."""

    deliver: Callable[[], None] | None = None
    """Delivers the outcome to the handler. None until the call has finished."""
    park: Callable[[], None] | None = None
    """Parks the turn. Set if the call needs an operator."""
    restart: Callable[[], None] | None = None
    """Starts a timer again."""
    task: asyncio.Task[Any] | None = None
    """The task that awaits the call, while it is in progress."""
    released = False
    """Whether the call was held by a cancellation and may now proceed."""


class UnmatchedCall(NamedTuple):
    """A call that is not yet matched to a record, because another lane may be a better match.

    The three matching strategies are tried in order. The first two return whether they assigned a position.
    """

    lane: str
    if_equal: Callable[[], bool]
    if_alike: Callable[[], bool]
    fallback: Callable[[], None]


class Sequencer:
    """Sequences the events of one run of a turn.

    Args:
        seen: Called with new events that were part of a race, and so have to be persisted.
    """

    def __init__(
        self, seen: Callable[[list[ReplayEvent]], None], loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        self._on_race = seen
        self.loop = loop or asyncio.get_running_loop()
        self._machine = ReplayMachine()
        self._now = 0.0
        """The loop's time at the latest poll. Only `Idle` depends on it, so the other events read no clock."""
        self.history: ReplayHistory | None = None
        """The replay history, or None until it is loaded."""
        self.busy = False
        """Whether a delivery is pending that needs no external event."""
        self.closed = False
        self.guard: WaitGuard | None = None
        """In a workflow's run, checks the waits that a deploy may have edited."""
        self.paused = False
        self.suspended = 0
        """How many steps of this run, or nested in it, a drain holds back."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The turn's tasks, except those that are awaiting a call."""
        # The machine holds the very objects that it was given.
        self.calls: Mapping[Position, Waiter] = self._machine.calls  # type: ignore[assignment]
        self.timers: Mapping[Position, Waiter] = self._machine.timers  # type: ignore[assignment]
        self.unmatched: list[UnmatchedCall] = []
        self.stalled: dict[asyncio.Future[None], Callable[[], bool]] = {}
        self.on_idle: Callable[[], None] | None = None
        """Makes the commit that the handler waits for."""
        self.held: dict[asyncio.Future[None], Waiter] = {}
        self.cancelled = False
        """Whether the handler has received the cancellation."""
        self._cancelling: RunCancelling | None = None
        """Set when the cancellation is requested."""
        self._children: Children | None = None
        self._reaction_callbacks: list[Callable[[], None]] = []
        self._idle_polls = self._spins = 0
        self._poll_scheduled = False
        self._poll_timer: asyncio.TimerHandle | None = None
        self._prune_at = _TASKS_POLLED_MAX
        self._added = 0
        """Counts task starts and returns from calls."""
        self.detection = Detection()
        """Finds state changes by steps while the handler is idle."""

    @property
    def calls_started(self) -> int:
        """The number of calls started in this run."""
        return self._machine.calls_started

    @property
    def is_catching_up(self) -> bool:
        """Whether edited code has yet to reach lines of its script."""
        return self._machine.is_catching_up

    @property
    def children(self) -> Children:
        """The handler's child tasks and threads. Created lazily, since most handlers have none."""
        if self._children is None:
            self._children = Children()
        return self._children

    @property
    def has_child_tasks(self) -> bool:
        """Whether `children` has a task. This does not create them."""
        return self._children is not None and bool(self._children.lanes)

    @property
    def is_delivering(self) -> bool:
        """Whether the next loop iterations may deliver an event."""
        return self._poll_scheduled

    def idle_marker(self) -> object:
        """Return a value that stays equal only while no handler code runs, or None if some may be running.

        Thread-safe.
        """
        if not self.tasks:
            return self._added
        tasks = list(islice(self.tasks, _IDLE_TASKS_MAX))
        waiters = [awaited_future(task) for task in tasks if not task.done()]
        if None in waiters or len(tasks) == _IDLE_TASKS_MAX:
            return None
        return (self._added, waiters) if waiters else self._added

    def waits_outside(self) -> bool:
        """Whether the handler waits for a thread or a socket of its own."""
        return any(map(waits_for_io, list(self.tasks)))

    def any_waits_for_io(self) -> bool:
        """Like `waits_outside`, but a thread that is itself in a call does not count, nor a task that awaits one."""
        return self.children.any_waits_for_io([task for task in self.tasks if not getattr(task, OPEN_CALLS_BELOW, 0)])

    def timeouts_around(self, lane: str) -> tuple[RecordedTimeout, ...]:
        """Return the timeouts that are open around a call of this lane."""
        timeouts = self._machine.timeouts
        return () if timeouts is None else timeouts.around(lane)

    def busy_lanes(self) -> set[str]:
        """Return the lanes that are sleeping, or waiting for their own thread or socket."""
        outside = (lane for lane, task in self.children.lanes.items() if task in self.tasks and waits_for_io(task))
        return {*outside, *(position[1] for position in self.timers if position[0] == PAUSE)}

    # --- from the turn ------------------------------------------------------------------------------------------------

    def load(self, unreached: Unreached, script: Script | None, *, has_same_past: bool) -> None:
        """Take the records of the earlier runs. Nothing is delivered before."""
        self.history = unreached.past.history
        self._machine.use_records(unreached, script, has_same_past=has_same_past)

    def guard_waits(self, guard: WaitGuard) -> None:
        """Check the waits of a workflow's run from now on."""
        self.guard = guard

    def add_task(self, task: asyncio.Task[Any]) -> None:
        """Track a task that must be idle before the next batch is delivered."""
        self.tasks[task] = None
        self._added += 1
        if len(self.tasks) > self._prune_at:
            self.forget_ended_tasks()

    def add_child(self, task: asyncio.Task[Any]) -> None:
        """Track a task that the running one has just started, and the running one too."""
        if (parent := asyncio.current_task(self.loop)) is not None:
            self.tasks[parent] = None
            self.children.adopt(task, parent)
        self.add_task(task)

    def enter_call(self) -> asyncio.Task[Any] | None:
        """Return the running task, which now awaits a call. It need not be polled until `add_task` has it again."""
        task = asyncio.current_task(self.loop)
        self.tasks.pop(task, None)  # type: ignore[arg-type]  # None is never there
        return task

    def forget_ended_tasks(self) -> None:
        """Drop references to finished tasks, so that their results can be freed."""
        self.tasks = {task: None for task in self.tasks if not task.done()}
        self._prune_at = 2 * len(self.tasks) + _TASKS_POLLED_MAX

    def report(self, event: Event) -> None:
        """Pass an event that has no effects to the machine."""
        self._machine.step(event, self._now)

    def begin(self) -> int:
        """Count a new call and return its number."""
        self._machine.step(_CALL_STARTED, self._now)
        return self._machine.calls_started

    def open(self, wait: Waiter) -> None:
        """Register a call that is now being awaited."""
        self._machine.step(CallAwaited(wait), self._now)
        self.changed()

    def try_fast_path(self, wait: Waiter) -> bool:
        """Return whether the handler may have a call's outcome at once. If not, pass the call to `ready`."""
        if self.history is None or len(self.calls) > 1 or self.unmatched or self.stalled or self.on_idle:
            return False
        if self.tasks and not all(task.done() for task in self.tasks):
            return False
        effects = self._machine.step(FinishedAlone(wait), self._now)
        if not effects:
            return False
        for effect in effects[:-1]:  # the last is the delivery, which the caller makes by returning
            self._execute(effect)
        self.tasks.clear()
        return True

    def ready(self, wait: Waiter) -> None:
        """Queue a finished call or an expired timer for delivery."""
        self._machine.step(Finished(wait), self._now)
        if not self._poll_scheduled:
            self.wake()

    def drop(self, wait: Waiter) -> None:
        """Unregister a call or timer that is no longer awaited."""
        self._machine.step(Abandoned(wait), self._now)

    def defer_match(self, call: UnmatchedCall) -> None:
        """Give a call its position only when the other lanes have had their time."""
        self.unmatched.append(call)
        self.changed()

    def stall(self, future: asyncio.Future[None], until: Callable[[], bool]) -> None:
        """Resolve a future when its condition holds, or when the turn has nothing else to do."""
        self.stalled[future] = until
        self.changed()

    def hold(self, future: asyncio.Future[None], wait: Waiter) -> None:
        """Resolve a future if the cleanup of a cancelled turn cannot continue without this call."""
        self.held[future] = wait
        self.changed()

    def withdraw(self, future: asyncio.Future[None]) -> None:
        """Undo `stall` or `hold`."""
        self.stalled.pop(future, None)
        self.held.pop(future, None)

    def request_commit(self, commit: Callable[[], None]) -> None:
        """Call this once, when no call is open and all tasks are idle, or on `close`."""
        self.on_idle = commit
        if (task := asyncio.current_task()) is not None:
            self.add_task(task)
        self.changed()

    def withdraw_commit(self) -> None:
        """Undo `request_commit`."""
        self.on_idle = None

    def request_cancellation(self, cancellation: Waiter, cancelling: RunCancelling) -> None:
        """Queue the turn's cancellation for delivery."""
        self._cancelling = cancelling
        self.report(CancellationRequested(cancellation))
        self.wake()

    def note_cancelled(self) -> None:
        """Note that the handler receives its cancellation."""
        self.cancelled = True

    def pause(self) -> None:
        """Deliver nothing while the agent's workspace is restored before the handler, or saved after it."""
        self.paused = True

    def unpause(self) -> None:
        """Undo `pause`."""
        self.paused = False
        self.changed()

    def suspend(self) -> None:
        """Deliver nothing while a drain holds back a step."""
        self.suspended += 1

    def unsuspend(self) -> None:
        """Undo one `suspend`."""
        self.suspended -= 1
        self.wake()

    def changed(self) -> None:
        """Poll again if anything is held back. Call this after starting or abandoning a call or timer."""
        held_back = self._machine.ready or self.unmatched or self.stalled or self.held
        if held_back or self.on_idle or (self.history and self.history.ahead):
            self._idle_polls = 0
            self.wake()

    def after_reaction(self, callback: Callable[[], None]) -> None:
        """Run a callback once the handler has reacted to the latest event: its tasks are idle, or its run has ended."""
        self._reaction_callbacks.append(callback)
        self._idle_polls = 0
        self.wake()

    def _run_reaction_callbacks(self) -> None:
        callbacks = self._reaction_callbacks
        self._reaction_callbacks = []
        for callback in callbacks:
            callback()

    def wake(self) -> None:
        """Schedule a poll for deliverable events."""
        if not self._poll_scheduled and not self.closed:
            self._poll_scheduled = self.busy = True
            self.loop.call_soon(self._poll, context=contextvars.Context())

    def close(self) -> None:
        """Hold nothing back from now on. Tasks that outlive the turn, such as a library's, need their timers."""
        self.closed = True
        self.busy = False
        if self._poll_timer is not None:
            self._poll_timer.cancel()
        if self.on_idle is not None:
            self.loop.call_soon(self.on_idle, context=contextvars.Context())
        if self._reaction_callbacks:
            self.loop.call_soon(self._run_reaction_callbacks, context=contextvars.Context())
        if effects := self._machine.step(Closed(), self._now):
            self._execute_soon(effects)

    def continue_after_commit(self, unused: Sequencer) -> None:
        """Take the place of the next turn's sequencer, with the handler's tasks and timers.

        That one is closed, and serves the committed run. It refuses a call that was made before the commit and is
        awaited later.
        """
        unused.history = self.history
        unused.closed = True
        self._on_race = unused._on_race
        self.history = self.guard = None
        self._execute_soon(self._machine.step(Committed(), self._now))

    def _execute_soon(self, effects: Effects) -> None:
        for effect in effects:
            self.loop.call_soon(self._execute, effect)

    # --- idleness -----------------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        self._poll_scheduled = False
        if self.closed or self.paused:
            return
        if self.suspended:
            self.busy = False
            return
        if self._spins < _SPINS_MAX and not self.is_idle():
            self._idle_polls = 0
            self._spins = self._spins + 1
        elif self._idle_polls < _IDLE_POLLS and self._spins < _SPINS_MAX:
            self._idle_polls += 1
        else:
            self.busy = False
            self._spins = 0
            if self.detection.detector is not None:
                self.detection.detector.check()
            if self._reaction_callbacks:
                self._run_reaction_callbacks()
            if self.history is None or not self._report_idle():
                return
            self._idle_polls = 0
        self.wake()

    def is_idle(self) -> bool:
        """Whether all tasks are blocked on a future."""
        idle = True
        for task in list(islice(self.tasks, _TASKS_POLLED_MAX)):
            waiter = awaited_future(task)
            if waiter is None or waiter.done():
                idle = False
                if task.done():
                    del self.tasks[task]
        return idle

    def _report_idle(self) -> bool:
        """Let the machine decide what comes next. Return whether the turn has advanced, and must be polled again."""
        if self.stalled and self._unstall([future for future, may_continue in self.stalled.items() if may_continue()]):
            return True
        idle = Idle(
            has_unmatched=bool(self.unmatched),
            has_stalled=bool(self.stalled),
            has_held=bool(self.held) and self.cancelled,
            wants_commit=self.on_idle is not None,
        )
        self._now = self.loop.time()
        effects = self._machine.step(idle, self._now)
        while effects and isinstance(request := effects[0], Inspect):
            for detail in request.details:
                idle.details[detail] = self._inspect(detail)
            effects = self._machine.step(idle, self._now)
        for effect in effects:
            self._execute(effect)
        return not effects or not isinstance(effects[-1], Hold | Commit)

    def _inspect(self, detail: Detail) -> Any:  # noqa: ANN401 - `Details` has its type
        match detail:
            case "unmatched_lanes":
                return {call.lane for call in self.unmatched}
            case "waits_for_io":
                return self.any_waits_for_io()
            case "has_cleanup_call":
                return not all(self.children.is_unaware(wait.task) for wait in self.calls.values())
            case "edited_timeouts":
                assert self.history is not None, "it has the expiries"
                expiries = (event for event in self.history.batch() if event.of[0] == LIMIT)
                return {} if self.guard is None else {event.of: self.guard.edited_timeout(event) for event in expiries}
            case "nested_runs" | "continued_after_commit" | "waits_for_effects" | "is_acting" | "has_acted":
                return getattr(self._cancelling, detail)()
            case _:
                assert_never(detail)

    # --- effects ------------------------------------------------------------------------------------------------------

    def _execute(self, effect: Effect) -> None:
        match effect:
            case Deliver(wait):
                assert isinstance(wait, Waiter) and wait.deliver, "it is ready, or a timer"  # noqa: PT018 - not a test
                wait.deliver()
            case Park(wait):
                assert isinstance(wait, Waiter) and wait.park, "it needs an operator"  # noqa: PT018 - not a test
                wait.park()
                self._execute(Deliver(wait))
            case Hold(poll):
                if poll:
                    self._poll_later()
            case Persist(events):
                self._on_race(events)
            case Drop(events, is_overtaken):
                if self.guard is not None:
                    for event in events:
                        self.guard.edits.skip(event.of, is_overtaken=is_overtaken)
            case Restart(wait):
                assert isinstance(wait, Waiter) and wait.restart, "it is a timer"  # noqa: PT018 - not a test
                wait.restart()
            case Match(lanes):
                self.assign_positions(lanes)
            case ReleaseStalled():
                self._unstall(list(self.stalled))
            case ReleaseHeld(cancel):
                self._release_held(cancel=cancel)
            case CancelCallees():
                assert self._cancelling is not None, "the turn is cancelled"
                self._cancelling.cancel_callees()
            case Commit():
                commit, self.on_idle = self.on_idle, None
                assert commit is not None, "the turn wants it"
                commit()
            case Inspect():
                raise AssertionError("`_report_idle` answers it")
            case _:
                assert_never(effect)

    def _poll_later(self) -> None:
        self.busy = True
        if self._poll_timer is not None:
            self._poll_timer.cancel()
        self._poll_timer = self.loop.call_later(_POLL_SECONDS, self.wake, context=contextvars.Context())

    def _release_held(self, *, cancel: bool) -> None:
        held = self.held
        self.held = {}
        for future, wait in held.items():
            if cancel and wait.task is not None:
                wait.task.cancel()
            elif not future.done():
                wait.released = True
                future.set_result(None)

    def assign_positions(self, lanes: Container[str] | None = None) -> None:
        """Assign positions to the unmatched calls, best matches first. With `lanes`, only those lanes may guess."""
        unplaced = self.unmatched
        self.unmatched = []
        unplaced = [pending for pending in unplaced if not pending.if_equal()]
        for call in [pending for pending in unplaced if not pending.if_alike()]:
            if lanes is None or call.lane in lanes:
                call.fallback()
            else:
                self.unmatched.append(call)

    def _unstall(self, futures: list[asyncio.Future[None]]) -> bool:
        for future in futures:
            del self.stalled[future]
            if not future.done():
                future.set_result(None)
        return bool(futures)
