"""Does a step: claims it, calls its function, and records the end. Also decides what to do about a claim without an end."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import secrets
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.agents.calls.errors import Rejected
from participant.agents.django_connections import renew_for_async
from participant.agents.failures.failed_steps import DONE_BUT
from participant.agents.in_threads import call_hooked
from participant.agents.lanes import LANE, NO_LANE
from participant.agents.running import watched
from participant.agents.steps.errors import encode_error
from participant.agents.steps.owners import is_another, with_class
from participant.agents.steps.rules import (
    IN_STEP,
    INNER,
    AskCall,
    DidNotHappen,
    InDoubt,
    NotDone,
    Parking,
    StepDiverged,
    StepFailed,
    StepUndecided,
    encode_result,
    finished_of,
    is_async,
)
from participant.agents.streaming import StepSource
from participant.agents.trail import owner_in
from participant.agents.usage import noted
from participant.effects.entries import State, plain_name
from participant.effects.ledger import Claimed
from participant.effects.reach import shown
from participant.hooks import StepInfo
from participant.runtime.replay.run import run_of
from participant.runtime.steps.inner import InnerSteps
from participant.runtime.steps.time_limit import TimeLimit
from participant.runtime.turns.exits import EXITS, contained
from protocol.errors import FencedError, Unsavable, describe
from protocol.measures import TimesByName
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection
    from contextlib import AbstractContextManager

    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall
    from participant.effects.entries import Entry
    from participant.effects.ledger import Known
    from participant.runtime.lease import LeaseKeeper
    from participant.runtime.steps.ledger_client import LedgerClient
    from participant.runtime.turns.hooks import Hooks
    from protocol.epochs.journal import FinishedStep

log = logging.getLogger("cleancut.participant.steps")

_NO_HOOKS: Final = nullcontext()
_CLAIM_ID_BYTES: Final = 8
CLAIM_FRESH_NS: Final = 500_000_000
"""An older claim is confirmed before the call. This process may have been frozen since and declared dead, and another
one may be about to make the same call. The value is less than the time after which a process is declared dead."""
_LONG_AGO: Final = -(1 << 62)
_CONFIRMS_MAX: Final = 3
"""A claim is confirmed at most so often, even if the ledger is so slow that it is old again each time."""


class NameTaken(Exception):
    """A method of another class has a step with this name and key, such as ``charges.create`` beside ``refunds.create``."""


class _NotBegun(Exception):
    """A function was not called after all: while it waited to begin, the lease ran out or its agent moved."""


class StepCaller:
    """Does steps.

    Args:
        ledger: The effect ledger that records them.
        pause: Waits between two attempts. Called with the step's token and nanoseconds.
        hooks: They go around each call of a step's function or resolver.
        lease: Says when a step that must not be repeated may begin; None: always.
    """

    def __init__(
        self,
        ledger: LedgerClient,
        pause: Callable[[str, int], Awaitable[None]],
        hooks: Hooks | None,
        lease: LeaseKeeper | None,
    ) -> None:
        self._lease = lease
        self._hooks = hooks if hooks is not None and hooks.of_steps else None
        self._instead = None if hooks is None else hooks.instead
        self._ledger = ledger
        self._pause = pause
        self.counts = dict.fromkeys(("steps_done", "steps_replayed", "steps_in_doubt", "steps_diverged"), 0)
        self.times = TimesByName()
        """Of attempts, by the step's name."""
        self.calling: set[str] = set()
        """Tokens of steps whose function is being called."""
        if lease is not None:
            lease.calls = self.calling
        self.elsewhere: set[str] = set()
        """Those among them whose agent has moved to another participant. They are not called here again."""
        self.inner: dict[str, InnerSteps] = {}
        """The steps that are taking steps themselves, by token."""
        self._claiming: dict[bytes, asyncio.Event | None] = {}
        """Claims without an answer, by their ids. An event is made only if somebody waits."""

    async def wait_claimed(self) -> None:
        """Wait until the ledger has the claims that are under way now."""
        for claim in list(self._claiming):
            if claim in self._claiming:
                answered = self._claiming[claim] = self._claiming[claim] or asyncio.Event()
                await answered.wait()

    async def perform(
        self,
        agent: str,
        context: Context,
        call: StepCall,
        token: str,
        *,
        unheard: Collection[str] = (),
        unclear: str = "",
        longer: str = "",
    ) -> FinishedStep:
        """Return the step's recorded end, or do the step.

        Args:
            agent: The agent that makes the step.
            context: Context of its turn.
            call: The step.
            token: The step's token.
            unheard: Other effect ledgers that may know of this step, and that cannot be asked here.
            unclear: Why a person has to decide whether the step was done at another place; "": it is clear.
            longer: The token that a method with a key has if another class has taken its name.

        Raises:
            NameTaken: Another class has.
            Parking: Somebody outside has to decide.
            Exception: The error that the function raised at its last attempt.
        """
        entry = self._ledger.new_entry(agent, context, call, token)
        entry.reason = unclear
        self._claiming[entry.claim_id] = None
        lease = None if call.idempotent else self._lease
        try:
            if lease is not None and not lease.use() and await self._is_new(token):
                await lease.wait()  # before the claim, which would leave the step in doubt at the next host
            doubtful = bool(unheard) and not call.idempotent and await self._is_new(token)
            fp("effect.before_claim")
            asked_at = self._ledger.now()
            answer = await self._ledger.ask(lambda: self._ledger.backend.claim(entry, self._ledger.fence()))
        finally:
            if (answered := self._claiming.pop(entry.claim_id)) is not None:
                answered.set()
        fp("effect.claimed")
        claim_id = entry.claim_id
        if not isinstance(answer, Claimed):
            known = answer.entry
            self.check_owner(agent, call, known)
            if known.ended:
                self.counts["steps_replayed"] += 1
                return finished_of(known)
            if known.reason:
                raise self._unclear(agent, call, token, known.reason)
            resolvable = call.diverged == "replay" and call.resolve is not None and not call.idempotent
            stands = call.repeatable and call.diverged == "replay"
            if call.intent not in {known.intent, known.accepted} and not resolvable and not stands:
                # The step may have happened with the other arguments. So it must not be tried with these.
                raise self.diverged(agent, call, token, known.shown)
            foreign = self._ledger.backend.shared and known.session != entry.session
            if lease is not None and (unheard or foreign):
                await lease.outwait_others(moved=bool(unheard) or known.participant != entry.participant)
            found = await self._reconcile(
                agent, context, call, token, known.claim_id, answer.doubt or "was begun, and no end of it is known"
            )
            if not isinstance(found, bytes):
                return found
            claim_id, asked_at = found, _LONG_AGO
        elif longer and not await self._is_new(longer):
            # The other class's step has given the plain name back since.
            await self._end_anyhow(token, claim_id, State.RELEASED)
            raise NameTaken
        elif unclear:
            raise self._unclear(agent, call, token, unclear)
        elif doubtful:
            if lease is not None:
                await lease.outwait_others(moved=True)
            what = f"may have been done before: its agent was at {shown(unheard)}"
            found = await self._reconcile(agent, context, call, token, claim_id, what)
            if not isinstance(found, bytes):
                return found
            claim_id, asked_at = found, _LONG_AGO
        return await self._attempts(agent, context, call, token, claim_id, asked_at)

    def check_owner(self, agent: str, call: StepCall, known: Entry) -> None:
        """Raise if what is known under a step's key was done by another function of the same name.

        Raises:
            NameTaken: Both are methods, so this one can have its class in its name.
            StepDiverged: They are not, and nobody has said that they are one step.
        """
        owner = owner_in(known.traits) if call.key else ""
        if not is_another(owner, call.owner) or known.accepted == call.intent:
            return
        if with_class(call.name, call.owner):
            raise NameTaken
        why = f"{known.shown} by another function of that name ({owner}; name=... tells them apart)"
        raise self.diverged(agent, call, known.token, why)

    async def make_again(self, agent: str, context: Context, call: StepCall, token: str) -> FinishedStep:
        """Make an idempotent call once more, while the first one may hang. Both have the same claim, and the first end counts.

        Raises:
            Exception: The error that the function raised at its last attempt.
        """
        entry = await self._ledger.ask(lambda: self._ledger.backend.entry(token))
        if entry is None or entry.state is State.RELEASED:
            return await self.perform(agent, context, call, token)
        if entry.ended:
            return finished_of(entry)
        return await self._attempts(agent, context, call, token, entry.claim_id, _LONG_AGO)

    async def run_again(self, context: Context, call: StepCall, token: str) -> Any:  # noqa: ANN401 - the user's own
        """Run the function of a step that has its end. It finds its inner steps, and its own end is not recorded."""
        with InnerSteps(context, call, token, self.inner) as inner, StepSource():
            function = self._own(call.function, call, context, token)
            return await self._limited(call, function, call.arguments, self._keywords(call, token), None, inner)

    async def call_again(self, context: Context, call: StepCall, token: str) -> None:
        """Run the function of a step that has its result, for the calls that it makes. The recorded result stands."""
        try:
            await self.run_again(context, call, token)
        except Parking:
            raise
        except Exception as error:  # noqa: BLE001 - the user's code
            log.warning(
                "agent %s: step %s has run again for the calls that a rollback has undone, and some may be missing: %s",
                context.self_id, call.name, describe(error),
            )  # fmt: skip

    async def _is_new(self, token: str) -> bool:
        return await self._ledger.ask(lambda: self._ledger.backend.entry(token)) is None

    async def _attempts(
        self, agent: str, context: Context, call: StepCall, token: str, claim_id: bytes, asked_at: int
    ) -> FinishedStep:
        attempt = 1
        source: StepSource | None = None
        lease = None if call.idempotent else self._lease
        check = None if lease is None else partial(self._check_begin, lease, token)
        while True:
            if lease is not None and not lease.use():
                await lease.wait()
            if not call.idempotent:
                found = await self._confirm(agent, context, call, token, claim_id, asked_at)
                if not isinstance(found, bytes):
                    return found
                claim_id = found
            doubtful = True
            if source is not None and source.number and (caller := context.host.caller) and caller.streams:
                caller.streams.step_again(context, source, call.name)
            source = StepSource(None if source is None else source.usage)
            self.calling.add(token)
            began = self._ledger.now()
            try:
                around = InnerSteps(context, call, token, self.inner) if call.idempotent else _NO_HOOKS
                with self._hooked(context, call, token, attempt), around as inner, source:
                    function, keywords = self._own(call.function, call, context, token), self._keywords(call, token)
                    try:
                        value = await self._limited(call, function, call.arguments, keywords, check, inner)
                    finally:
                        self.times[plain_name(call.name)].add(self._ledger.now() - began)
                fp("effect.called")
            except _NotBegun:
                if token in self.elsewhere:
                    raise asyncio.CancelledError from None  # as `StepRunner.stay` does with a step that has not begun
                continue
            except Parking:
                raise  # of a step inside this one
            except (StepFailed, Rejected) as error:
                return await self._end(token, claim_id, State.FAILED, result=encode_error(error), reason=str(error))
            except NotDone as error:
                doubtful = False
                failure: Exception = error
            except Exception as error:  # noqa: BLE001 - the user's code, or what it calls
                failure = error
            else:
                notes = noted("", source.usage, "", ()) if inner is None else inner.notes(source.usage)
                return await self._record(agent, call, token, claim_id, value, notes)
            finally:
                self.calling.discard(token)
            if attempt >= call.retry.attempts or token in self.elsewhere:
                if not doubtful:
                    await self._end_anyhow(token, claim_id, State.RELEASED)
                raise failure
            log.info("agent %s: step %s failed, attempt %d: %s", agent, call.name, attempt, describe(failure))
            if call.turn_id == context.turn_id:  # else the turn has gone on without it, through a commit
                run_of(context).mishap(call, failure)
            await self._pause(token, call.retry.backoff.wait_ns(attempt))
            attempt, asked_at = attempt + 1, _LONG_AGO
            if doubtful:
                found = await self._reconcile(agent, context, call, token, claim_id, f"raised {describe(failure)}")
                if not isinstance(found, bytes):
                    return found
                claim_id = found

    def _check_begin(self, lease: LeaseKeeper, token: str) -> None:
        """The last look before a function begins, in its own thread: it may have waited long for one, or for the event loop."""
        if not lease.holds() or token in self.elsewhere:
            raise _NotBegun("the participant's lease has run out, or the agent has moved, so the call was not made")

    async def _confirm(
        self, agent: str, context: Context, call: StepCall, token: str, claim_id: bytes, asked_at: int
    ) -> FinishedStep | bytes:
        """Check before a call that the claim is still ours. Returns its id, or the end that somebody else has given the step.

        Raises:
            FencedError: Another process has taken the step over.
        """
        for _ in range(_CONFIRMS_MAX):
            now = self._ledger.now()
            if now - asked_at < CLAIM_FRESH_NS:
                break
            asked_at = now
            held = await self._ledger.ask(partial(self._hold, token, claim_id))
            if isinstance(held, Claimed):
                continue
            if held.entry.ended:
                return finished_of(held.entry)
            again = await self._claim_again(agent, context, call, held.entry)
            if again is None:
                raise _taken_over(held.entry)
            claim_id = again
        return claim_id

    async def _hold(self, token: str, claim_id: bytes) -> Claimed | Known:
        return await self._ledger.backend.take(token, self._ledger.fence(), claim_id, before=claim_id)

    async def _claim_again(self, agent: str, context: Context, call: StepCall, released: Entry) -> bytes | None:
        """Claim a step again after an operator has said that it did not happen. None: somebody else has claimed it."""
        entry = self._ledger.new_entry(agent, context, call, released.token)
        # The call's turn may have been undone, and another turn may have taken the step over since.
        entry.places = released.places or entry.places
        again = await self._ledger.ask(lambda: self._ledger.backend.claim(entry, self._ledger.fence()))
        return entry.claim_id if isinstance(again, Claimed) else None

    async def _record(
        self, agent: str, call: StepCall, token: str, claim_id: bytes, value: object, note: str = ""
    ) -> FinishedStep:
        try:
            data = encode_result(call.result, value, agent, call.name, call.codec)
        except Unsavable as error:
            # The step has happened, so it must not be done again. This error is its end.
            return await self._end(token, claim_id, State.FAILED, reason=f"{DONE_BUT}{error}")
        self.counts["steps_done"] += 1
        return await self._end(token, claim_id, State.DONE, result=data, reason=note)

    async def _reconcile(
        self, agent: str, context: Context, call: StepCall, token: str, before: bytes, what: str
    ) -> FinishedStep | bytes:
        """Find out what became of a claim without an end. Returns the step's end, or a claim id with which to make the call.

        Raises:
            StepUndecided: Nobody here can tell.
        """
        claim_id = secrets.token_bytes(_CLAIM_ID_BYTES)
        value: object = None
        resolved = False
        if not call.idempotent:
            value = await self._resolve(agent, context, call, token, what)
            resolved = not isinstance(value, DidNotHappen)
        taken = await self._ledger.ask(
            lambda: self._ledger.backend.take(token, self._ledger.fence(), claim_id, before=before)
        )
        if not isinstance(taken, Claimed):
            if taken.entry.ended:
                return finished_of(taken.entry)
            if taken.entry.state is State.CLAIMED:
                raise self._undecided(agent, call, token, what, "somebody else goes on with it")
            again = await self._claim_again(agent, context, call, taken.entry)
            if again is None:
                raise self._undecided(agent, call, token, what, "somebody else took it over")
            return again
        if resolved:
            return await self._record(agent, call, token, claim_id, value)
        return claim_id

    async def _resolve(self, agent: str, context: Context, call: StepCall, token: str, what: str) -> object:
        if call.resolve is None:
            raise self._undecided(agent, call, token, what, "it has no resolve=... that could be asked")
        try:
            with self._hooked(context, call, token, attempt=0):
                value = await self._limited(call, self._own(call.resolve, call, context, token), (token,), {})
        except Exception as error:
            why = f"its resolver raised {describe(error)}; it is asked again, with pauses, until it answers"
            undecided = self._undecided(agent, call, token, what, why)
            undecided.passing = True
            raise undecided from error
        if isinstance(value, InDoubt) or value is InDoubt:
            reason = value.reason if isinstance(value, InDoubt) and value.reason else "its resolver cannot tell"
            raise self._undecided(agent, call, token, what, reason)
        return DidNotHappen() if value is DidNotHappen else value

    def _own(self, function: Callable[..., Any], call: StepCall, context: Context, token: str) -> Callable[..., Any]:
        """A step's function or resolver; where a recorded moment goes on, its stand-in."""
        return function if self._instead is None else self._instead(function, call, context.self_id, token)

    def _hooked(self, context: Context, call: StepCall, token: str, attempt: int) -> AbstractContextManager[None]:
        if self._hooks is None:
            return _NO_HOOKS
        return self._hooks.step(
            StepInfo(
                agent=context.self_id,
                name=call.name,
                token=token,
                message_id=context.message_id,
                arguments=call.arguments,
                keywords=dict(call.keywords),
                attempt=attempt,
            )
        )

    async def _limited(
        self,
        call: StepCall,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        check: Callable[[], None] | None = None,
        inner: InnerSteps | None = None,
    ) -> Any:  # noqa: ANN401 - the user's own
        """Call a function within the step's time limit.

        A call that takes longer is cancelled. This does not wait for its end, since it may ignore the cancellation. The
        time counts from when the function begins, so the wait for a thread is no part of it.

        Raises:
            TimeoutError: The call took longer. A plain function runs on in its thread.
        """
        limit = TimeLimit(call.name, call.default_seconds if call.timeout_ns is None else call.timeout_ns / 1e9)
        make = partial(self._call, call, function, arguments, keywords, limit, check, inner)
        made = watched(call.name, make, (*arguments, *keywords.values()))
        if call.timeout_ns is None:
            limit.inner = inner
            # Most calls have no limit of their own, so they do not pay for a second task.
            return await limit.within(made, "; timeout=... sets another limit")
        called = asyncio.get_running_loop().create_task(made)
        called.add_done_callback(_look_at)
        try:
            await limit.within(asyncio.wait({called}))
        except TimeoutError:
            if not called.done():
                raise
        finally:
            called.cancel()
        return called.result()

    async def _call(
        self,
        call: StepCall,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        limit: TimeLimit,
        check: Callable[[], None] | None,
        inner: InnerSteps | None,
    ) -> Any:  # noqa: ANN401 - the user's own
        inside, context = IN_STEP.set(call.name), INNER.set(None if inner is None else inner.context)
        lane = LANE.set(NO_LANE if inner is None else None)
        try:
            if call.is_async if function is call.function else is_async(function):
                if check is not None:
                    check()
                renew_for_async()
                return await function(*arguments, **keywords)
            work = partial(
                contextvars.copy_context().run, call_hooked, "step", call.name, function, *arguments, **keywords
            )
            found = await limit.in_thread(work, check)
            return await found if hasattr(found, "__await__") else found
        except EXITS as error:
            raise contained(error) from error
        finally:
            IN_STEP.reset(inside)
            INNER.reset(context)
            LANE.reset(lane)

    def _keywords(self, call: StepCall, token: str) -> dict[str, Any]:
        return {**call.keywords, "token": token} if call.wants_token else call.keywords

    async def _end(
        self, token: str, claim_id: bytes, state: State, *, result: bytes = b"", reason: str = ""
    ) -> FinishedStep:
        fp("effect.before_record")
        found = await self._end_anyhow(token, claim_id, state, result=result, reason=reason)
        fp("effect.recorded")
        # If somebody else has given the step an end meanwhile (an operator, or a newer process), that one counts.
        return finished_of(found)

    async def _end_anyhow(
        self, token: str, claim_id: bytes, state: State, *, result: bytes = b"", reason: str = ""
    ) -> Entry:
        found = await self._ledger.ask(
            lambda: self._ledger.backend.end(
                token, self._ledger.fence(), claim_id, state, result=result, reason=reason
            ),
            at_once=True,
        )
        if isinstance(found, Claimed) or found.entry.ended:
            return found.entry
        raise _taken_over(found.entry)

    def diverged(self, agent: str, call: StepCall | AskCall, token: str, recorded: str) -> StepDiverged:
        """The error for a step that was done with another intent."""
        self.counts["steps_diverged"] += 1
        schema = call.answer if isinstance(call, AskCall) else call.result
        return StepDiverged(agent, name_of(call), token, call.intent, schema, recorded=recorded, wanted=call.shown)

    def _unclear(self, agent: str, call: StepCall, token: str, why: str) -> StepUndecided:
        self.counts["steps_in_doubt"] += 1
        return StepUndecided(
            agent,
            call.name,
            token,
            call.intent,
            call.result,
            f"agent {agent}: step {call.name} {why}. Find out whether it is one of them, and settle {token}: with its result, or as not "
            "done, to have it done. A step with key=... is known wherever it comes",
        )

    def _undecided(self, agent: str, call: StepCall, token: str, what: str, why: str) -> StepUndecided:
        self.counts["steps_in_doubt"] += 1
        return StepUndecided(
            agent,
            call.name,
            token,
            call.intent,
            call.result,
            f"agent {agent}: step {call.name} {what}, and {why}. Find out whether it happened, and settle {token}",
        )


def _look_at(task: asyncio.Task[Any]) -> None:
    """Mark a task's error as seen, since perhaps nobody awaits it."""
    if not task.cancelled():
        task.exception()


def _taken_over(entry: Entry) -> FencedError:
    return FencedError(
        f"step {entry.name} of {entry.agent} is under way here, and session {entry.session} of {entry.participant} has taken it over"
    )


def name_of(call: StepCall | AskCall) -> str:
    """A step's name, for people."""
    return "question" if isinstance(call, AskCall) else call.name
