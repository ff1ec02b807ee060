"""Decides when a handler sees its outcomes, timers and cancellation: the replay machine. No I/O.

One machine serves one run of a handler, whether or not that run has anything to replay. Its driver is
`participant.runtime.execution.replay.sequencer`, and ``docs/design/turns.md`` explains both. Times are in seconds.

Terms (`participant.agents.replay.events` has *call*, *timer*, *wait* and *lane*):
    * The *history* is the replay history: the events that the turn's runs have delivered. Those that this run has yet
      to deliver are *ahead*. Each names its wait (``of``), and how many calls had started by then (``begun``).
    * A *position* identifies a wait. Its first element is its kind, and a timer's second is its lane.
    * A call is *ranked* if its outcome is recorded, and *unmatched* until it has a position. The matcher's
      ``unmatched`` are the other side: the records that no call has taken.
    * A call is *stalled* while records bind the run. It is *held* while the turn is cancelled and its task has not
      received that.

Rules:
    1. Events are delivered in *batches*, and only while the turn is idle. The first run does this too, so a replay
       reproduces both the order and what the handler did between events.
    2. While the history has events ahead, only its next batch is delivered. A timer in it fires at once, since it has
       expired before. Everything else is held, so no timeout fires that did not fire originally.
    3. Recorded outcomes that the history lacks come next, in the order in which they finished.
    4. Then come new events. A timeout is a batch of its own, because the cancellation that it causes can take a varying
       number of loop iterations.
    5. A new timeout waits until the run has reached the records that bind it. Had it expired in an earlier run, the
       history would say so. One that was open around such a record waits longer (`participant.agents.replay.timeouts`).
    6. A cancellation comes after all recorded outcomes, and before any new one.
       Edited code first reaches its lines, even if that takes a new ``repeatable`` step. A running side effect first
       ends, and the handler gets its result. If the handler then commits, that comes first too.
       A saga first gets the replies that a rollback has taken back. A step that may replace a recorded one first gets
       its verdict, which may park the turn.
    7. The calls of tasks that have not received the cancellation continue only if the cleanup waits for them.
    8. A run that is *stuck* stops waiting. It is stuck if it has nothing else to do, or after `REPLAY_TIMEOUT_SECONDS`
       of sleeps and of its own I/O. Recorded events that it has not reached are then dropped.

Whether a run may ask for something at all is not decided here, but by `participant.agents.replay.script`.
``tests/unit/participant/agents/replay/scenarios`` has examples of each rule.
"""

from __future__ import annotations

from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Final, assert_never

from participant.agents.mailbox.cancelling import CANCELLATION
from participant.agents.replay.binding import Moment
from participant.agents.replay.catch_up import blocking_pauses, lanes_behind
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
    NestedRuns,
    Park,
    Persist,
    PersonAsked,
    QuestionsVoided,
    ReleaseHeld,
    ReleaseStalled,
    Restart,
    TimerSet,
)
from participant.agents.replay.history import LIMIT, PAUSE, ReplayEvent, is_about
from participant.agents.replay.stuck import StuckTimer
from participant.agents.replay.timeouts import Timeouts
from protocol.limits import PAUSES_RECORDED_MAX, REPLAY_EVENTS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.replay.events import Effect, Effects, Event, Wait
    from participant.agents.replay.history import ReplayHistory
    from participant.agents.replay.script import Script
    from participant.agents.replay.unreached import Unreached
    from protocol.epochs.journal import Position

_RANKED_MAX: Final = 64
"""If more recorded outcomes than this have no order in the history, they are not a race and form one batch."""
_REPLAYED_AT_ONCE: Final = 32
"""Calls that a replay makes without yielding to the event loop: a few milliseconds."""
_HOLD: Final = (Hold(),)
_POLL: Final = (Hold(poll=True),)


class ReplayMachine:
    """The state of one run. The driver may read the public attributes, and changes them only through `step`."""

    _history: ReplayHistory
    _unreached: Unreached
    """Both are set by `use_records`, which precedes `Idle` and `FinishedAlone`."""
    _script: Script | None = None

    def __init__(self) -> None:
        self.calls_started = 0
        self.calls: dict[Position, Wait] = {}
        """The calls that the handler awaits."""
        self.timers: dict[Position, Wait] = {}
        """The handler's open sleeps (`PAUSE`) and timeouts (`LIMIT`)."""
        self.ready: dict[Position, Wait] = {}
        """The waits that have finished and are not delivered yet, oldest first."""
        self.timeouts: Timeouts | None = None
        """None until the first is set, since most runs have none."""
        self._ranked: dict[Position, Wait] = {}
        """The awaited calls that have a recorded outcome."""
        self._stuck = StuckTimer()
        self._now = 0.0
        self._trusts_history = False
        """Whether a recorded outcome is worth any wait, because everything that led up to it was identical."""
        self._has_diverged = False
        """Whether the run has dropped a recorded event other than a sleep."""
        self._awaits_nested_runs = False
        """Whether a pending cancellation still waits for the replay inside the open steps."""
        self._has_unsaved_race = False
        """Whether timers have raced before the first call."""
        self._timers_since_call: dict[str, int] = {}
        """By lane: how many timers have expired since the last outcome of a call."""

    @property
    def is_catching_up(self) -> bool:
        """Whether edited code has lines left. It may need a new ``repeatable`` step to reach them."""
        return self._script is not None and self._script.is_edited and bool(self._script.lines_left)

    def use_records(self, unreached: Unreached, script: Script | None, *, has_same_past: bool) -> None:
        """Give the machine its storage: the turn's records, which it shares with the matching of calls.

        Args:
            unreached: The replay history, and the records that the run has yet to reach.
            script: What the run must ask for.
            has_same_past: An earlier run had the same messages and failures before it, and so took the same path.
        """
        self._unreached = unreached
        self._history = unreached.past.history
        self._script = script
        self._trusts_history = has_same_past

    def step(self, event: Event, now: float) -> Effects:
        """Apply an event, and return what the driver must do, from left to right."""
        match event:
            # Every call passes through the first three.
            case CallStarted():
                self.calls_started += 1
                if self._has_unsaved_race:
                    self._history.due = True
                    self._has_unsaved_race = False
            case CallAwaited(wait):
                self.calls[wait.position] = wait
                if wait.rank is not None:
                    self._ranked[wait.position] = wait
            case FinishedAlone(wait):
                return self._deliver_at_once(wait)
            case Finished(wait):
                self.ready[wait.position] = wait
            case TimerSet(wait):
                self._add_timer(wait)
            case Abandoned(wait):
                self._remove(wait)
            case Idle():
                self._now = now
                return self._on_idle(event)
            case CancellationRequested(wait):
                self.ready[CANCELLATION] = wait
                self._awaits_nested_runs = True
            case PersonAsked():
                self._trusts_history = True
            case QuestionsVoided():
                self._trusts_history = False
            case Committed():
                return self._start_next_turn()
            case Closed():
                return self._flush() if self.ready or self.timeouts else ()
            case _:
                assert_never(event)
        return ()

    # --- what comes next ----------------------------------------------------------------------------------------------

    def _on_idle(self, idle: Idle) -> Effects:
        """If the last effect is neither `Hold` nor `Commit`, the driver reports `Idle` again as soon as it can.

        A rule that returns `Inspect` is applied again with the answer, so it must ask before it changes anything.
        """
        if self._script is not None:
            self._script.keep_pending()
        timeouts = self.timeouts
        if timeouts is not None and (restarting := timeouts.review(self.ready, self._unreached, self._now)):
            return tuple(map(Restart, restarting))
        effects = self._advance(idle)
        is_holding = bool(effects) and isinstance(effects[-1], Hold)
        return self._while_holding(idle, effects) if is_holding else effects

    def _advance(self, idle: Idle) -> Effects:
        """Let the runs of open steps catch up, then commit if the handler may, and else go on to the next event."""
        is_cancelled = CANCELLATION in self.ready
        if is_cancelled and self._awaits_nested_runs:
            if request := idle.request("nested_runs"):
                return request
            if idle.details["nested_runs"] is not NestedRuns.CAUGHT_UP:
                return self._await_nested_runs(idle)
        can_commit = idle.wants_commit and not self.calls and not idle.has_unmatched
        if not can_commit:
            return self._next_event(idle)
        return self._commit_or_cancel(idle) if is_cancelled else (Commit(),)

    def _next_event(self, idle: Idle) -> Effects:
        """Apply the first rule that has something to do."""
        if self._history.ahead:
            return self._replay_next(idle)
        if self._ranked:
            return self._replay_ranked(idle)
        if idle.has_unmatched:
            return self._wait(idle, if_stuck=lambda: (Match(),))
        if CANCELLATION in self.ready:
            return self._deliver_cancellation(idle)
        if self.ready:
            return self._deliver_next(idle)
        if idle.has_stalled:
            return self._wait(idle, if_stuck=lambda: (ReleaseStalled(),), expects=self._expects_lost_event())
        return _HOLD

    def _while_holding(self, idle: Idle, hold: Effects) -> Effects:
        """Nothing is delivered now, but an overdue timeout or a held call must not wait forever."""
        if self.timeouts is not None and self.timeouts.overdue:
            hold = _POLL
        ending = self._end_holding(idle) if idle.has_held else ()
        is_request = bool(ending) and isinstance(ending[0], Inspect)
        return ending if is_request else hold + ending

    def _expects_lost_event(self) -> bool:
        """Whether the script continues after an open sleep or agent call, although a crash has lost that event."""
        script = self._script
        if script is None or not script.lines_left:
            return False
        return any(wait.racy and not wait.parks for wait in self.calls.values()) and script.has_lines_after_wait()

    def _deliver_at_once(self, wait: Wait) -> Effects:
        """Spare a sequential handler the wait for `Idle`, unless another event must come first."""
        history = self._history
        has_overdue_timeout = self.timeouts is not None and self.timeouts.overdue
        if self.ready or has_overdue_timeout:
            return ()
        is_time_to_yield = self.calls_started % _REPLAYED_AT_ONCE == 0
        if is_time_to_yield and self._is_plain_replay(wait):
            return ()  # recorded outcomes never wait, so only the wait for `Idle` lets other agents run
        if not history.ahead:
            effects = self._record([wait], has_unmatched=False)
        elif len(batch := history.batch()) == 1 and batch[0].of == wait.position:
            effects = self._follow(batch[0], wait, has_unmatched=False)
        else:
            return ()
        self.calls.clear()
        self._ranked.clear()
        return (*effects, Deliver(wait))

    def _is_plain_replay(self, wait: Wait) -> bool:
        """Whether an outcome is a recorded one that `Idle` would deliver without waiting for other calls."""
        if self._history.ahead:
            return self.calls_started >= self._history.batch()[0].begun
        return wait.rank is not None

    # --- recorded events (rules 2 and 3) ------------------------------------------------------------------------------

    def _replay_next(self, idle: Idle) -> Effects:
        """Deliver the next recorded batch, once all its waits have ended and the run has made the calls before it."""
        batch = self._history.batch()
        edited = {event.of for event in batch if event.of[0] == LIMIT and not self._has_same_timeout(event)}
        if edited and (request := idle.request("edited_timeouts")):
            return request
        waits = []
        for event in batch:
            timers = idle.details["edited_timeouts"] if event.of in edited else self.timers
            waits.append(timers.get(event.of) or self.ready.get(event.of))  # a timer need not have expired again
        missing = [event for event, wait in zip(batch, waits, strict=True) if wait is None]
        has_made_its_calls = self._has_diverged or self.calls_started >= batch[0].begun
        if not missing and has_made_its_calls:
            effects: list[Effect] = []
            for event, wait in zip(batch, filter(None, waits), strict=True):
                effects += self._follow(event, wait, has_unmatched=idle.has_unmatched)
                effects.append(self._hand_over(wait))
            return tuple(effects)
        keeps_something_back = self.ready or idle.has_unmatched or idle.has_stalled
        if not keeps_something_back:
            return _HOLD  # the turn may take its time
        return self._await_missing(idle, missing)

    def _has_same_timeout(self, expiry: ReplayEvent) -> bool:
        timeout = self.timers.get(expiry.of)
        return timeout is not None and is_about(timeout.seconds, expiry.seconds)

    def _await_missing(self, idle: Idle, missing: list[ReplayEvent]) -> Effects:
        """Something is held back behind recorded events. Wait for the calls that will produce those."""
        expected = [self.calls[event.of] for event in missing if event.of in self.calls]
        if idle.has_stalled and any(wait.parks for wait in expected):
            # The next event belongs to a renamed step, so no other lane can advance until that step is resolved.
            return self._wait(idle, if_stuck=lambda: (ReleaseStalled(),))
        expected = [wait for wait in expected if not wait.parks]
        is_certain_to_come = any(self._trusts_history or wait.rank is not None for wait in expected)
        if is_certain_to_come:
            return _HOLD  # the run is not stuck, however long that outcome takes
        # The recorded events may follow an added step. Dropping them would let later races end differently.
        added = [wait for wait in self.calls.values() if wait.added and not wait.parks]
        if finished := [wait for wait in added if wait.position in self.ready]:
            return self._deliver_new(finished, idle)
        is_on_its_way = bool(expected or added) or any(event.of in self.timers for event in missing)
        return self._catch_up(idle, missing, expects=is_on_its_way)

    def _catch_up(self, idle: Idle, missing: list[ReplayEvent], *, expects: bool) -> Effects:
        """Advance the lanes that should produce the missing events, or drop those events if the run is stuck."""
        unreached = self._unreached.past.matcher.unmatched
        behind = lanes_behind([event.of for event in missing], unreached)
        lacks_call = any(event.of in unreached for event in missing)
        if lacks_call and idle.has_unmatched:
            if request := idle.request("unmatched_lanes"):
                return request
            if not behind.isdisjoint(idle.details["unmatched_lanes"]):
                return self._wait(idle, if_stuck=lambda: (Match(behind),))
        # A timeout may cancel the unmatched call, so it goes first. So does a preceding sleep that this run omits.
        only_timers = bool(missing) and all(event.of[0] == PAUSE or event.of in self.timers for event in missing)
        pauses = blocking_pauses(self.timers, behind, self._history.ahead, only_own=only_timers or idle.has_unmatched)
        if idle.has_unmatched and not only_timers:
            return self._wait(idle, if_stuck=lambda: (Match(),), pauses=pauses)
        return self._wait(idle, if_stuck=partial(self._drop, missing), pauses=pauses, expects=expects)

    def _drop(self, missing: list[ReplayEvent]) -> Effects:
        """Give up on the missing events. If there are none, give up on the calls that should precede the batch."""
        omits_only_sleeps = bool(missing) and all(event.of[0] == PAUSE for event in missing)
        self._has_diverged |= not omits_only_sleeps
        self._history.skip(missing)
        return (Drop(missing, is_overtaken=any(position in self._history.ahead for position in self.ready)),)

    def _replay_ranked(self, idle: Idle) -> Effects:
        """An earlier run may have received these outcomes, and crashed before it recorded that."""
        if not all(position in self.ready for position in self._ranked):
            return _HOLD
        if not self._has_diverged:
            self._stuck.restart()
        ranked = sorted(self._ranked.values(), key=lambda wait: wait.rank or 0)
        return self._deliver_new(ranked if len(ranked) > _RANKED_MAX else ranked[:1], idle)

    # --- new events (rules 4 and 5) -----------------------------------------------------------------------------------

    def _deliver_next(self, idle: Idle) -> Effects:
        """Deliver what has ended before the first timeout, or else that timeout, unless records bind the run."""
        ready = list(self.ready.values())
        if before_timeout := list(takewhile(lambda wait: wait.position[0] != LIMIT, ready)):
            return self._deliver_new(before_timeout, idle)
        timeout = ready[:1]
        if self._has_diverged or not self._unreached.exist(Moment.TIMEOUT):
            return self._deliver_new(timeout, idle)
        if others := [wait for wait in ready if wait.position[0] != LIMIT]:
            return self._deliver_new(others, idle)
        return self._wait(idle, if_stuck=partial(self._deliver_new, timeout, idle))

    # --- a cancellation (rules 6 and 7) -------------------------------------------------------------------------------

    def _await_nested_runs(self, idle: Idle) -> Effects:
        """Keep the cancellation back until the cleanup can know what the open steps have done."""
        if idle.details["nested_runs"] is NestedRuns.WAITING:
            self._stuck.restart()
        return self._wait(idle, if_stuck=self._give_up_nested_runs, expects=True)

    def _give_up_nested_runs(self) -> Effects:
        self._awaits_nested_runs = False
        return ()  # the next `Idle` goes on without them

    def _commit_or_cancel(self, idle: Idle) -> Effects:
        """The commit precedes the cancellation if it books a side effect, or if an earlier run got past it."""
        batch = self._history.batch()
        was_cancelled_here = any(event.of == CANCELLATION and event.begun <= self.calls_started for event in batch)
        if was_cancelled_here:
            return self._next_event(idle)  # the unreached steps belong to its cleanup
        if request := idle.request("waits_for_effects", "has_acted"):
            return request
        books_side_effect = idle.details["waits_for_effects"] and idle.details["has_acted"]
        # A run that is behind has restarted the handler and is still replaying.
        if books_side_effect or self._unreached.past.is_behind(self.calls_started):
            return (Commit(),)
        if request := idle.request("continued_after_commit"):
            return request
        return (Commit(),) if idle.details["continued_after_commit"] else self._next_event(idle)

    def _deliver_cancellation(self, idle: Idle) -> Effects:
        """First let the run reach its records, so that its cleanup knows them."""
        if request := idle.request("continued_after_commit"):
            return request
        has_records_left = idle.details["continued_after_commit"] or self._unreached.precede_cancellation()
        is_behind = has_records_left or self.is_catching_up
        if is_behind and (others := [wait for wait in self.ready.values() if wait.position != CANCELLATION]):
            return self._deliver_new(others, idle)
        if is_behind and idle.has_stalled and any(wait.is_edited for wait in self.calls.values()):
            return self._wait(idle, if_stuck=lambda: (ReleaseStalled(),), expects=self._has_call_before_cancellation())
        if request := idle.request("waits_for_effects", "is_acting"):
            return request
        cancel = partial(self._cancel_after_effects, idle)
        return (
            self._wait(idle, if_stuck=cancel, expects=self._has_call_before_cancellation()) if is_behind else cancel()
        )

    def _has_call_before_cancellation(self) -> bool:
        """Whether an open call has a record that precedes the cancellation, or may only take longer than before."""
        unseen = self._unreached.unseen_outcomes()
        return any(
            wait.racy or wait.position in unseen or self._unreached.includes(Moment.CANCELLATION, wait.position)
            for wait in self.calls.values()
            if not wait.parks
        )

    def _cancel_after_effects(self, idle: Idle) -> Effects:
        """A wallet that is cancelled during its payment must get the receipt, or it could not book that."""
        if idle.details["waits_for_effects"]:
            if results := [wait for wait in self.ready.values() if wait.has_acted]:
                return self._deliver_new(results, idle)
            if idle.details["is_acting"]:
                return (CancelCallees(), Hold())
        return self._deliver_new([self.ready[CANCELLATION]], idle)

    def _cancellation_awaits_call(self) -> bool:
        """Whether a pending cancellation waits for a call that leads to a saga's actions, or to an edit's records."""
        if CANCELLATION not in self.ready:
            return False
        open_calls = (wait for position, wait in self.calls.items() if position not in self.ready and not wait.parks)
        return any(
            wait.is_repeated or wait.is_edited or (self.is_catching_up and wait.is_simple_step) for wait in open_calls
        )

    def _end_holding(self, idle: Idle) -> Effects:
        """Release the held calls if the handler is waiting for their tasks, for example through ``asyncio.shield``."""
        if self.ready or idle.has_unmatched:
            return ()
        replays_sleep = any(position[0] == PAUSE and position in self._history.ahead for position in self.timers)
        if request := idle.request("has_cleanup_call"):
            return request
        if replays_sleep or idle.details["has_cleanup_call"]:
            if not idle.has_stalled:  # stalled calls share this timer
                self._stuck.restart()
            return ()
        if idle.wants_commit:
            return (ReleaseHeld(cancel=True),)  # the cleanup has finished, and the held calls end with the turn
        return self._wait(idle, if_stuck=lambda: (ReleaseHeld(),), is_for_held=True)

    # --- being stuck (rule 8) -----------------------------------------------------------------------------------------

    def _wait(
        self,
        idle: Idle,
        *,
        if_stuck: Callable[[], Effects],
        expects: bool = False,
        pauses: list[Position] | None = None,
        is_for_held: bool = False,
    ) -> Effects:
        """Keep waiting, unless the run has waited for too long, or has nothing left that could bring it further.

        Args:
            idle: The state of the turn.
            if_stuck: Makes the decision that ends the waiting.
            expects: A recorded outcome is on its way.
            pauses: The sleeps that may end meanwhile. By default, all that the history lacks.
            is_for_held: It is the held calls that wait.
        """
        if self._cancellation_awaits_call():
            self._stuck.restart()  # a step has a time limit of its own, and a callee has answered before
            return _POLL
        if self._has_waited_too_long():
            # Held calls get a timeout of their own, or they would start during the cleanup.
            # That timeout stays expired, so that the later calls of their tasks do not each wait again.
            if idle.has_held and not is_for_held:
                self._stuck.restart()
            return if_stuck()
        if expects:
            return _POLL  # a sleep may have lost its race against the expected call, so none ends
        if pauses is None:
            pauses = self._unrecorded_pauses(idle)
        if pauses:
            expired = [self.timers[position] for position in pauses if position in self.ready]
            return self._deliver_new(expired, idle) if expired else _POLL
        has_no_record_left = not self._unreached.past.matcher.unmatched
        if idle.has_unmatched and has_no_record_left:
            return if_stuck()  # an unmatched call waits for another lane only if that could still come to a record
        if request := idle.request("waits_for_io"):
            return request
        return _POLL if idle.details["waits_for_io"] else if_stuck()

    def _has_waited_too_long(self) -> bool:
        is_cancelled = CANCELLATION in self.ready
        if is_cancelled and self.timeouts is not None and self.timeouts.enclose_any(self._unreached):
            self._stuck.restart()  # the handler's own timeout limits this wait, as it does without a cancellation
        return self._stuck.poll(self._now)

    def _unrecorded_pauses(self, idle: Idle) -> list[Position]:
        if idle.has_unmatched:
            return []  # such a call may have won a race against a sleep, which then must not finish first
        return [position for position in self.timers if position[0] == PAUSE and position not in self._history.ahead]

    # --- the end of a run ---------------------------------------------------------------------------------------------

    def _start_next_turn(self) -> Effects:
        self.calls_started = 0
        self._script = None
        self._stuck.restart()
        self._trusts_history = self._has_diverged = self._has_unsaved_race = False
        self._timers_since_call.clear()
        self.ready.pop(CANCELLATION, None)  # the next turn requests it again
        return self._flush()

    def _flush(self) -> Effects:
        """Deliver all that is held, without recording it."""
        if self.timeouts is not None:
            self.ready.update((timeout.position, timeout) for timeout in self.timeouts.overdue)
            self.timeouts.overdue.clear()
        effects = tuple(Park(wait) if wait.needs_operator else Deliver(wait) for wait in self.ready.values())
        self.ready.clear()
        return effects

    # --- delivering and recording -------------------------------------------------------------------------------------

    def _deliver_new(self, waits: list[Wait], idle: Idle) -> Effects:
        persist = self._record(waits, has_unmatched=idle.has_unmatched)
        return (*persist, *map(self._hand_over, waits))

    def _hand_over(self, wait: Wait) -> Deliver | Park:
        """End a wait, and return the effect that passes it to the handler."""
        self._remove(wait)
        if wait.position[0] == LIMIT:
            self._unreached.expired[wait.position] = wait.seconds
        elif wait.position is CANCELLATION and self._script is not None:
            self._script.cancel()
        return Park(wait) if wait.needs_operator else Deliver(wait)

    def _add_timer(self, timer: Wait) -> None:
        self.timers[timer.position] = timer
        if timer.position[0] == LIMIT:
            self.timeouts = self.timeouts or Timeouts()
            self.timeouts.add(timer)

    def _remove(self, wait: Wait) -> None:
        position = wait.position
        if self.timeouts is not None and position[0] == LIMIT:
            self.timeouts.remove(wait)
        for registry in (self.calls, self.timers, self.ready, self._ranked):
            if registry and registry.get(position) is wait:
                del registry[position]

    def _follow(self, event: ReplayEvent, wait: Wait, *, has_unmatched: bool) -> Effects:
        """Move past a recorded event that the run has reached."""
        if not self._has_diverged:
            self._stuck.restart()
        has_new_result = wait.rank is None and not (wait.error or wait.parks)
        if has_new_result and self._script is not None:
            self._script.new_result(wait.position)
        ends_as_recorded = bool(event.error) == bool(wait.error)
        if ends_as_recorded or wait.parks:
            self._history.follow(event)
            return ()
        # The outcome differs this time, for example because its record is in another effect ledger.
        self._history.skip([event])
        return self._record([wait], has_unmatched=has_unmatched)

    def _record(self, waits: list[Wait], *, has_unmatched: bool) -> Effects:
        """Append a batch to the history, and have it persisted if another run could see another order."""
        history = self._history
        was_due = history.due
        joins = False  # each event but the first joins the batch of its predecessor
        raced = []
        for wait in waits:
            if wait.parks:
                continue
            if wait.position[0] not in {PAUSE, LIMIT}:
                self._timers_since_call.clear()
            elif not self._count_timer(wait.position[1]):
                continue
            is_race = has_unmatched or self._is_race(wait)  # an unmatched call is open too, and may end first next time
            event = ReplayEvent(
                wait.position, self.calls_started, raced=is_race, joins=joins, error=wait.error, seconds=wait.seconds
            )
            history.add(event)
            joins = True
            if is_race:
                raced.append(event)
        if not raced:
            return ()
        is_before_first_call = not self.calls_started
        if is_before_first_call and raced[0].of is not CANCELLATION:
            # Most such turns never make a call, so the write waits for the first one.
            history.due = was_due
            self._has_unsaved_race = True
            return ()
        return (Persist(raced),)

    def _count_timer(self, lane: str) -> bool:
        """Return whether an expired timer is still recorded. A lane that polls for hours would fill the history."""
        count = self._timers_since_call[lane] = self._timers_since_call.get(lane, 0) + 1
        return count <= PAUSES_RECORDED_MAX and len(self._history.events) < REPLAY_EVENTS_MAX

    def _is_race(self, wait: Wait) -> bool:
        """Whether another run could see something else end first, or see this wait end differently."""
        if wait.position[0] == LIMIT:
            return True
        if wait.position[0] == PAUSE:
            return bool(self.calls) or len(self.timers) > 1
        is_unpredictable = bool(wait.error) or wait.position is CANCELLATION or (wait.racy and wait.limited)
        if len(self.calls) > 1 or is_unpredictable:
            return True
        # A sleeping lane may reach its next step sooner in another run.
        return bool(self.timers) and (wait.racy or any(position[0] == PAUSE for position in self.timers))
