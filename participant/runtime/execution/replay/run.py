"""One run of a turn: reads what earlier runs have left, and leads each step, question and call to its end."""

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
from participant.agents.replay.history import LIMIT, Made, Trail, Traits, decode_traits
from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.errors import encode_error
from participant.agents.steps.matching import Matcher, is_twin
from participant.agents.steps.nested import release_threads, top_of
from participant.agents.steps.owners import module_of
from participant.agents.steps.rules import (
    Parking,
    QuestionExpired,
    StepCall,
    StepFailed,
    TurnSteps,
)
from participant.effects.entries import Kind, State, in_step, plain_name, step_around
from participant.runtime.execution.replay import mishaps
from participant.runtime.execution.replay.attempt import Attempt
from participant.runtime.execution.replay.begun import Begun
from participant.runtime.execution.replay.cancellation import Cancellation
from participant.runtime.execution.replay.earlier import Earlier, read_earlier
from participant.runtime.execution.replay.order import Order, Unplaced
from participant.runtime.execution.replay.supervision import end_parked, watch_strand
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
    from participant.agents.replay.history import Sight
    from participant.agents.steps.nested import Before, InnerContext
    from participant.agents.steps.rules import Call
    from participant.effects.entries import Entry
    from participant.effects.ledger import Known
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.history.records import Step

log = logging.getLogger("cleancut.participant.turns")

_SWALLOWED_MAX: Final = 100
"""A handler that catches its parking so often is cancelled, or a loop of its own would never end."""
_NO_MATCHES: Final = Matcher((), by_order=True)
"""Until the trail is read."""
_TIDYING: Final = " tidying"
"""Ends the lane of a call after the cancellation. So a refund never counts as a changed form of a step from before."""
_NOWHERE: Final[Position] = ("", "", 0, b"")
_COMMIT: Final[Position] = ("commit", "", 0, b"")


class TrailLedger(Protocol):
    """What a run needs of the effect ledger."""

    remote: bool
    """It is asked over a network."""

    def incarnation(self) -> int:
        """The cluster's, now."""
        ...

    def earlier(self, host: AgentHost, message: bytes) -> list[Entry] | None:
        """Entries that runs of this turn have left before a crash or rollback; None: they are still being read."""
        ...

    async def wait_earlier(self, host: AgentHost, message: bytes) -> None:
        """Wait until `earlier` can tell."""
        ...

    def when_read(self, host: AgentHost, message: bytes, call: Callable[[], None]) -> None:
        """Call when `earlier` can tell."""
        ...

    async def keep(self, context: Context, trail: Trail, *, durable: bool) -> None:
        """Write a page, if one is due. Without `durable` it is safe once a later claim is."""
        ...

    def keep_soon(self, context: Context, trail: Trail, *, durable: bool) -> None:
        """The same in a while, unless a claim has taken the page along by then."""
        ...


class _CodeVersions(dict[str, int]):
    """The running code version, by the owner of a step's function. Every step looks it up, so a hit costs no call."""

    def __init__(self, host: AgentHost) -> None:
        self._host = host

    def __missing__(self, owner: str) -> int:
        self[owner] = code_version(self._host.agent.__cleancut_program__(), module_of(owner))
        return self[owner]


class Run:
    """See `participant.agents.context.TurnRun`. It is made when the handler first starts a task, sets a timer or calls."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._host = host = cast("AgentHost", context.host)
        self._ledger = cast("TrailLedger | None", None if host.steps is None else host.steps.trails)
        # A step's function may first need its run in a thread, which has no event loop or another one.
        self.order: Order = Order(self._seen, run_of(top_of(context)).order.loop if context.within else None)
        self.matcher = _NO_MATCHES
        self.has_past = False
        """An earlier run may have left something."""
        self.handler: asyncio.Task[Any] | None = None
        self.step: StepCall | None = None
        """Of a step's run: the task that calls its function, and the step."""
        self.earlier = Earlier()
        self._attempt = Attempt()
        self._has_later_turns: bool | None = None
        self.undone = False
        """See `TurnRun`."""
        self.too_early = False
        """The handler has asked for something that the effect ledger may have, before that was read."""
        self.tokens, self.began = self.earlier.tokens, self.earlier.began
        """See `Earlier`. This run adds the times of its own calls."""
        self.cancellation: Cancellation | None = None
        self._ending: set[asyncio.Task[Any]] = set()
        """Tasks of steps and questions that were given up."""
        self.inside: list[Entry] = []
        """Of a handler's run: what earlier runs have done inside its steps. The journal may never get these."""
        self.before: Before | None = None
        """Of a handler's run. All steps that a crash has cut off share this reading."""
        self._unread: list[Begun] = []
        self._keyed: defaultdict[Position, int] = defaultdict(int)
        self._followed: dict[Position, Begun | None] = {}
        """Old steps that seem to be renamed, each with the new step if a person is still to decide about the two."""
        self._lent: dict[Position, tuple[Begun, Position]] = {}
        """Old steps whose place in the trail a new step has taken: that step, and its own place."""
        self._versions: _CodeVersions = self.top._versions if context.within else _CodeVersions(host)  # noqa: SLF001 - a run, too
        self._heard: dict[int, None] = {}
        """Each value that `Traits.heard` has had in this run."""
        self._swallowed = 0
        self._reads_later = self._over = False
        self._past = host.past
        self.follows = False
        """The handler has come here through a commit, and not from its top."""
        self.has_threads = False
        self.last_call = b""
        """The id of the newest request to another agent, also of one that was sent inside a step."""
        self.commits = False
        """The turn is ending with `Context.commit`."""
        self.inner: dict[Context, Callable[[], None]] = {}
        """Of the steps that are taking steps themselves. Each has a function that cuts it off."""
        self.have_run: set[str] = set()
        """Of a handler's run: the tokens of steps that have taken steps before. Others need not search the journal."""

    def after_commit(self) -> None:
        """The turn has ended with `Context.commit`. The next run gets the order, which has the handler's tasks and timers."""
        host = self._host
        # What has followed from the answers to calls is in the state now.
        host.past = crc32(next(reversed(self._heard)).to_bytes(4, "big"), host.past)
        run = self._context.run = Run(self._context)
        run.follows, run.has_threads = True, self.has_threads
        run.order, self.order = self.order, run.order
        self.order.trail, self.order.closed = run.order.trail, True
        run.order.begin_anew(run._seen)
        if self.cancelled:
            run.cancel(seen=True)

    def go_on(self) -> None:
        """The turn after a commit has begun. Timers from before it may race, and the trail says which comes first."""
        if len(self.order.timers) > 1:
            self.read()

    # --- reading ------------------------------------------------------------------------------------------------------

    def read(self) -> Trail | None:
        """The turn's trail; None: the effect ledger is still being read."""
        if self.order.trail is None:
            context = self._context
            context.calls = context.calls or TurnSteps()
            entries = [] if self._ledger is None else self._ledger.earlier(self._host, context.turn_id)
            if entries is not None:
                self._read(self._host.journals.get(context.turn_id, {}), entries)
            elif self._ledger is not None and not self._reads_later:
                # The calls that wait for the trail may be given up, and the turn's timers wait for it, too.
                self._reads_later = True
                self._ledger.when_read(self._host, context.turn_id, self._read_if_open)
        return self.order.trail

    def _read_if_open(self) -> None:
        self._reads_later = False
        if not self.order.closed:
            self.read()

    @property
    def trail(self) -> Trail:
        """The same, once it is read."""
        assert self.order.trail is not None, "a call waits until it is read"
        return self.order.trail

    def _read(self, journal: dict[Position, FinishedStep], entries: list[Entry]) -> None:
        failures, turn = self._context.attempt - 1, self._host.turn
        self._heard[0 if turn is None else crc32(turn.envelope.body)] = None
        within = self._context.within
        self.has_past = bool(journal or entries) and (not within or within in self.top.have_run)
        if self.has_past:
            if not within:
                self.have_run = {step_around(each[1]) for each in journal} | {
                    step_around(each.name) for each in entries
                }
                # The turn may not come to these again, if the step around them has its end.
                self.calls.tokens.update((each.token, None) for each in entries if step_around(each.name))
                self.inside = [each for each in entries if step_around(each.name) and each.kind is not Kind.TRAIL]
            journal = {position: step for position, step in journal.items() if step_around(step.name) == within}
            entries = [
                each for each in entries if step_around(each.name) == within and each.state is not State.RELEASED
            ]
            self.earlier, trail, self.matcher = read_earlier(
                self._context.turn_id, journal, entries, failures, self._past
            )
            self.tokens, self.began = self.earlier.tokens, self.earlier.began
            self.order.insists = any(
                (made.traits.past, made.traits.failures) == (self._past, trail.failures) for made in trail.calls
            )
            self.order.left = self.matcher.left
            self.order.has_steps_left = lambda: any(True for _ in self.left_over())
            # Pages of an undone turn go when this run commits. If a crash loses that commit, only a page of its own returns.
            pages = {entry.incarnation for entry in entries if entry.kind is Kind.TRAIL}
            trail.due |= self._ledger is not None and bool(pages) and self._ledger.incarnation() not in pages
        else:
            trail, self.matcher = Trail([], [], failures, self._past), Matcher((), by_order=True)
        self.order.trail = trail
        trail.turn_id, trail.name = self._context.turn_id, in_step("", self._context.within)
        if MARK in trail.ahead:
            self.cancel()  # the order may still be on its way
            if self.cancellation is not None:
                self.cancellation.was_seen = True
        unread, self._unread = self._unread, []
        for begun in unread:
            self._place(begun)
        self.order.changed()

    def is_behind(self) -> bool:
        """Whether an earlier run has made steps or questions to which this one has not come, or calls and this one none."""
        if self.matcher.left or self.order.begun:
            return bool(self.matcher.left)
        return self.trail.has_slept() or any(
            each[0] == CALL for each in self._host.journals.get(self.trail.turn_id, ())
        )

    def left_over(self, call: Call | None = None, *, after_failures: bool = False) -> Iterator[Made]:
        """Steps of an earlier run that this run must reach before it makes the new step `call`.

        After a failed attempt, or with other input, the same code may take another branch. Changed code may not: any
        of its steps could be an old one through another function. With `after_failures`, all steps count that a failed
        attempt has finished.
        """
        trail = self.trail

        def counts(made: Made) -> bool:
            other = None if call is None else self._followed.get(made.position)
            if other is not None and other.call is not call and self.order.calls.get(other.of) is other:
                return False
            traits = made.traits
            same = traits.past == self._past and traits.heard in self._heard
            changed = not self.is_current(traits) or (call is not None and is_twin(made, call))
            stands = after_failures and made.position in self.earlier.ranks and made.position not in self.earlier.failed
            if traits.failures != trail.failures and not stands:
                # Steps inside a step that is done again get new tokens.
                harmless = traits.harmless and not self.top.have_run - {""}
                return changed and not harmless
            begun = made.position in self.earlier.ranks or made.position in self.tokens
            return begun and (same or changed)

        return self.matcher.left_over(counts)

    def has_unversioned_records(self) -> bool:
        """Whether a release before 0.4.0 recorded some of the earlier calls."""
        return any(not made.traits.code for made in self.matcher.earlier.values())

    def is_current(self, traits: Traits) -> bool:
        """Whether the running code version first made a call. A record without a version counts as changed (P14)."""
        return traits.code == self._versions[traits.named or traits.owner]

    # --- cancelling ---------------------------------------------------------------------------------------------------

    def cancel(self, *, seen: bool = False) -> None:
        """The turn's message is cancelled. The handler learns that when it has come as far as it had before."""
        caller = self._host.caller
        if self.cancellation is None and caller is not None:
            self.cancellation = Cancellation(self.order, self._interrupt, seen=seen)
            self.order.may_commit, self.order.unseen = self._may_commit, self._unseen
            self.order.steps_are_behind = self._steps_are_behind
            if not seen:
                self.read()

    def _interrupt(self) -> None:
        """Give the cancellation to the handler, and end the questions of all its strands: nobody is going to answer them."""
        assert self._host.caller is not None, "turns have a scheduler"
        self._host.caller.interrupt(self._context)
        self.order.strands.cancelled()
        for run, begun in list(self.at_work()):
            asks = begun.call is not None and begun.call.kind is Kind.QUESTION
            if asks and begun.task is not None and run.is_unaware(begun):
                begun.task.cancel()
        # The cancellation takes some rounds of the loop to reach the functions of steps. They must begin nothing meanwhile.
        for inner in (runs := [*map(run_of, self.inner)]):
            inner.order.strands.cancelled(*filter(None, [inner.handler]))
            runs += map(run_of, inner.inner)

    def _unseen(self) -> set[Position]:
        trail = self.trail
        left = (made for made in self.matcher.left.values() if made.traits.failures == trail.failures)
        unseen = {made.position for made in left if made.position in self.tokens}
        unseen |= (
            self.earlier.ended.difference(sight.of for sight in trail.sights[: trail.at])
            if self.earlier.ended
            else set()
        )
        return unseen | {_COMMIT} if self._went_on() else unseen

    def _went_on(self) -> bool:
        """Whether an earlier run has committed this turn and done more, before a rollback. It may have tidied up there."""
        turn, ledger = self._host.turn, self._ledger
        if MARK in self.trail.ahead or ledger is None or turn is None or self.cancelled:
            return False
        if self._has_later_turns is None:
            later = (ledger.earlier(self._host, each) for each in later_turns(self._host, turn.envelope))
            self._has_later_turns = any(later)
        return self._has_later_turns

    def _may_commit(self) -> bool:
        if any(sight.of == MARK and sight.begun <= self.order.begun for sight in self.trail.batch()):
            return False  # it was cancelled here. The steps to which it has not come are those of its tidying
        # If it is behind, the handler has started from its top, and is on its way to where it was.
        return self.is_behind() or self._went_on()

    @property
    def cancelled(self) -> bool:
        return self.cancellation is not None and self.cancellation.seen

    def is_unaware(self, begun: Begun) -> bool:
        """Whether the turn is cancelled, and the code that makes this call does not know that."""
        if self._catches_up(begun.call):
            return False
        if self.cancellation is not None:
            return self.cancellation.is_unaware(begun)
        around = self._around()
        if around is not None and (not self._context.cancelled or around[0].is_unaware(around[1])):
            return True
        return self._context.cancelled and self.order.strands.is_unaware(begun.task) and not self._is_released()

    def _is_released(self) -> bool:
        """Whether the step of this run may go on, because the cancelled handler waits for it."""
        return (around := self._around()) is not None and (around[1].released or around[0]._is_released())  # noqa: SLF001 - a run, too

    def _stands_for_handler(self, call: Call | None) -> TypeGuard[StepCall]:
        """Whether a cancellation is still to come, and the function of this step is to be treated like the handler."""
        if (cancellation := self.top.cancellation) is None or cancellation.seen or not isinstance(call, StepCall):
            return False
        return hasattr(getattr(call.function, "__self__", None), "__cleancut_catches_up__")

    def _catches_up(self, call: Call | None) -> bool:
        """Whether such a step has taken steps before, and may be called again to see their results."""
        if not self._stands_for_handler(call) or call.place not in self.top.have_run:
            return False
        if call.idempotent or call.has_steps:
            return True
        return call.with_steps is not None and call.with_steps.again(self.begun_inside(call.place)) is True

    def is_cancelled_in(self, begun: Begun) -> bool:
        """Whether a step must catch up although it has an end, because the trail has the cancellation in place of that."""
        return MARK in self.trail.ahead and begun.of not in self.trail.ahead and self._catches_up(begun.call)

    def begun_inside(self, token: str, claimed: Iterable[Entry] = ()) -> list[str]:
        """The names of the steps that earlier calls of a step's function have begun. `claimed`: the ledger's open entries."""
        journal = self._host.journals.get(self._context.turn_id, {})
        known: list[FinishedStep | Entry] = [*journal.values(), *self.top.inside, *claimed]
        steps = (each.name for each in known if each.kind == Kind.STEP)
        return sorted({plain_name(name) for name in steps if step_around(name) == token})

    def inside_any_step(self) -> set[str]:
        journal = self._host.journals.get(self._context.turn_id, {})
        known: list[FinishedStep | Entry] = [*journal.values(), *self.top.inside]
        names = (each.name for each in known if each.kind in {Kind.STEP, Kind.QUESTION})
        return {plain_name(name) for name in names if step_around(name)}

    def _steps_are_behind(self) -> bool:
        """Whether a step that catches up has not yet come as far as it had."""
        for outer, begun in self.at_work():
            if self._catches_up(begun.call):
                run = next((each for each in map(run_of, outer.inner) if each.step is begun.call), None)
                if run is None or run.order.trail is None or not run.order.rests():
                    return True
                if run.order.unplaced:  # that run's own patience sets the limit
                    self.order.renew_patience()
                    return True
                has_gone_on = run.order.begun > len(run.matcher.earlier)
                if not has_gone_on and (run.matcher.left or run._unseen() - {_COMMIT}):  # noqa: SLF001 - a run, too
                    return True
        return False

    def _around(self) -> tuple[Run, Begun] | None:
        """In the run of a step's function, once the turn is cancelled: the wait for that step."""
        if self.step is None or not (self._context.cancelled or self._stands_for_handler(self.step)):
            return None
        outer = run_of(cast("InnerContext", self._context).outer)
        return next(((outer, each) for run, each in outer.at_work() if each.call is self.step), None)

    def waits_for(self, call: Call) -> bool:
        """Whether a step is awaited. Any thread may ask."""
        waits = cast("list[Begun]", [*self.order.calls.values()])
        return any(each.call is not None and each.call.place == call.place for each in waits)

    def has_ended(self, begun: Begun) -> bool:
        """Whether a call has a recorded end."""
        of = begun.call.position if begun.call is not None and self.is_renamed(begun) else begun.of
        return of in self.earlier.ended or of in self.trail.ahead

    def is_renamed(self, begun: Begun) -> bool:
        """Whether a step has the place of an old one in the trail."""
        return begun.of in self._followed and begun.call is not None and begun.of[1] != begun.call.name

    def holds(self, begun: Begun) -> bool:
        """Whether a call must not go on because of a cancellation."""
        if not self.is_unaware(begun) or self.has_ended(begun):
            return False
        # After a rollback a call to an agent is made again, and steps that were done may rest on its answer.
        return begun.call is not None or self._context.cancelled or MARK in self.trail.ahead or not self.order.unseen()

    async def hold(self, begun: Begun) -> None:
        """Wait until the call is cancelled, or until the handler cannot go on without it."""
        if (around := self._around()) is not None:
            await around[0].hold(around[1])
            return
        future: asyncio.Future[None] = self.order.loop.create_future()
        self.calls.futures.append(future)
        self.order.held[future], begun.parks = begun, True
        self.order.changed()
        try:
            await future
        finally:
            self.order.held.pop(future, None)
        begun.parks = False

    def has_come_further(self) -> bool:
        """Whether a later attempt than this one has come further, before a rollback undid both."""
        trail = self.order.trail
        if trail is None or self.cancelled:
            return False
        return MARK in trail.ahead or (trail.failures >= self._context.attempt and bool(self.order.unseen()))

    def cancel_earlier(self) -> bool:
        """Have the next run cancelled at the last wait of this one. Returns False if there was none."""
        trail = self.order.trail
        if trail is None or not trail.at or MARK in trail.ahead or self.calls.parking is not None:
            return False
        trail.replace_last(MARK)
        return True

    # --- calls --------------------------------------------------------------------------------------------------------

    def begin(self, call: Call) -> Begun:
        """The handler makes a step or a question."""
        call.lane = self._context.current_lane().name
        if self.cancellation is not None and self.cancellation.is_known_to(asyncio.current_task(self.order.loop)):
            call.lane += _TIDYING
        if self._context.within:
            call.name = in_step(call.name, self._context.within)
        begun = Begun(_NOWHERE, call)
        if call.key:
            # A turn may come to one key several times.
            begun.of = str(call.kind), call.name, self._keyed[call.position], call.key
            self._keyed[call.position] += 1
        begun.number = self.order.begin()
        if self.order.trail is None and self.read() is None:
            begun.placed = self.order.loop.create_future()
            self._unread.append(begun)
        elif not self.has_past and not call.key:
            begun.of = call.position
            self.note(call)
        else:
            self._place(begun)
        return begun

    def begin_other(self, of: Position) -> Begun:
        """The handler makes a call, or sleeps."""
        begun = Begun(of, None)
        begun.racy = True
        begun.number = self.order.begin()
        self.read()
        return begun

    def _place(self, begun: Begun) -> None:
        assert begun.call is not None, "only steps and questions are matched"
        if self.matcher.at_once(begun.call):
            self._placed(begun)
        else:
            begun.placed = begun.placed or self.order.loop.create_future()
            equal, alike = partial(self._place_if_equal, begun), partial(self._place_if_alike, begun)
            self.order.unplaced.append(Unplaced(begun.call.lane, equal, alike, partial(self._place_at_last, begun)))
            self.order.changed()
        if self.has_threads and not self.matcher.left:
            self.order.place()  # or a thread's call would wait for the task that waits for this thread

    def _place_if_equal(self, begun: Begun) -> bool:
        assert begun.call is not None, "only steps and questions are matched"
        if found := self.matcher.in_any_lane(begun.call):
            self._placed(begun)
        return found

    def _place_if_alike(self, begun: Begun) -> bool:
        if found := bool(begun.call and begun.call.by_input and self.matcher.inputs.alike(begun.call)):
            self._place_at_last(begun)
        return found

    def _place_at_last(self, begun: Begun) -> None:
        assert begun.call is not None, "only steps and questions are matched"
        from participant.runtime.execution.replay.guesses import place_by_input

        if not begun.call.by_input:
            self.matcher.at_last(begun.call)
        elif (error := place_by_input(self._context, begun.call)) is not None:
            if begun.placed is not None and not begun.placed.done():
                begun.placed.set_exception(error)
            return
        self._placed(begun)

    def _placed(self, begun: Begun) -> None:
        call = begun.call
        assert call is not None, "only steps and questions are matched"
        position = call.position
        if not call.key:
            begun.of = position
        ended = self.earlier.ranks.get(position) if self.earlier.ranks else None
        if ended is not None and (ended[1] == call.intent or call.diverged == "replay"):
            begun.rank = ended[0]
        self.note(call)
        if begun.of in self._lent:
            self._reclaim_place(begun)
        elif self.matcher.left and begun.of not in self.trail.ahead and isinstance(call, StepCall):
            self._follow_former_name(begun, call)
        if begun.placed is not None and not begun.placed.done():
            begun.placed.set_result(None)
        elif begun.placed is not None:
            self._give_back(begun)

    def _give_back(self, begun: Begun) -> None:
        if begun.call is None or begun.of is _NOWHERE:
            return
        if made := self.matcher.give_back(begun.call, has_begun=self.order.calls.get(begun.of) is begun):
            self.trail.calls.append(made)

    def _follow_former_name(self, begun: Begun, call: StepCall) -> None:
        """A step may be an old one under a new name. It ends at that one's place in the trail, and the table says how."""
        ahead, is_new = self.trail.ahead, call.position not in self.earlier.ranks and call.position not in self.tokens
        candidates = self.matcher.former_names(call, self.is_current)
        old = next((made for made in candidates if made.position not in self._followed), None)
        if old is None:
            return
        # A cancellation that is new ends the turn at a renamed step, so that nobody has to decide about it.
        follows = old.position in ahead and old.position not in self.earlier.failed
        if follows and (self.cancellation is None or self.cancellation.was_seen):
            self._lent[old.position] = begun, begun.of
            begun.of, self._followed[old.position] = old.position, None
        if is_new and not call.repeatable:
            self._followed[old.position] = begun

    def _reclaim_place(self, begun: Begun) -> None:
        """The old step has come after all, so the new one was an addition. Two open calls must not share a place."""
        added, own_place = self._lent.pop(begun.of)
        if self.order.calls.get(begun.of) is added:
            begun.of = own_place
        else:
            added.of = own_place

    def note(self, call: Call) -> None:
        """Write into the trail that the run has come to a step or question."""
        trail, heard = self.trail, next(reversed(self._heard))
        earlier = self.matcher.earlier.get(call.position) if self.has_past else None
        call.traits = Traits(
            holds=call.holds,
            owner=call.owner,
            lane=call.lane,
            repeatable=call.repeatable,
            failures=trail.failures,
            past=self._past,
            heard=heard,
            harmless=call.harmless,
            objects=call.objects,
            named=call.named,
            slot=call.slot,
            equal_by=call.equal_by,
            code=self._versions[call.named or call.owner] if earlier is None else earlier.traits.code,
            recovers=isinstance(call, StepCall) and (call.idempotent or call.resolve is not None),
        )
        if earlier is not None and call.borrows:
            trail.calls.append(self.matcher.inputs.disputed(earlier))
        else:
            trail.calls.append(Made(call.position, call.intent, call.traits))

    def moved(self, begun: Begun) -> None:
        """A step or question has got another name or key, which an earlier run may have had for it."""
        assert begun.call is not None, "only these have names"
        position = begun.call.position
        self.matcher.left.pop(position, None)
        if position in self.earlier.ended:
            self.earlier.ended.remove(position)
            self.earlier.ended.add(begun.of)
        self.note(begun.call)

    def keyed_otherwise(self, call: Call) -> FinishedStep | None:
        """A finished call in the journal whose key newer code has added or removed. Each is given once."""
        journal, asked = self._host.journals.get(self._context.turn_id, {}), self.calls.asked
        alike = self.earlier.alike.get((call.kind, call.name, call.intent, not call.key), ())
        found = next((journal[each] for each in alike if each in journal and each not in asked), None)
        if found is not None:
            asked.add(found.position)
        return found

    def heard(self, answer: bytes) -> None:
        """The handler has got the answer to a call. After a rollback it may be another one."""
        self._heard[crc32(answer, next(reversed(self._heard)))] = None

    def was_answered(self, begun: Begun) -> bool:
        """Whether an earlier run has got an answer to this call, and what it did then rests on that."""
        return begun.of in self.trail.ahead and begun.of not in self.trail.errors

    def passes_steps(self, call: Call) -> bool:
        """Whether no run has finished this call, and steps are left over."""
        return bool(self.matcher.left) and call.position not in self.earlier.ranks and any(self.left_over(call))

    def looks_further(self, begun: Begun) -> bool:
        """Whether the journal's end at a step's position may be that of another call with the same key."""
        return begun.of in self.trail.errors or (begun.call is not None and self.matcher.clashes(begun.call))

    def error_of(self, begun: Begun) -> bytes | None:
        """The error that an earlier run has seen of this call; None: it has seen none."""
        call, error = begun.call, self.trail.errors.get(begun.of)
        made = None if call is None or error is None else self.matcher.earlier.get(call.position)
        return (
            error if call is None or made is None or made.intent == call.intent or call.diverged == "replay" else None
        )

    async def through(self, begun: Begun, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - the call's own
        """Do a call, and end as it has ended when its time has come."""
        order = self.order
        task = asyncio.current_task(order.loop)
        if order.closed:
            if self._context.run is not self:
                raise LocalProtocolError(
                    f"agent {self._host.id}: a step, question or call was made before ctx.commit() and awaited after it. "
                    "It belongs to the turn that has ended; make it after the commit, or await it before"
                )
            self._refuse_if_parked()
        if self.follows and begun.number == 1 and self.cancelled:
            warn_once(
                f"an agent {self._host.id.partition('/')[0]} goes on tidying up after ctx.commit(). That commit says that "
                "the cancelled turn has tidied up, so a crash just after it leaves the rest out. Commit last"
            )
        order.tasks.pop(task, None)  # type: ignore[arg-type]  # None is never there
        lane = LANE.set(NO_LANE)
        value, error = None, None
        try:
            if order.trail is None or begun.placed is not None:
                await self._wait_for_place(begun)
            order.open(begun)
            if self.step is not None and not isinstance(begun.call, StepCall):
                release_threads(self._context)
            begun.task = task
            if self._host.history is not None:
                self.began.setdefault(begun.of if begun.call is None else begun.call.position, read_clocks().wall)
            if self._host.files is not None and not isinstance(begun.call, StepCall):
                work = partial(self._host.files.manager.steps.wait, self._context, begun.of, work)
            if (hooks := WAITS.get()) is not None:
                work = partial(hooks.wait, self._host.id, begun, work, again=self.came_to(begun))
            try:
                apart = (order.tasks or order.timers) and self._ledger is not None and self._ledger.remote
                value = await (self._apart(begun, work) if apart else work())
            except Exception as raised:  # noqa: BLE001 - it is raised again below
                error = raised
                if _is_an_end(raised) or begun.error:
                    mishaps.has_raised(self, begun.call or begun.request, raised, again=bool(begun.error))
                    begun.error = begun.error or encode_error(raised)
            if error is None and begun.call is not None:
                self._attempt.rests(begun.number)
            else:
                self._note_effect(begun, error)
            begun.task = None
            begun.parks = isinstance(error, Parking)
            if begun.parks or not order.passes(begun):
                await self._wait_for_turn(begun, error)
        except GeneratorExit:
            task = None  # the collector runs this, in any context
            raise
        except BaseException:
            if begun.task is not None:
                self._note_effect(begun, None)
            if begun.task is not None or begun.parks:
                mishaps.given_up(self, begun)
            self._give_back(begun)
            order.drop(begun)
            order.changed()
            raise
        finally:
            if task is not None:
                LANE.reset(lane)
                order.add_task(task)
        if error is None:
            return value
        self._attempt.raised.append((error, begun.of))
        if task is not None and task is not self._handler_task():
            task.remove_done_callback(self._strand_ended)
            task.add_done_callback(self._strand_ended)
        raise error

    def _note_effect(self, begun: Begun, error: Exception | None) -> None:
        """A call has no result of a step or question. Note whether the next attempt may do without it."""
        if isinstance(call := begun.call, StepCall):
            call.has_steps = call.has_steps or call.place in self.top.have_run
            self._attempt.has_no_result(call, begun.of, begun.number, error)
        elif call is not None or begun.request is not None:  # and no sleep
            self._attempt.rests(begun.number)

    def _handler_task(self) -> asyncio.Task[Any] | None:
        turn = self._host.turn
        return turn.task if turn is not None and turn.context is self._context else self.handler

    def _strand_ended(self, task: asyncio.Task[Any]) -> None:
        watch_strand(self._context, self._handler_task(), task)

    def came_to(self, begun: Begun) -> bool:
        """Whether an earlier run has."""
        return begun.sent if begun.call is None else begun.call.position in self.matcher.earlier

    async def _apart(self, begun: Begun, work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:  # noqa: ANN401 - the call's own
        """Do a call in a task of its own. A network client may swallow a cancellation, and a lost race would go on."""
        task = self.order.loop.create_task(work())
        try:
            return await asyncio.shield(task)
        finally:
            if task.cancel() and begun.call is not None:
                self._ending.add(task)
                task.add_done_callback(self._ending.discard)

    async def _wait_until_read(self) -> None:
        while self.read() is None:
            assert self._ledger is not None, "only a ledger takes time"
            await self._ledger.wait_earlier(self._host, self._context.turn_id)
            self.cancel_if_over()

    async def _wait_for_place(self, begun: Begun) -> None:
        await self._wait_until_read()
        if begun.placed is not None:
            self.calls.futures.append(begun.placed)
            await begun.placed
            self.cancel_if_over()

    async def _wait_for_turn(self, begun: Begun, error: Exception | None) -> None:
        future: asyncio.Future[None] = self.order.loop.create_future()
        call = begun.call  # `begun` holds `give`. In a cycle, the call's arguments would stay until a collection

        def give() -> None:
            if isinstance(error, Parking) and not self._context.closed:
                mishaps.parks(self, call)
                self.park(error)
            if not future.done():
                future.set_result(None)

        if self.order.closed:
            give()
        else:
            begun.give = give
            self.order.ready(begun)
        await future
        if self.order.closed and error is not self.calls.parking:
            self._refuse_if_parked()
        if self._context.closed:
            raise asyncio.CancelledError

    def park(self, parking: Parking) -> None:
        """From here on the handler sees nothing, so the trail stays as it is for the run after the decision."""
        calls = self.calls
        if calls.parking is None:
            calls.parking = parking
            self.trail.parked()
            self.order.close()
            end_parked(self._context, self._handler_task())

    def _refuse_if_parked(self) -> None:
        """The order is closed in both cases, so callers look at that first."""
        if (parking := self.calls.parking) is not None:
            self._swallowed += 1
            raise asyncio.CancelledError if self._swallowed > _SWALLOWED_MAX else parking
        if self.too_early:
            raise asyncio.CancelledError

    def cancel_if_over(self) -> None:
        """Raise if the turn is parked or over."""
        if self.order.closed:
            if self._context.run is not self:
                raise asyncio.CancelledError
            self._refuse_if_parked()
        if self._context.closed:
            raise asyncio.CancelledError

    async def stall(self, begun: Begun, until: Callable[[], bool]) -> None:
        """Have a call wait until a condition holds, or the turn has nothing else to do."""
        future: asyncio.Future[None] = self.order.loop.create_future()
        self.calls.futures.append(future)
        self.order.stalled[future], begun.parks = until, True
        self.order.changed()
        try:
            await future
        finally:
            self.order.stalled.pop(future, None)
            begun.parks = False

    async def keep(self, *, durable: bool) -> None:
        """Something is about to happen outside. All that has led to it must be found again after a crash."""
        self.cancel_if_over()
        if self._ledger is None:
            return
        for context in self.contexts_to_keep():
            await self._ledger.keep(context, run_of(context).trail, durable=durable)
            self.cancel_if_over()

    def contexts_to_keep(self) -> list[Context]:
        """This run's context and the enclosing ones, if their trails belong in the effect ledger.

        A nested step may depend on what an enclosing run has seen meanwhile, such as the error of a parallel step.
        """
        context = self._context
        found = [context] if self.in_ledger else []
        while context.within:
            context = cast("InnerContext", context).outer
            if run_of(context).in_ledger:
                found.append(context)
        return found

    async def record_beginning(self) -> None:
        """A message is about to leave for another agent, which may act on it. So this turn may have something to undo.

        After a rollback only the effect ledger can tell that. Without an entry there, a cancellation would drop the turn's
        message, and its handler would not tidy up.
        """
        if self._ledger is None or self._context.within or self._host.beginning:
            return
        await self._wait_until_read()
        if not self.calls.tokens:
            self.trail.due = self.trail.due or not self.trail.pages
            # With logged turns, the message leaves only after a sync of the same log.
            await self.keep(durable=not self._host.state.logged)

    def time(self, of: Position, first: int) -> int:
        trail = self.read()
        if trail is None:
            self.too_early = True
            self.order.close()
            for task in list(self.order.tasks):
                task.cancel()
            raise asyncio.CancelledError
        noted = trail.time(of, first)
        if trail.due:
            self.keep_soon(durable=True)
        return noted

    def _seen(self, sights: list[Sight]) -> None:
        # The effect ledger has the order of results by their times, so these need no sync of their own.
        self.keep_soon(durable=any(sight.error or sight.of[0] in {LIMIT, CALL, CANCEL} for sight in sights))

    def keep_soon(self, *, durable: bool) -> None:
        if self._ledger is not None and self.order.trail is not None:
            self._ledger.keep_soon(self._context, self.order.trail, durable=durable)

    @property
    def top(self) -> Run:
        """The handler's run: this one, unless it is that of a step's function."""
        return run_of(top_of(self._context)) if self._context.within else self

    @property
    def calls(self) -> TurnSteps:
        """The turn's steps."""
        assert self._context.calls is not None, "a call was made"
        return self._context.calls

    # --- for the history ----------------------------------------------------------------------------------------------

    @property
    def keeps_history(self) -> bool:
        """Whether mishaps are still noted."""
        return (self._host.history or self._host.undo) is not None and not self._over

    def ended_late(self, call: Call, task: asyncio.Task[Known]) -> None:
        mishaps.ended_late(self, call, task)

    def calls_made(self) -> list[Made]:
        found = [
            Made((entry.kind.value, entry.name, entry.ordinal, entry.key), entry.intent, decode_traits(entry.traits))
            for entry in self.inside
            if entry.traits
        ]
        if self.order.trail is not None:
            found += self.order.trail.calls
        for inner in self.inner:
            found += run_of(inner).calls_made()
        return found

    def mishaps(self, *, over: bool) -> dict[Position, Step]:
        return mishaps.mishaps_of(self, over=over)

    def at_work(self) -> Iterator[tuple[Run, Begun]]:
        """The calls that are awaited and have no end, also inside steps."""
        yield from ((self, each) for each in cast("Iterable[Begun]", self.order.calls.values()) if each.task)
        for inner in self.inner:
            yield from run_of(inner).at_work()

    # --- the end ------------------------------------------------------------------------------------------------------

    @property
    def in_ledger(self) -> bool:
        trail = self.order.trail
        return self._ledger is not None and trail is not None and (trail.due or trail.pages > 0)

    def say_what_is_left(self) -> None:
        """The turn has committed. Warn of steps that an earlier run has done, if no other turn can still come to them."""
        if not self.earlier.ranks:
            return
        journal, asked = self._host.journals.get(self._context.turn_id, {}), self.calls.asked
        left = {
            each: step.name for each, step in journal.items() if step.kind == Kind.STEP and step.state == State.DONE
        }
        left |= {made.position: made.position[1] for made in self.left_over() if made.position in self.earlier.ranks}
        names = [name for position, name in left.items() if position not in asked and not step_around(name)]
        given_back = (made for each in self.matcher.given_back.values() for made in each)
        unclaimed = (made.position for made in given_back if not made.traits.repeatable)
        if names := names or [position[1] for position in unclaimed if position in self.earlier.ranks]:
            log.warning(
                "agent %s: an earlier run of this turn has done %d steps to which the last one has not come, such as %s",
                self._host.id, len(names), names[0],
            )  # fmt: skip

    def given_up(self) -> int:
        waits = (cast("Begun", wait) for wait in self.order.calls.values())
        tasks = (each.task for each in waits if each.call is not None and each.task is not None)
        unwanted = (task.cancelling() > 0 or (self.cancelled and self.order.strands.is_unaware(task)) for task in tasks)
        return sum(unwanted) + len(self._ending)

    def write(self) -> None:
        for inner in self.inner:
            run_of(inner).write()
        trail, message = self.order.trail, self._context.turn_id
        if trail is not None and (
            trail.calls or (trail.sights and (self.order.begun or self.earlier.sights)) or trail.due or trail.pages
        ):
            trail.write(self._host.journals.setdefault(message, {}), message)

    def failed(self, error: BaseException, *, for_good: bool) -> None:
        self.undone = True
        trail = self.order.trail
        if trail is None:
            return
        if for_good:
            self.mishaps(over=True)
        for run, begun in self.at_work():
            if run is self:
                self._note_effect(begun, None)
        again = for_good or trail.at <= self.earlier.sights
        left = self.left_over(after_failures=True)
        behind = any(self.matcher.may_come(made, trail.calls, self.is_current) for made in left)
        trail.failed(self._attempt.forgets(error, trail, self.order.begun, again=again, behind=behind))

    def close(self) -> None:
        if self.undone and self.inner and not self._context.within:
            for run, begun in self.at_work():
                if isinstance(begun.call, StepCall) and begun.call.has_steps:
                    mishaps.cut_off(run, begun.call)
        self._over = True
        for cut_off in list(self.inner.values()):
            cut_off()
        if not self.commits:
            self.order.close()
            if (unfinished := self.undone or self.cancelled) or self.order.calls:
                in_calls = [begun.task for _, begun in self.at_work() if begun.task is not None]
                self.order.strands.end(in_calls, cut_off=unfinished)
            else:
                # A run and its context are a cycle, which would keep arguments and results until a full collection.
                self.step = self.handler = None
                self.order.forget_ended_tasks()


def run_of(context: Context) -> Run:
    """The run of a turn."""
    if context.run is None:
        context.run = Run(context)
    return context.run  # type: ignore[return-value]  # `cast` is a call, and each step comes here several times


def is_busy(context: Context) -> bool:
    """Whether a turn goes on by itself, although its calls only wait."""
    return context.run is not None and cast("Run", context.run).order.busy


def _is_an_end(error: Exception) -> bool:
    """Whether the trail keeps an error. A failed step has its own record, and the participant's troubles are no ends."""
    if isinstance(error, StepFailed | QuestionExpired):
        return False
    return isinstance(error, CallFailed) or not isinstance(error, SnapshotError)
