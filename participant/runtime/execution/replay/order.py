"""Hands a turn the ends of its calls and its own timers, in the order of its trail (`participant.agents.replay.history`).

Rules:
    * What has come is handed out in *batches*. The next batch waits until the turn's tasks have come to rest. A first
      run does that, too, so a later one can repeat not only the order, but also what the handler did in between.
    * A time limit is a batch of its own. To cancel what it limits may take more rounds of the loop in one run than in another.
    * While the trail has sights ahead, only the next ones are handed out. A timer among them fires at once, since it has
      run out before. All else is held back, so no time limit runs out that did not before.
    * A limit that ran out is in the trail before any later step is. So a new one is held back, too, until the turn has
      come to the steps that it had done.
    * If something is held back, and the turn neither comes to the next sight nor has anything else to do, that sight
      is passed over.
    * A cancellation comes after all ends that are recorded, and before all that is new.
    * The calls of strands that have not seen it are *held*. They go on only if the handler has nothing else to wait for.
    * A handler that goes straight gets its ends at once.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import defaultdict
from functools import partial
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.agents.hosting.cancelling import MARK
from participant.agents.replay.history import LIMIT, PAUSE, Sight
from participant.runtime.execution.replay.strands import Strands, waits_outside
from protocol.limits import PAUSES_RECORDED_MAX, REPLAY_PATIENCE_SECONDS, SIGHTS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping

    from participant.agents.replay.history import Made, Trail
    from participant.state.in_step import Looks
    from protocol.epochs.journal import Position

_CALM_LOOKS: Final = 2
"""Callbacks carry an end from one task to the next, and meanwhile no task can run. So one look is not enough."""
_SPINS_MAX: Final = 200
"""A task that never rests must not hold up the others."""
_TASKS_LOOKED_AT: Final = 256
_TASKS_AT_REST_MAX: Final = 64
_RANKED_MAX: Final = 64
"""More recorded ends than this, whose order is not in the trail, are no race. They are handed out together."""
_LOOK_SECONDS: Final = 0.02
_LOOK_COUNTS_SECONDS_MAX: Final = 0.05
"""If a look comes later, the process was frozen or overloaded. The turn could not use that time, so it costs no patience."""


class Wait:
    """A call that the handler has made, or a timer that it has set."""

    __slots__ = ("error", "give", "limited", "of", "parks", "racy", "rank", "released", "seconds", "task")

    def __init__(self, of: Position, seconds: float = 0.0) -> None:
        self.of = of
        self.seconds = seconds
        """For which a timer is set."""
        self.give: Callable[[], None] | None = None
        """Lets the handler go on; None: the call has not ended yet."""
        self.error = b""
        """Its error, if the trail is to keep one."""
        self.parks = False
        """It waits for a step that is left over, or has ended by parking the turn. That is no end for the trail."""
        self.rank: int | None = None
        """If its end is recorded, when that came among the others."""
        self.racy = False
        """No ledger keeps its end, so it may take longer the next time."""
        self.limited = False
        """It has a short time limit of its own, with which it races."""
        self.task: asyncio.Task[Any] | None = None
        """That awaits the call, while it is at work."""
        self.released = False
        """It was held, and may go on."""


class Unplaced(NamedTuple):
    """A call that waits for the other lanes, with its three ways to a place. The first two return whether it has one."""

    lane: str
    if_equal: Callable[[], bool]
    if_alike: Callable[[], bool]
    at_last: Callable[[], None]


class Order:
    """The order of one run of a turn.

    Args:
        seen: Learns of new sights that could have come otherwise.
    """

    def __init__(self, seen: Callable[[list[Sight]], None], loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._seen = seen
        self.loop = loop or asyncio.get_running_loop()
        self.trail: Trail | None = None
        """None: it has not been read yet."""
        self.begun = 0
        self.insists = False
        """An end that is on its way is waited for however long it takes, since all that led to it has been the same."""
        self.busy = False
        """Something will be handed out without any news from outside."""
        self.closed = False
        self.paused = False
        """Nothing is handed out, because the handler has not begun yet or has ended. Its workspace is being seen to."""
        self.suspended = 0
        """How many steps of this run, or nested in it, a drain holds back. Nothing is handed out meanwhile."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The turn's tasks, but for those that are in a call."""
        self.calls: dict[Position, Wait] = {}
        self.timers: dict[Position, Wait] = {}
        self.unplaced: list[Unplaced] = []
        self.left: Mapping[Position, Made] = {}
        """Calls of earlier runs to which this one has not come. Without any, no lane has a better right to a place."""
        self.stalled: dict[asyncio.Future[None], Callable[[], bool]] = {}
        """Each future ends when its condition holds, or when the turn has nothing else to do."""
        self.at_rest: Callable[[], None] | None = None
        """Called once, when no call is open and the tasks have come to rest, or when the order is closed."""
        self.held: dict[asyncio.Future[None], Wait] = {}
        """Calls that wait because the turn is cancelled."""
        self.cancelled = False
        """The handler has seen the cancellation."""
        self._strands: Strands | None = None
        self._going_on: list[Callable[[], None]] = []
        self.unseen: Callable[[], set[Position]] = set
        """The recorded ends that a cancelled turn has not seen, and the begun steps and the commit that it has not come to."""
        self.has_steps_left: Callable[[], bool] = bool
        """Whether an earlier run has done steps to which this one has not come, with the same to go by."""
        self.may_commit: Callable[[], bool] = bool
        """Whether a cancelled turn had come past the commit that it waits for."""
        self.steps_are_behind: Callable[[], bool] = bool
        """Whether a cancellation is to wait for steps that are on their way to where they were."""
        self._ready: dict[Position, Wait] = {}
        self._ranked: dict[Position, Wait] = {}
        self._pauses: defaultdict[str, int] = defaultdict(int)
        self._calm = self._spins = 0
        self._strayed = self._looks = self._raced_early = False
        self._stuck_since: float | None = None
        self._looked_at = 0.0
        self._alarm: asyncio.TimerHandle | None = None
        self._prune_at = _TASKS_LOOKED_AT
        self._added = 0
        """How often a task has begun, or has come out of a call."""
        self.looks: Looks | None = None
        """See `participant.state.in_step.HandlerAtRest`, also for the next two methods."""

    @property
    def strands(self) -> Strands:
        """What the handler has started. Most handlers start nothing."""
        if self._strands is None:
            self._strands = Strands()
        return self._strands

    def rest(self) -> object:
        """Two results are equal only if no code of the handler has run in between. Any thread may ask."""
        if not self.tasks:
            return self._added
        tasks = list(islice(self.tasks, _TASKS_AT_REST_MAX))
        waiters = [getattr(task, "_fut_waiter", None) for task in tasks if not task.done()]
        if None in waiters or len(tasks) == _TASKS_AT_REST_MAX:
            return None
        return (self._added, waiters) if waiters else self._added

    def waits_outside(self) -> bool:
        """Whether the handler waits for a thread or a socket of its own."""
        return any(map(waits_outside, list(self.tasks)))

    def lanes_at_work(self) -> set[str]:
        """Lanes that pause, or wait for a thread or a socket of their own."""
        outside = (lane for lane, task in self.strands.lanes.items() if task in self.tasks and waits_outside(task))
        return {*outside, *(of[1] for of in self.timers if of[0] == PAUSE)}

    # --- from the turn ------------------------------------------------------------------------------------------------

    def add_task(self, task: asyncio.Task[Any]) -> None:
        """Count a task among those that must rest before the next batch."""
        self.tasks[task] = None
        self._added += 1
        if len(self.tasks) > self._prune_at:
            self.forget_ended_tasks()

    def forget_ended_tasks(self) -> None:
        """Let go of them, and so of their results."""
        self.tasks = {each: None for each in self.tasks if not each.done()}
        self._prune_at = 2 * len(self.tasks) + _TASKS_LOOKED_AT

    def begin(self) -> int:
        """The handler makes a call, which may rest on a race of its timers. Returns its number."""
        self.begun += 1
        if self._raced_early and self.trail is not None:
            self.trail.due, self._raced_early = True, False
        return self.begun

    def open(self, wait: Wait) -> None:
        """A call is awaited from now on."""
        self.calls[wait.of] = wait
        if wait.rank is not None:
            self._ranked[wait.of] = wait
        self.changed()

    def passes(self, wait: Wait) -> bool:
        """Whether a call that has ended may return at once, as nothing else goes on in the turn. If so, it was seen."""
        trail = self.trail
        if trail is None or len(self.calls) > 1 or self._ready or self.unplaced or self.stalled or self.at_rest:
            return False
        if self.tasks and not all(task.done() for task in self.tasks):
            return False
        if not trail.ahead:
            self._add([wait])
        elif len(batch := trail.batch()) == 1 and batch[0].of == wait.of:
            self._follow(batch[0], wait)
        else:
            return False
        self.calls.clear()
        self._ranked.clear()
        self.tasks.clear()
        return True

    def ready(self, wait: Wait) -> None:
        """A call has ended, or a timer has run out."""
        self._ready[wait.of] = wait
        if not self._looks:
            self.wake()

    def drop(self, wait: Wait) -> None:
        """Nobody waits for it any more."""
        of = wait.of
        for among in (self.calls, self.timers, self._ready, self._ranked):
            if among and among.get(of) is wait:
                del among[of]

    def changed(self) -> None:
        """The turn has made or given up a call or a timer. That matters only if something is held back."""
        held_back = self._ready or self.unplaced or self.stalled or self.held
        if held_back or self.at_rest or (self.trail and self.trail.ahead):
            self._calm = 0
            self.wake()

    def renew_patience(self) -> None:
        """The time for which the turn has seemed stuck does not count."""
        self._stuck_since = None

    def when_going_on(self, call: Callable[[], None]) -> None:
        """Call when the handler has reacted to what it has just seen: its tasks rest again, or its run has ended."""
        self._going_on.append(call)
        self._calm = 0
        self.wake()

    def _have_gone_on(self) -> None:
        calls, self._going_on = self._going_on, []
        for call in calls:
            call()

    def wake(self) -> None:
        """Look soon whether something can be handed out."""
        if not self._looks and not self.closed:
            self._looks = self.busy = True
            self.loop.call_soon(self._look, context=contextvars.Context())

    def close(self) -> None:
        """Hold nothing back from now on. Tasks that outlive the turn, such as a library's, need their timers."""
        self.closed, self.busy = True, False
        if self._alarm is not None:
            self._alarm.cancel()
        if self.at_rest is not None:
            self.loop.call_soon(self.at_rest, context=contextvars.Context())
        if self._going_on:
            self.loop.call_soon(self._have_gone_on, context=contextvars.Context())
        self._give_all()

    def begin_anew(self, seen: Callable[[list[Sight]], None]) -> None:
        """Serve the turn after a commit. The handler's tasks and timers go on."""
        self._seen, self.trail, self.begun, self._stuck_since = seen, None, 0, None
        self.insists = self._strayed = self._raced_early = False
        self.has_steps_left, self.left = bool, {}
        self._pauses.clear()
        self._ready.pop(MARK, None)
        self._give_all()

    def _give_all(self) -> None:
        ready, self._ready = self._ready, {}
        for wait in ready.values():
            assert wait.give is not None, "it is ready"
            self.loop.call_soon(wait.give)

    # --- handing out --------------------------------------------------------------------------------------------------

    def _look(self) -> None:
        self._looks = False
        if self.closed or self.paused:
            return
        if self.suspended:
            self.busy = False
            return
        if self._spins < _SPINS_MAX and not self.rests():
            self._calm, self._spins = 0, self._spins + 1
        elif self._calm < _CALM_LOOKS and self._spins < _SPINS_MAX:
            self._calm += 1
        else:
            self.busy, self._spins = False, 0
            if self.looks is not None:
                self.looks.look()
            if self._going_on:
                self._have_gone_on()
            if self.trail is None or not (self._hand_out(self.trail) or self._end_holding()):
                return
            self._calm = 0
        self.wake()

    def rests(self) -> bool:
        """Whether all tasks wait."""
        rests = True
        for task in list(islice(self.tasks, _TASKS_LOOKED_AT)):
            # Nothing public tells whether a task waits. anyio reads this attribute, too.
            waiter = getattr(task, "_fut_waiter", None)
            if waiter is None or waiter.done():
                rests = False
                if task.done():
                    del self.tasks[task]
        return rests

    def _hand_out(self, trail: Trail) -> bool:
        """Let some of the turn go on. Returns False if none of it can yet."""
        if self._unstall(condition=True):
            return True
        if MARK in self._ready and self.steps_are_behind():
            return self._when_stuck(trail, self._leave_steps_behind, expects=True)
        if self.at_rest and not (self.calls or self.unplaced) and (MARK not in self._ready or self.may_commit()):
            at_rest, self.at_rest = self.at_rest, None
            at_rest()
            return False
        if trail.ahead:
            return self._next_of(trail)
        if self._ranked:
            # The turn may have seen these, and died before it wrote that down. They come before all that is new.
            if not all(of in self._ready for of in self._ranked):
                return False
            self._stuck_since = self._stuck_since if self._strayed else None
            ranked = sorted(self._ranked.values(), key=lambda wait: wait.rank or 0)
            return self._give_new(ranked if len(ranked) > _RANKED_MAX else ranked[:1])
        if self.unplaced:
            return self._when_stuck(trail, self.place)
        if self._ready:
            return self._give_cancelled(trail) if MARK in self._ready else self._give_next(trail)
        return bool(self.stalled) and self._when_stuck(trail, partial(self._unstall, condition=False))

    def _leave_steps_behind(self) -> bool:
        self.steps_are_behind = bool
        return True

    def _end_holding(self) -> bool:
        """Let the held calls go on if the handler waits for their strands, as through ``asyncio.shield``."""
        if not (self.held and self.cancelled) or self._ready or self.unplaced or self.trail is None:
            return False
        pauses = any(of[0] == PAUSE and of in self.trail.ahead for of in self.timers)
        if pauses or not all(self.strands.is_unaware(wait.task) for wait in self.calls.values()):
            if not self.stalled:  # such a call waits for the same clock
                self._stuck_since = None
            return False
        # A handler that commits has tidied up. The calls belong to the turn that ends, so they are cancelled.
        return self._release(cancel=True) if self.at_rest else self._when_stuck(self.trail, self._release)

    def _release(self, *, cancel: bool = False) -> bool:
        held, self.held = self.held, {}
        for future, wait in held.items():
            if cancel and wait.task is not None:
                wait.task.cancel()
            elif not future.done():
                wait.released = True
                future.set_result(None)
        return True

    def _give_next(self, trail: Trail) -> bool:
        ready = self._ready.values()
        if batch := list(takewhile(lambda wait: wait.of[0] != LIMIT, ready)):
            return self._give_new(batch)
        run_out = partial(self._give_new, [next(iter(ready))])
        if self._strayed or not self.has_steps_left():
            return run_out()
        if others := [wait for wait in ready if wait.of[0] != LIMIT]:
            return self._give_new(others)
        return self._when_stuck(trail, run_out)

    def _give_cancelled(self, trail: Trail) -> bool:
        cancel, unseen = partial(self._give_new, [self._ready[MARK]]), self.unseen()
        if not unseen:
            return cancel()
        if others := [wait for wait in self._ready.values() if wait.of != MARK]:
            return self._give_new(others)
        expects = any(of in unseen or wait.racy for of, wait in self.calls.items() if not wait.parks)
        return self._when_stuck(trail, cancel, expects=expects)

    def _next_of(self, trail: Trail) -> bool:
        batch = trail.batch()
        waits = [self._ready.get(sight.of) or self._same_timer(sight) for sight in batch]
        missing = [sight for sight, wait in zip(batch, waits, strict=True) if wait is None]
        if not missing and (self._strayed or self.begun >= batch[0].begun):
            for sight, wait in zip(batch, waits, strict=True):
                assert wait is not None, "none is missing"
                self._follow(sight, wait)
                self._give(wait)
            return True
        if not (self._ready or self.unplaced or self.stalled):
            return False  # nothing is held back, so the turn may take its time
        coming = [self.calls[sight.of] for sight in missing if sight.of in self.calls]
        if self.stalled and any(wait.parks for wait in coming):
            # The next sight is that of a renamed step, so the other lanes can come no further before it is decided.
            return self._when_stuck(trail, partial(self._unstall, condition=False))
        coming = [wait for wait in coming if not wait.parks]
        if any(self.insists or wait.rank is not None for wait in coming):
            return False
        return self._catch_up(trail, missing, expects=bool(coming) or any(each.of in self.timers for each in missing))

    def _catch_up(self, trail: Trail, missing: list[Sight], *, expects: bool) -> bool:
        from participant.agents.replay.catch_up import lanes_behind, pauses_in_the_way

        behind = lanes_behind([sight.of for sight in missing], self.left)
        if any(each.of in self.left for each in missing) and any(each.lane in behind for each in self.unplaced):
            return self._when_stuck(trail, partial(self.place, behind))
        # A limit may cancel the call that has no place. So it goes first, and so does a pause before it that is left out.
        only_timers = bool(missing) and all(each.of[0] == PAUSE or each.of in self.timers for each in missing)
        pauses = pauses_in_the_way(self.timers, behind, trail.ahead, only_own=only_timers or bool(self.unplaced))
        if self.unplaced and not only_timers:
            return self._when_stuck(trail, self.place, only=pauses)
        return self._when_stuck(trail, partial(self._stray, trail, missing), expects=expects, only=pauses)

    def _stray(self, trail: Trail, missing: list[Sight]) -> bool:
        # A pause that the handler has left out this time is no other way.
        self._strayed = self._strayed or not missing or any(sight.of[0] != PAUSE for sight in missing)
        trail.pass_over(missing)
        return True

    def _same_timer(self, sight: Sight) -> Wait | None:
        """The timer of a sight, if it may fire before its time. A limit of another length may be another limit."""
        wait = self.timers.get(sight.of)
        if wait is None or (sight.of[0] == LIMIT and abs(wait.seconds - sight.seconds) > 0.005 + sight.seconds / 10):
            return None
        return wait

    def _when_stuck(
        self, trail: Trail, go_on: Callable[[], bool], *, expects: bool = False, only: list[Position] | None = None
    ) -> bool:
        """Go on if the turn has nothing else to do. Tasks that sleep or do I/O of their own are waited for, for a while."""
        # A call without a place may have won against a pause, which must not end before it.
        if only is None:
            only = [] if self.unplaced else [of for of in self.timers if of[0] == PAUSE and of not in trail.ahead]
        pauses = [self.timers[of] for of in only]
        now = self.loop.time()
        lost, self._looked_at = max(0.0, now - self._looked_at - _LOOK_COUNTS_SECONDS_MAX), now
        self._stuck_since = now if self._stuck_since is None else self._stuck_since + lost
        if now - self._stuck_since >= REPLAY_PATIENCE_SECONDS:
            return go_on()
        # A pause may have lost its race against the call that is expected.
        if not expects and (over := [wait for wait in pauses if wait.of in self._ready]):
            return self._give_new(over)
        lanes_may_come = bool(self.left) or not self.unplaced
        if not (expects or pauses or (lanes_may_come and self.strands.work_outside(list(self.tasks)))):
            return go_on()
        self.busy = True
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = self.loop.call_later(_LOOK_SECONDS, self.wake, context=contextvars.Context())
        return False

    def place(self, lanes: Container[str] | None = None) -> bool:
        """Give their places to the calls that wait for the other lanes. With `lanes`, only those may guess."""
        unplaced, self.unplaced = self.unplaced, []
        unplaced = [each for each in unplaced if not each.if_equal()]
        for call in [each for each in unplaced if not each.if_alike()]:
            if lanes is None or call.lane in lanes:
                call.at_last()
            else:
                self.unplaced.append(call)
        return True

    def _unstall(self, *, condition: bool) -> bool:
        over = [future for future, holds in self.stalled.items() if not condition or holds()]
        for future in over:
            del self.stalled[future]
            if not future.done():
                future.set_result(None)
        return bool(over)

    def _follow(self, sight: Sight, wait: Wait) -> None:
        assert self.trail is not None, "it has the sight"
        if wait.parks or bool(sight.error) == bool(wait.error):
            self.trail.follow(sight)
        else:
            # The call has ended otherwise this time, as one does whose record is in another effect ledger.
            self.trail.pass_over([sight])
            self._add([wait])
        if not self._strayed:
            self._stuck_since = None

    def _give_new(self, waits: list[Wait]) -> bool:
        self._add(waits)
        for wait in waits:
            self._give(wait)
        return True

    def _give(self, wait: Wait) -> None:
        assert wait.give is not None, "it is ready, or a timer"
        self.drop(wait)
        wait.give()

    def _add(self, waits: Iterable[Wait]) -> None:
        assert self.trail is not None, "nothing is handed out before it is read"
        joins, raced_sights, due = False, [], self.trail.due
        for wait in waits:
            kind, lane = wait.of[:2]
            if wait.parks:
                continue
            if kind in {PAUSE, LIMIT}:
                # A lane that polls for hours would fill the trail.
                self._pauses[lane] += 1
                if self._pauses[lane] > PAUSES_RECORDED_MAX or len(self.trail.sights) >= SIGHTS_MAX:
                    continue
                raced = kind == LIMIT or bool(self.calls or self.unplaced) or len(self.timers) > 1
            else:
                self._pauses.clear()
                # A call that is not yet matched with one of an earlier run is open, too, and may end first next time.
                others = len(self.calls) > 1 or bool(self.unplaced)
                raced = bool(wait.error) or others or (wait.racy and (wait.limited or bool(self.timers)))
                # A lane that pauses may come to its own next step earlier the next time.
                raced = raced or wait.of is MARK or (bool(self.timers) and any(of[0] == PAUSE for of in self.timers))
            sight = Sight(wait.of, self.begun, raced, joins, wait.error, wait.seconds)
            self.trail.add(sight)
            joins = True
            if raced:
                raced_sights.append(sight)
        if raced_sights and not self.begun and raced_sights[0].of is not MARK:
            # Most such turns never make a call, and then need no page.
            self.trail.due, self._raced_early = due, True
        elif raced_sights:
            self._seen(raced_sights)
