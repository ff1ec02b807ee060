"""Delivers call outcomes and timer expirations to a handler, in the order of its replay history.

A *call* is a step, question, agent call or durable sleep, identified by its *position*. A timer is an asyncio sleep
(`PAUSE`) or timeout (`LIMIT`). The turn's cancellation has a position too. A *lane* is the handler or one of its
tasks, named the same in every run. See `participant.agents.replay.history` for the history itself.

Rules:
    * Events are delivered in *batches*. The next batch waits until all of the turn's tasks are idle. The first run does
      this too, so a replay reproduces both the order and what the handler did between events.
    * A timeout is a batch of its own, because the cancellation it causes can take a varying number of loop iterations.
    * During replay, only the next recorded batch is delivered. A timer in it fires immediately, since it has expired
      before. Everything else is held back, so no timeout fires that did not fire originally.
    * An expired timeout is recorded before any later step. So a new timeout is also held back until the turn has
      reached the steps that it ran before.
    * If events are held back, and the turn neither reaches the next recorded event nor has anything else to do, that
      event is skipped.
    * A cancellation is delivered after all recorded outcomes and before any new one.
    * Calls from tasks and threads that have not received the cancellation are *held*. They proceed only if the handler
      has nothing else to wait for.
    * A sequential handler gets its outcomes immediately, but a long replay yields to other agents.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import defaultdict
from functools import partial
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.agents.hosting.cancelling import CANCELLATION
from participant.agents.replay.history import LIMIT, PAUSE, ReplayEvent
from participant.runtime.base.asyncio_internals import awaited_future
from participant.runtime.execution.replay.children import Children, waits_for_io
from protocol.limits import PAUSES_RECORDED_MAX, REPLAY_EVENTS_MAX, REPLAY_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping

    from participant.agents.replay.history import RecordedCall, ReplayHistory
    from participant.runtime.execution.edits.wait_guard import WaitGuard
    from participant.state.in_step import ChangeDetector
    from protocol.epochs.journal import Position

_IDLE_POLLS: Final = 2
"""Consecutive idle polls required. All tasks look idle while a callback passes a result from one to another."""
_SPINS_MAX: Final = 200
"""Polls after which delivery proceeds anyway, so that a task that is never idle cannot block the others."""
_TASKS_POLLED_MAX: Final = 256
_IDLE_TASKS_MAX: Final = 64
_RANKED_MAX: Final = 64
"""If more recorded outcomes than this have no order in the history, they are not a race and form one batch."""
_REPLAYED_AT_ONCE: Final = 32
"""Calls that a replay makes without yielding to the event loop: a few milliseconds."""
_POLL_SECONDS: Final = 0.02
_POLL_GAP_SECONDS_MAX: Final = 0.05
"""A longer gap between polls means the process was frozen or overloaded. The excess does not count as stuck time."""


class Wait:
    """A call that the handler has made, or a timer that it has set."""

    __slots__ = (
        "added",
        "deliver",
        "error",
        "limited",
        "parks",
        "position",
        "racy",
        "rank",
        "released",
        "seconds",
        "task",
    )

    def __init__(self, of: Position, seconds: float = 0.0) -> None:
        self.position = of
        self.seconds = seconds
        """A timer's duration."""
        self.deliver: Callable[[], None] | None = None
        """Delivers the outcome to the handler. None until the call has finished."""
        self.error = b""
        """The encoded error, if it belongs in the replay history."""
        self.parks = False
        """Whether the call is blocked on an unmatched step, or has parked the turn. Neither is a replay event."""
        self.rank: int | None = None
        """The completion order of its recorded outcome, if it has one."""
        self.racy = False
        """Whether the outcome is not kept in the effect ledger, so that the call may take longer in the next run."""
        self.limited = False
        """Whether the call races against a short timeout of its own."""
        self.task: asyncio.Task[Any] | None = None
        """The task that awaits the call, while it is in progress."""
        self.added = False
        """Whether it is a harmless step that new code has added ahead of recorded events."""
        self.released = False
        """Whether the call was held by a cancellation and may now proceed."""


def has_duration(timer: Wait, event: ReplayEvent) -> bool:
    """Whether a timer is about as long as a recorded one."""
    return abs(timer.seconds - event.seconds) <= 0.005 + event.seconds / 10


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
        self.history: ReplayHistory | None = None
        """The replay history, or None until it is loaded."""
        self.calls_started = 0
        """The number of calls started in this run."""
        self.waits_indefinitely = False
        """Whether to wait indefinitely for an expected outcome, because everything leading up to it was identical."""
        self.busy = False
        """Whether a delivery is pending that needs no external event."""
        self.closed = False
        self.guard: WaitGuard | None = None
        """In a workflow's run, checks the waits that a deploy may have edited."""
        self.paused = False
        """Suspends delivery while the agent's workspace is restored before the handler, or saved after it."""
        self.suspended = 0
        """How many steps of this run, or nested in it, a drain holds back. Nothing is delivered meanwhile."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The turn's tasks, except those that are awaiting a call."""
        self.calls: dict[Position, Wait] = {}
        self.timers: dict[Position, Wait] = {}
        self.unmatched: list[UnmatchedCall] = []
        self.unreached: Mapping[Position, RecordedCall] = {}
        """Recorded calls that this run has not reached. If there are none, lanes do not compete for positions."""
        self.stalled: dict[asyncio.Future[None], Callable[[], bool]] = {}
        """Each future resolves when its condition holds, or when the turn has nothing else to do."""
        self.on_idle: Callable[[], None] | None = None
        """Called once, when no call is open and all tasks are idle, or on `close`. Used by commits."""
        self.held: dict[asyncio.Future[None], Wait] = {}
        """Calls that wait because the turn is cancelled."""
        self.cancelled = False
        """Whether the handler has received the cancellation."""
        self._children: Children | None = None
        self._reaction_callbacks: list[Callable[[], None]] = []
        self.unseen: Callable[[], set[Position]] = set
        """Returns the recorded outcomes, started steps and commit that a cancelled turn has yet to reach."""
        self.has_steps_left: Callable[[], bool] = bool  # returns False until it is replaced
        """Whether an earlier run with the same inputs ran steps that this run has not reached."""
        self.may_commit: Callable[[], bool] = bool  # returns False until it is replaced
        """Whether an earlier run of a cancelled turn got past the pending commit."""
        self.steps_are_behind: Callable[[], bool] = bool  # returns False until it is replaced
        """Whether the cancellation must wait for steps that are still replaying their nested steps."""
        self._ready: dict[Position, Wait] = {}
        self._ranked: dict[Position, Wait] = {}
        self._pauses: defaultdict[str, int] = defaultdict(int)
        self._idle_polls = self._spins = 0
        self._diverged = self._poll_scheduled = self._raced_early = False
        self._stuck_since: float | None = None
        self._polled_at = 0.0
        self._poll_timer: asyncio.TimerHandle | None = None
        self._prune_at = _TASKS_POLLED_MAX
        self._added = 0
        """Counts task starts and returns from calls."""
        self.detector: ChangeDetector | None = None
        """Detects state changes by steps while the handler is idle. See `participant.state.in_step.HandlerActivity`."""

    @property
    def children(self) -> Children:
        """The handler's child tasks and threads. Created lazily, since most handlers have none."""
        if self._children is None:
            self._children = Children()
        return self._children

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

    def busy_lanes(self) -> set[str]:
        """Return the lanes that are sleeping, or waiting for their own thread or socket."""
        outside = (lane for lane, task in self.children.lanes.items() if task in self.tasks and waits_for_io(task))
        return {*outside, *(position[1] for position in self.timers if position[0] == PAUSE)}

    # --- from the turn ------------------------------------------------------------------------------------------------

    def add_task(self, task: asyncio.Task[Any]) -> None:
        """Track a task that must be idle before the next batch is delivered."""
        self.tasks[task] = None
        self._added += 1
        if len(self.tasks) > self._prune_at:
            self.forget_ended_tasks()

    def forget_ended_tasks(self) -> None:
        """Drop references to finished tasks, so that their results can be freed."""
        self.tasks = {task: None for task in self.tasks if not task.done()}
        self._prune_at = 2 * len(self.tasks) + _TASKS_POLLED_MAX

    def begin(self) -> int:
        """Count a new call and return its number. Any earlier timer race must now be persisted."""
        self.calls_started += 1
        if self._raced_early and self.history is not None:
            self.history.due = True
            self._raced_early = False
        return self.calls_started

    def open(self, wait: Wait) -> None:
        """Register a call that is now being awaited."""
        self.calls[wait.position] = wait
        if wait.rank is not None:
            self._ranked[wait.position] = wait
        self.changed()

    def try_fast_path(self, wait: Wait) -> bool:
        """Fast path: if nothing else is happening in the turn, record the call's outcome and return True."""
        history = self.history
        if history is None or len(self.calls) > 1 or self._ready or self.unmatched or self.stalled or self.on_idle:
            return False
        if self.tasks and not all(task.done() for task in self.tasks):
            return False
        if not self.calls_started % _REPLAYED_AT_ONCE and self._is_plain_replay(history, wait):
            return False  # recorded outcomes never wait, so only the slow path lets other agents run
        if not history.ahead:
            self._record([wait])
        elif len(batch := history.batch()) == 1 and batch[0].of == wait.position:
            self._follow(batch[0], wait)
        else:
            return False
        self.calls.clear()
        self._ranked.clear()
        self.tasks.clear()
        return True

    def _is_plain_replay(self, history: ReplayHistory, wait: Wait) -> bool:
        """Whether an outcome is a recorded one that the slow path would deliver without waiting for other calls."""
        if history.ahead:
            return self.calls_started >= history.batch()[0].begun
        return wait.rank is not None

    def ready(self, wait: Wait) -> None:
        """Queue a finished call or an expired timer for delivery."""
        self._ready[wait.position] = wait
        if not self._poll_scheduled:
            self.wake()

    def drop(self, wait: Wait) -> None:
        """Unregister a call or timer that is no longer awaited."""
        position = wait.position
        for registry in (self.calls, self.timers, self._ready, self._ranked):
            if registry and registry.get(position) is wait:
                del registry[position]

    def changed(self) -> None:
        """Poll again if anything is held back. Call this after starting or abandoning a call or timer."""
        held_back = self._ready or self.unmatched or self.stalled or self.held
        if held_back or self.on_idle or (self.history and self.history.ahead):
            self._idle_polls = 0
            self.wake()

    def reset_stuck_timer(self) -> None:
        """Restart the timeout after which a stuck replay moves on."""
        self._stuck_since = None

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
        if self._ready:
            self._deliver_all()

    def reset(self, seen: Callable[[list[ReplayEvent]], None]) -> None:
        """Reset for the turn that follows a commit. The handler's tasks and timers carry over."""
        self._on_race = seen
        self.history = self.guard = None
        self.calls_started = 0
        self._stuck_since = None
        self.waits_indefinitely = self._diverged = self._raced_early = False
        self.has_steps_left = bool
        self.unreached = {}
        self._pauses.clear()
        self._ready.pop(CANCELLATION, None)
        self._deliver_all()

    def _deliver_all(self) -> None:
        ready = self._ready
        self._ready = {}
        for wait in ready.values():
            assert wait.deliver is not None, "it is ready"
            self.loop.call_soon(wait.deliver)

    # --- delivery -----------------------------------------------------------------------------------------------------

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
            if self.detector is not None:
                self.detector.check()
            if self._reaction_callbacks:
                self._run_reaction_callbacks()
            if self.history is None or not (self._advance(self.history) or self._end_holding()):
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

    def _advance(self, history: ReplayHistory) -> bool:
        """Deliver the next batch or unblock a call. Return whether to keep polling."""
        if self._unstall(condition=True):
            return True
        if CANCELLATION in self._ready and self.steps_are_behind():
            return self._when_stuck(history, self._leave_steps_behind, expects=True)
        if (
            self.on_idle
            and not (self.calls or self.unmatched)
            and (CANCELLATION not in self._ready or self.may_commit())
        ):
            callback = self.on_idle
            self.on_idle = None
            callback()
            return False
        if history.ahead:
            return self._replay_next(history)
        if self._ranked:
            # An earlier run may have received these and crashed before recording that, so they precede new events.
            if not all(position in self._ready for position in self._ranked):
                return False
            if not self._diverged:
                self._stuck_since = None
            ranked = sorted(self._ranked.values(), key=lambda wait: wait.rank or 0)
            return self._deliver_new(ranked if len(ranked) > _RANKED_MAX else ranked[:1])
        if self.unmatched:
            return self._when_stuck(history, self.assign_positions)
        if self._ready:
            return self._deliver_cancellation(history) if CANCELLATION in self._ready else self._deliver_next(history)
        return bool(self.stalled) and self._when_stuck(history, partial(self._unstall, condition=False))

    def _leave_steps_behind(self) -> bool:
        self.steps_are_behind = bool
        return True

    def _end_holding(self) -> bool:
        """Release the held calls if the handler is waiting for their tasks, for example through ``asyncio.shield``."""
        if not (self.held and self.cancelled) or self._ready or self.unmatched or self.history is None:
            return False
        replays_sleep = any(position[0] == PAUSE and position in self.history.ahead for position in self.timers)
        if replays_sleep or not all(self.children.is_unaware(wait.task) for wait in self.calls.values()):
            if not self.stalled:  # stalled calls share this timeout
                self._stuck_since = None
            return False
        # A handler that commits has finished its cleanup. The held calls belong to the ending turn, so cancel them.
        return self._release(cancel=True) if self.on_idle else self._when_stuck(self.history, self._release)

    def _release(self, *, cancel: bool = False) -> bool:
        held = self.held
        self.held = {}
        for future, wait in held.items():
            if cancel and wait.task is not None:
                wait.task.cancel()
            elif not future.done():
                wait.released = True
                future.set_result(None)
        return True

    def _deliver_next(self, history: ReplayHistory) -> bool:
        """Deliver new events. A timeout waits until the run has reached the steps of earlier runs."""
        ready = self._ready.values()
        if batch := list(takewhile(lambda wait: wait.position[0] != LIMIT, ready)):
            return self._deliver_new(batch)
        fire_timeout = partial(self._deliver_new, [next(iter(ready))])
        if self._diverged or not self.has_steps_left():
            return fire_timeout()
        if others := [wait for wait in ready if wait.position[0] != LIMIT]:
            return self._deliver_new(others)
        return self._when_stuck(history, fire_timeout)

    def _deliver_cancellation(self, history: ReplayHistory) -> bool:
        """Deliver the cancellation, after any recorded outcomes that the handler has yet to receive."""
        cancel = partial(self._deliver_new, [self._ready[CANCELLATION]])
        unseen = self.unseen()
        if not unseen:
            return cancel()
        if others := [wait for wait in self._ready.values() if wait.position != CANCELLATION]:
            return self._deliver_new(others)
        expects = any(position in unseen or wait.racy for position, wait in self.calls.items() if not wait.parks)
        return self._when_stuck(history, cancel, expects=expects)

    def _replay_next(self, history: ReplayHistory) -> bool:
        """Deliver the next recorded batch, once all its events are available."""
        batch = history.batch()
        waits = [self._same_timer(event) or self._ready.get(event.of) for event in batch]
        missing = [event for event, wait in zip(batch, waits, strict=True) if wait is None]
        if not missing and (self._diverged or self.calls_started >= batch[0].begun):
            for event, wait in zip(batch, waits, strict=True):
                assert wait is not None, "none is missing"
                self._follow(event, wait)
                self._deliver(wait)
            return True
        if not (self._ready or self.unmatched or self.stalled):
            return False  # nothing is held back, so the turn may take its time
        expected = [self.calls[event.of] for event in missing if event.of in self.calls]
        if self.stalled and any(wait.parks for wait in expected):
            # The next event belongs to a renamed step, so no other lane can advance until that step is resolved.
            return self._when_stuck(history, partial(self._unstall, condition=False))
        expected = [wait for wait in expected if not wait.parks]
        if any(self.waits_indefinitely or wait.rank is not None for wait in expected):
            return False
        # The recorded events may follow an added step. Skipping them would let later races end differently.
        if added := [wait for wait in self.calls.values() if wait.added and not wait.parks]:
            if finished := [wait for wait in added if wait.position in self._ready]:
                return self._deliver_new(finished)
            expected += added
        return self._catch_up(
            history, missing, expects=bool(expected) or any(event.of in self.timers for event in missing)
        )

    def _catch_up(self, history: ReplayHistory, missing: list[ReplayEvent], *, expects: bool) -> bool:
        """Advance the lanes that should produce the missing events, or skip those events if the turn is stuck."""
        from participant.agents.replay.catch_up import blocking_pauses, lanes_behind

        behind = lanes_behind([event.of for event in missing], self.unreached)
        if any(event.of in self.unreached for event in missing) and any(call.lane in behind for call in self.unmatched):
            return self._when_stuck(history, partial(self.assign_positions, behind))
        # A timeout may cancel the unmatched call, so it goes first. So does a preceding sleep that this run omits.
        only_timers = bool(missing) and all(event.of[0] == PAUSE or event.of in self.timers for event in missing)
        pauses = blocking_pauses(self.timers, behind, history.ahead, only_own=only_timers or bool(self.unmatched))
        if self.unmatched and not only_timers:
            return self._when_stuck(history, self.assign_positions, only=pauses)
        return self._when_stuck(history, partial(self._skip_missing, history, missing), expects=expects, only=pauses)

    def _skip_missing(self, history: ReplayHistory, missing: list[ReplayEvent]) -> bool:
        # Omitting a sleep does not count as divergence.
        self._diverged = self._diverged or not missing or any(event.of[0] != PAUSE for event in missing)
        history.skip(missing)
        if self.guard is not None:
            is_overtaken = any(position in history.ahead for position in self._ready)
            for event in missing:
                self.guard.edits.skip(event.of, is_overtaken=is_overtaken)
        return True

    def _same_timer(self, event: ReplayEvent) -> Wait | None:
        """Return the timer for a recorded event, if it may fire early. Only a workflow's timeout may be edited."""
        wait = self.timers.get(event.of)
        if event.of[0] != LIMIT or (wait is not None and has_duration(wait, event)):
            return wait
        return None if self.guard is None else self.guard.edited_timeout(event)

    def _when_stuck(
        self,
        history: ReplayHistory,
        fallback: Callable[[], bool],
        *,
        expects: bool = False,
        only: list[Position] | None = None,
    ) -> bool:
        """Run the fallback once the turn has nothing else to do, or has been stuck for `REPLAY_TIMEOUT_SECONDS`.

        Tasks that sleep or do their own I/O count as having something to do. `expects` means that a recorded outcome is
        on its way. `only` limits which sleeps may finish meanwhile.
        """
        # An unmatched call may have won a race against a sleep, which then must not finish first.
        if only is None:
            only = (
                []
                if self.unmatched
                else [position for position in self.timers if position[0] == PAUSE and position not in history.ahead]
            )
        sleeps = [self.timers[position] for position in only]
        now = self.loop.time()
        frozen_seconds = max(0.0, now - self._polled_at - _POLL_GAP_SECONDS_MAX)
        self._polled_at = now
        self._stuck_since = now if self._stuck_since is None else self._stuck_since + frozen_seconds
        if now - self._stuck_since >= REPLAY_TIMEOUT_SECONDS:
            # Held calls get a timeout of their own, or they would start during the cleanup.
            # That timeout stays expired, so that the later calls of their tasks do not each wait again.
            if self.held and self.cancelled and fallback != self._release:
                self._stuck_since = None
            return fallback()
        # A sleep may have lost its race against the call that is expected.
        if not expects and (expired := [wait for wait in sleeps if wait.position in self._ready]):
            return self._deliver_new(expired)
        lanes_may_come = bool(self.unreached) or not self.unmatched
        if not (expects or sleeps or (lanes_may_come and self.children.any_waits_for_io(list(self.tasks)))):
            return fallback()
        self.busy = True
        if self._poll_timer is not None:
            self._poll_timer.cancel()
        self._poll_timer = self.loop.call_later(_POLL_SECONDS, self.wake, context=contextvars.Context())
        return False

    def assign_positions(self, lanes: Container[str] | None = None) -> bool:
        """Assign positions to the unmatched calls, best matches first. With `lanes`, only those lanes may guess."""
        unplaced = self.unmatched
        self.unmatched = []
        unplaced = [pending for pending in unplaced if not pending.if_equal()]
        for call in [pending for pending in unplaced if not pending.if_alike()]:
            if lanes is None or call.lane in lanes:
                call.fallback()
            else:
                self.unmatched.append(call)
        return True

    def _unstall(self, *, condition: bool) -> bool:
        unblocked = [future for future, holds in self.stalled.items() if not condition or holds()]
        for future in unblocked:
            del self.stalled[future]
            if not future.done():
                future.set_result(None)
        return bool(unblocked)

    def _follow(self, event: ReplayEvent, wait: Wait) -> None:
        assert self.history is not None, "the event comes from the history"
        if wait.parks or bool(event.error) == bool(wait.error):
            self.history.follow(event)
        else:
            # The outcome differs this time, for example because its record is in another effect ledger.
            self.history.skip([event])
            self._record([wait])
        if not self._diverged:
            self._stuck_since = None

    def _deliver_new(self, waits: list[Wait]) -> bool:
        self._record(waits)
        for wait in waits:
            self._deliver(wait)
        return True

    def _deliver(self, wait: Wait) -> None:
        assert wait.deliver is not None, "it is ready, or a timer"
        self.drop(wait)
        wait.deliver()

    def _record(self, waits: Iterable[Wait]) -> None:
        """Append a batch to the replay history, and report the events whose order could differ in another run."""
        assert self.history is not None, "the history is loaded before any delivery"
        same_batch = False
        raced_events = []
        due = self.history.due
        for wait in waits:
            kind, lane = wait.position[:2]
            if wait.parks:
                continue
            if kind in {PAUSE, LIMIT}:
                # A lane that polls for hours would fill the history.
                self._pauses[lane] += 1
                if self._pauses[lane] > PAUSES_RECORDED_MAX or len(self.history.events) >= REPLAY_EVENTS_MAX:
                    continue
                raced = kind == LIMIT or bool(self.calls or self.unmatched) or len(self.timers) > 1
            else:
                self._pauses.clear()
                # A call that is not yet matched with one of an earlier run is open, too, and may end first next time.
                others = len(self.calls) > 1 or bool(self.unmatched)
                raced = bool(wait.error) or others or (wait.racy and (wait.limited or bool(self.timers)))
                # A sleeping lane may reach its next step sooner in another run.
                raced = (
                    raced
                    or wait.position is CANCELLATION
                    or (bool(self.timers) and any(position[0] == PAUSE for position in self.timers))
                )
            event = ReplayEvent(wait.position, self.calls_started, raced, same_batch, wait.error, wait.seconds)
            self.history.add(event)
            same_batch = True
            if raced:
                raced_events.append(event)
        if raced_events and not self.calls_started and raced_events[0].of is not CANCELLATION:
            # Most such turns never make a call, so defer persisting the race until `begin`.
            self.history.due = due
            self._raced_early = True
        elif raced_events:
            self._on_race(raced_events)
