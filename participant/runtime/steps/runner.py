"""Runs the steps and questions of a participant, and records them in its effect ledger.

A step's function runs in a task of its own. If its turn is cancelled or fails meanwhile, the task goes on, and its end
is recorded. When the turn comes to this place again, it joins the task or finds the result. Only the end of the
participant cancels the task, unless the step is `repeatable` (`participant.runtime.steps.stopping`).

If the ledger does not answer, it is asked again as long as the turn lasts. Meanwhile this agent waits, and others go
on. If the ledger is broken for good, or says that this process is a zombie, the participant ends.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import logging
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

import msgspec

from participant.agents.failures.failed_steps import in_the_way, next_round, round_of
from participant.agents.inner import top_of
from participant.agents.steps.owners import with_class
from participant.agents.steps.rules import (
    AskCall,
    DoubtfulStep,
    TurnSteps,
    ask_call,
    encode_given,
    finished_of,
    outcome_of,
)
from participant.agents.trail import decode_page
from participant.effects.entries import Kind, State, effect_token, in_step, round_token, step_around
from participant.effects.ledger import Claimed
from participant.effects.undone import History
from participant.runtime.base.part import Part
from participant.runtime.replay.run import Begun, Run, is_busy, run_of
from participant.runtime.steps.attempts import NameTaken, StepCaller, name_of
from participant.runtime.steps.inner import misses_calls, only_waits
from participant.runtime.steps.ledger_client import LedgerClient, LedgerListener
from participant.runtime.steps.left_over import LEFT_OVER, LeftOver
from participant.runtime.steps.places import Places
from participant.runtime.steps.questions import Questions, wordings
from participant.runtime.steps.stopping import Stopper
from participant.runtime.steps.trails import Trails
from protocol.errors import ConfigError, FencedError, LimitExceeded, Refused, StoreError
from protocol.limits import ROLLBACK_TOLD_SECONDS, TURN_RESULTS_BYTES_MAX
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Container, Coroutine, Iterable, Iterator, Sequence

    from participant.agents.context import Context
    from participant.agents.host import AgentHost
    from participant.agents.steps.rules import Call, StepCall
    from participant.agents.trail import Trail
    from participant.effects.backend import EffectBackend
    from participant.effects.entries import Entry
    from participant.effects.ledger import Known
    from participant.runtime.base.clock import Clock
    from participant.runtime.lease import LeaseKeeper
    from participant.runtime.steps.places import Expected
    from participant.runtime.turns.hooks import Hooks
    from participant.state.encoding.schema import Schema
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.ids import ClusterIdentity
    from protocol.outputs.output import FencingToken
    from protocol.restore.ancestry import Ancestry

log = logging.getLogger("cleancut.participant.steps")

_CLOSE_SECONDS: Final = 1.0
_KINDS: Final = {kind.value: kind for kind in Kind}
_LOOK_NS: Final = 2_000_000_000
"""Pause between two looks into a shared ledger, for decisions that turns here wait for."""


class StepListener(LedgerListener, Protocol):
    """Learns of questions and decisions. Called on the event loop; must not block."""

    def question_asked(self, agent: str, token: str, question: object, expires_in: float | None) -> None:
        """A turn waits for an answer."""
        ...

    def step_settled(self, token: str) -> None:
        """The decision that a parked turn waits for was made at another participant."""
        ...


class StepRunner(Part):
    """All steps and questions of one participant. Its hosts use this as `participant.agents.steps.rules.Steps`.

    Args:
        backend: The effect ledger.
        hosts: Hosts of the agents that are here. The list changes with them.
        cluster: Returns the cluster's identity, once the participant is a member.
        fence: Returns the participant's current fencing token.
        epoch: Returns the newest epoch that was started in the cluster, as far as is known here. Only a restore from
            this or an older epoch can bring back a turn that runs now.
        clock: The participant's clock.
        listener: Learns of questions and decisions.
        hooks: The program's hooks.
        lease: Says when a step that must not be repeated may begin; None: always.
        input_durable: See `LedgerClient.input_durable`.
        before_open: See `LedgerClient.before_open`.
    """

    def __init__(
        self,
        backend: EffectBackend,
        hosts: Iterable[AgentHost],
        *,
        cluster: Callable[[], ClusterIdentity],
        fence: Callable[[], FencingToken],
        epoch: Callable[[], int],
        clock: Clock,
        listener: StepListener,
        hooks: Hooks | None = None,
        lease: LeaseKeeper | None = None,
        input_durable: Callable[[], Awaitable[None]] | None = None,
        before_open: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.backend = backend
        self._hosts = hosts
        self._cluster = cluster
        self._fence = fence
        self._epoch = epoch
        self._clock = clock
        self._listener = listener
        self._ledger = LedgerClient(backend, fence=fence, epoch=epoch, clock=clock, listener=listener)
        self._ledger.input_durable, self._ledger.before_open = input_durable, before_open
        self.extras = self._ledger.extras
        """What only some effect ledgers have."""
        self.search = self._ledger.search
        self._places = Places(self._ledger, hosts)
        self._caller = StepCaller(self._ledger, self._pause, hooks, lease)
        self.times = self._caller.times
        self.left_over = LeftOver(self._ledger, self._token_at)
        self.questions = Questions(self._ledger, hosts, clock, self, listener.question_asked)
        self.trails = Trails(self._ledger, self._places, cluster, self.spawn)
        self._running: dict[str, asyncio.Task[FinishedStep]] = {}
        """Tasks of steps that run, by token."""
        self._repeatable: set[str] = set()
        """Those among them that may be stopped."""
        self.stopper = Stopper(self._ledger, self._running, self.spawn)
        self._ends: dict[asyncio.Task[FinishedStep], list[asyncio.Future[None]]] = {}
        """What the turns await that wait for such a task."""
        self._late: set[str] = set()
        """Tokens of those among them that a turn has given up because they took too long."""
        self._hanging: dict[asyncio.Task[FinishedStep], str] = {}
        """Tasks that may hang, so that their call was repeated beside them; with their tokens."""
        self._doing: dict[str, str] = {}
        """Agents of the steps that run, by token."""
        self._looking: asyncio.Task[None] | None = None
        self._waiters: dict[str, list[tuple[Context, TurnSteps]]] = {}
        """Turns that await a step, by the step's token."""
        self._pausing: set[str] = set()
        """Tokens of steps that pause between two attempts."""
        self._others: set[asyncio.Task[None]] = set()
        self._waiting: dict[Context, None] = {}
        """Turns that only wait, for an answer or for time to pass."""
        self._closed = False
        self._unheard: tuple[int, int] | None = None
        """Rollbacks that the ledger does not know yet: the oldest epoch to which they went, and the newest
        incarnation."""
        self._heard = asyncio.Event()
        self.logged: frozenset[tuple[int, bytes]] | None = None
        """Turns in the replayed log that may have made steps: session, and id of the message. None: no log was
        replayed."""
        self._expiring: asyncio.Task[None] | None = None

    # --- from contexts ------------------------------------------------------------------------------------------------

    def step(self, context: Context, calls: TurnSteps, call: StepCall) -> Awaitable[Any]:
        """See `Steps.step`."""
        run = run_of(context)
        begun = run.begin(call)
        return run.through(begun, functools.partial(self._step, context, calls, call, begun))

    def ask(self, context: Context, calls: TurnSteps, call: AskCall) -> Awaitable[Any]:
        """See `Steps.ask`."""
        run = run_of(context)
        begun = run.begin(call)
        return run.through(begun, functools.partial(self._ask, context, calls, call, begun))

    def turn_over(self, context: Context, calls: TurnSteps, *, done: bool) -> None:
        """See `Steps.turn_over`."""
        self._waiting.pop(context, None)
        for future in calls.futures:
            future.cancel()
        for token in sorted(self._repeatable & calls.tokens.keys()) if done and self._repeatable else ():
            self._stop(token)
        if calls.timed_out:
            self._late.update(calls.tokens.keys() & self._running.keys())
        self.trails.turn_over(context)
        run = cast("Run | None", context.run)
        if done and run is not None and not calls.failed:
            run.say_what_is_left()
        if not done or self._closed:
            return
        calls.tokens.update(dict.fromkeys(self._inner_tokens(context)))
        trail = run.trail if run is not None and run.in_ledger else None
        if calls.tokens or trail is not None:
            # If the newest epoch has not cut here yet, the entry is kept for one epoch longer than needed.
            self.spawn(self._close_turn(context, calls, trail, self._epoch(), self._fence().incarnation))

    def _inner_tokens(self, context: Context) -> Iterator[str]:
        """Of what was done inside of the turn's steps, also by earlier attempts."""
        host = cast("AgentHost", context.host)
        journal = host.journals.get(context.turn_id, {})
        for step in [step for step in journal.values() if step.kind in _KINDS and step_around(step.name)]:
            if step.kind == Kind.TRAIL:
                yield from self.trails.tokens(context, context.turn_id, step.name, decode_page(step.result).number)
            else:
                yield self._token_at(host, context, step.position, round_of(journal, step.position))

    # --- from the participant -----------------------------------------------------------------------------------------

    @property
    def turns_waiting(self) -> int:
        """Number of running turns that only wait, for an answer or for time to pass."""
        return len(self.agents_waiting())

    def agents_waiting(self) -> set[str]:
        """The agents of these turns."""
        nested = {each.context.top for each in self._caller.inner.values()}
        waiting = (context for context in self._waiting if not context.within and not is_busy(context))
        return {context.self_id for context in (*waiting, *filter(only_waits, nested))}

    def agents_in_steps(self) -> set[str]:
        """Agents with a step that runs, even if its turn has ended."""
        inner = self._caller.inner
        return {
            agent for token, agent in self._doing.items() if token not in inner or not only_waits(inner[token].context)
        }

    async def agents_with_undone(self) -> set[str]:
        """See `Places.agents_with_undone`."""
        return await self._places.agents_with_undone()

    def added(self, hosts: Sequence[AgentHost]) -> None:
        """See `Part`."""
        for host in hosts:
            if host.on_demand and host.undone is None:  # else `resumed` has seen to it, or `rolled_back` will
                self._places.add_host(host)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        """See `Part`."""
        for host in hosts:
            if host.on_demand:
                self._places.remove_host(host)

    def rolled_back(
        self, base: int, ancestry: Ancestry | None = None, line: int = 0, shards: Shards = NO_SHARDS
    ) -> None:
        """The cluster was rolled back to this epoch. Steps of later turns may be made again.

        Args:
            base: The epoch. For a process that continues from its log of turns, the epoch from which the log was
                replayed.
            ancestry: The incarnation's ancestry. None: not known; then a step is found only at its own place.
            line: See `History.line`.
            shards: The shards that are here.
        """
        if self._unheard is not None:
            base = min(base, self._unheard[0])
        self._unheard = base, self._fence().incarnation
        self._heard.clear()
        if ancestry is None or not self.extras.has_places:
            self.spawn(self._reopen())
            return
        fence = self._fence()
        history = History(ancestry)
        if self.logged is not None:
            history = History(ancestry, fence.participant, fence.session, base, self.logged, line)
        self._places.learning = self._begun(self._learn(history, self._places.rolled_back(shards)))
        self.questions.check(self._hosts)

    def resumed(
        self, hosts: Sequence[AgentHost], ancestry: Ancestry, *, logged: bool, shards: Shards = NO_SHARDS
    ) -> None:
        """Suspended agents have come here. They may not have repeated all turns yet that a crash had undone."""
        if not self.extras.has_places or (ancestry.incarnation == 1 and not logged):
            return
        history = History(ancestry, self._fence().participant if logged else "")
        earlier, undone = self._places.learning, self._places.expect(hosts, shards)

        async def learn() -> None:
            if earlier is not None:
                await earlier
            await self._learn(history, undone)

        self._places.learning = self._begun(learn())

    def stay(self, agents: Container[str]) -> None:
        """Only these agents stay here in the next incarnation. Others may soon run at another participant.

        If a call for one of the others is under way, it goes on, since it cannot be taken back. Its end is recorded,
        unless the new host has taken the step over. No further call is made here for such an agent. If a step is
        claimed and its function does not run, the step is dropped here: the new host finds out what became of the
        claim.
        """
        for token, agent in self._doing.items():
            if agent in agents:
                self._caller.elsewhere.discard(token)
            elif token in self._caller.calling:
                self._caller.elsewhere.add(token)
            else:
                self._running[token].cancel()

    async def wait_rollbacks_known(self) -> None:
        """Return when the ledger knows of all rollbacks, so that an epoch may be reported.

        After a rollback to that epoch, nobody would tell the ledger which turns the rollback before has undone.

        Raises:
            StoreError: The ledger does not answer.
        """
        if self._unheard is None:
            return
        try:
            async with asyncio.timeout(ROLLBACK_TOLD_SECONDS):
                await self._heard.wait()
        except TimeoutError:
            why = "it does not answer, and must learn of the last rollback before another epoch commits"
            raise StoreError("put", "effect ledger", why) from None

    async def prune(self, oldest: int) -> int:
        """Delete entries that are not needed if no older epoch than this is kept. Returns how many were deleted."""
        # The ledger must know of all rollbacks first. Otherwise it could delete entries that a rollback has made
        # necessary again.
        await self._reopen()
        if dead := {letter.message.turn_id for host in self._hosts for letter in host.letters.all()}:
            # The retry of a dead letter must find the calls that it began: they may have been carried out.
            oldest = await self.search(lambda view: view.first_closed(dead, oldest))
        return await self._ledger.ask(lambda: self.backend.prune(oldest, self._ledger.fence()))

    def committed(self, epoch: int) -> None:
        """See `Part`."""
        if self._places.partial:
            self.spawn(self._places.read_ended())

    def expire(self, oldest: int, *, keys: bool = False) -> None:
        """No older epoch than this is kept. See `participant.effects.ledger.EffectLedger.expire`."""
        expire = self.extras.expire
        if expire is None or (self._expiring is not None and not self._expiring.done()):
            return
        incarnation = self._fence().incarnation

        async def unless_rolled_back() -> None:
            if self._unheard is None and self._fence().incarnation == incarnation:
                await expire(oldest, self._ledger.fence(), **({"keys": True} if keys else {}))

        self._expiring = self._begun(self._guarded(self._ledger.ask(unless_rolled_back)))

    def turn_parked(self) -> None:
        """A turn here waits for a decision, which may be made at any participant."""
        self.look()

    async def entries(self, states: Sequence[State] = (State.CLAIMED,)) -> list[Entry]:
        """Entries of the ledger in these states."""
        found = await self._ledger.ask(lambda: self.backend.entries(states))
        return [entry for entry in found if entry.kind is not Kind.TRAIL]

    async def open_entries(self) -> list[Entry]:
        """Open questions, and steps in doubt or under way.

        A step whose end is known is included as long as one of its calls still runs.
        """
        found = await self.entries()
        known = {entry.token for entry in found}
        for token in dict.fromkeys(self._hanging.values()):
            entry = None if token in known else await self.entry(token)
            if entry is not None:
                found.append(entry)
        return found

    async def in_doubt(self, agents: Collection[str]) -> tuple[DoubtfulStep, ...]:
        """See `Steps.in_doubt`."""
        return tuple(
            DoubtfulStep(step=entry.name, ordinal=entry.ordinal, token=entry.token, shown=entry.shown)
            for entry in await self.entries()
            if entry.kind is Kind.STEP and entry.agent in agents and entry.token not in self._running
        )

    async def entry(self, token: str) -> Entry | None:
        """The ledger's entry with this token; None: there is none."""
        return await self._ledger.ask(lambda: self.backend.entry(token))

    @property
    def running(self) -> Container[str]:
        """Tokens of steps that run here now."""
        return self._running.keys()

    async def settle(
        self, token: str, state: State, value: object = None, schema: Schema | None = None
    ) -> Claimed | Known:
        """Record an operator's decision on a step: `DONE` with its result, or `RELEASED` if it did not happen.

        Raises:
            Refused: There is no such step, or it runs now.
            Unsavable: The result does not have the type that the step returns.
        """
        if token in self._running and (token not in self._late or self._waiters.get(token)):
            raise Refused(
                "under-way", f"step {token[:64]!a} is being done here; wait for its end, or give the step a timeout=..."
            )
        data = encode_given(schema, value, "result") if state is State.DONE else b""
        settled = await self._ledger.ask(lambda: self.backend.settle(token, self._ledger.fence(), state, result=data))
        if token in self._late and not self._waiters.get(token):
            # A turn that comes to this step must not wait for its old call any more.
            self._let_go(token)
        return settled

    async def accept(self, token: str, intent: bytes) -> Known:
        """An operator accepts the recorded result of a step that has diverged.

        Raises:
            Refused: There is no such step, or it has no result.
        """
        return await self._ledger.ask(lambda: self.backend.accept(token, self._ledger.fence(), intent))

    @property
    def busy(self) -> bool:
        """Whether something is being written to the ledger that no turn waits for."""
        return bool(self._others)

    def stop(self) -> None:
        """Cancel what runs, and begin nothing new. This process may not have any effect any more."""
        self._closed = self._ledger.closed = True
        for task in (*self._running.values(), *self._hanging):
            task.cancel()
        if self._looking is not None:
            self._looking.cancel()

    async def close(self) -> None:
        """Cancel what runs, and close the ledger."""
        self.stop()
        tasks: list[asyncio.Task[Any]] = [*self._running.values(), *self._hanging]
        if self._looking is not None:
            tasks.append(self._looking)
        if tasks:
            await asyncio.wait(tasks)
        if self._others:
            # If these writes are lost, entries are only kept for longer than needed.
            _, late = await asyncio.wait(set(self._others), timeout=_CLOSE_SECONDS)
            for task in late:
                task.cancel()
        await self.backend.aclose()

    def statistics(self) -> dict[str, int]:
        """Counters since the start, and the number of steps that run now."""
        return {
            **self._caller.counts,
            "steps_replayed": self._caller.counts["steps_replayed"] + self.questions.replayed,
            **self.extras.statistics(),
            "steps_running": len(self._running),
            "questions_asked": self.questions.asked,
            "questions_open": len(self.questions.awaited),
            "ledger_retries": self._ledger.retries,
        }

    # --- steps --------------------------------------------------------------------------------------------------------

    async def _step(self, context: Context, calls: TurnSteps, call: StepCall, begun: Begun) -> Any:  # noqa: ANN401 - the step's own type
        host = self._begin(context, calls, call)
        token = call.place
        try:
            if host.beginning:
                token = await self._past_failures(host, context, calls, call)
            run = run_of(context)
            finished = host.journals.get(context.turn_id, {}).get(call.position)
            if finished is not None and run.looks_further(begun):
                finished = None
            if finished is not None:
                self._caller.counts["steps_replayed"] += 1
            while finished is None:
                if run.cancellation is not None and run.holds(begun):
                    await self._hold(host, context, calls, call, begun)
                token, unclear = call.place, ""
                if host.undone is not None:
                    token, unclear = await self._places.token(host, context, call)
                    calls.come_to(call.place, token)
                run.raise_recorded(begun)
                if calls.recorded:
                    finished = await self._keyed_otherwise(host, context, calls, call, token)
                if finished is None and run.is_new(call):
                    await self.left_over.check(host, context, begun, call, token)
                if run.in_ledger or context.closed or calls.parking is not None or run.too_early:
                    await run.keep(durable=False)
                try:
                    finished = finished or await self._finished(host, context, calls, call, token, unclear)
                except NameTaken:
                    self._take_longer_name(host, context, calls, call, token)
                    continue
                if finished.state != State.DONE and await self._begun_anew(host, context, calls, call, finished):
                    finished = None
            if finished.intent != call.intent:
                await self._accept_divergence(context, calls, call, token, finished.shown, begun)
            undone = finished.reason and misses_calls(context, finished, taken_over=token != call.place)
            if call.again and (undone or finished.intent != call.intent):
                call.inside = self._inside(host, context, call, token)
                return await asyncio.get_running_loop().create_task(self._caller.run_again(context, call, token))
            if undone:
                call.inside = self._inside(host, context, call, token)
                await asyncio.get_running_loop().create_task(self._caller.call_again(context, call, token))
            calls.result_bytes += len(finished.result)
            if calls.result_bytes > TURN_RESULTS_BYTES_MAX:
                raise LimitExceeded(
                    f"agent {host.id}: with step {call.name} the results of this turn have more than "
                    f"{TURN_RESULTS_BYTES_MAX} bytes; spread the work over several turns"
                )
            self._keep(host, context, call, finished)
            result = outcome_of(finished, call.result, host.id)
            return result if call.codec is None else call.codec.decode(result)
        except asyncio.CancelledError:
            # After a rollback the turn comes to the step again, and so the step goes on.
            cancelled = top_of(context).cancelled
            if (token in self._repeatable and (cancelled or not context.closed)) or (
                cancelled and token in self._caller.inner
            ):
                self._stop(token)
            elif cancelled:
                self.stopper.abandon(token, repeatable=call.repeatable)
            raise
        finally:
            self._leave(context, calls)

    async def _hold(self, host: AgentHost, context: Context, calls: TurnSteps, call: Call, begun: Begun) -> None:
        """See `Run.holds`. The call keeps what an earlier run has begun at its place, and takes no result of another turn."""
        run = run_of(context)
        if call.position in run.tokens:
            calls.come_to(call.place, (await self._places.token(host, context, call))[0])
        if run.holds(begun):
            await run.hold(begun)

    def _stop(self, token: str) -> None:
        if token in self._running and all(context.closed for context, _ in self._waiters.get(token, ())):
            self.stopper.stop(token, self._running[token])
            self._let_go(token)

    def _take_longer_name(
        self, host: AgentHost, context: Context, calls: TurnSteps, call: StepCall, taken: str
    ) -> None:
        calls.tokens.pop(taken, None)
        call.name = with_class(call.name, call.owner)
        call.place = self._place(host, context, call)
        calls.tokens[call.place] = None
        calls.asked.add(call.position)
        run_of(context).note(call)

    async def _keyed_otherwise(
        self, host: AgentHost, context: Context, calls: TurnSteps, call: Call, token: str
    ) -> FinishedStep | None:
        """Find a finished call in the turn's journal whose key newer code has added or removed.

        This is needed if the effect ledger at hand does not know the call. None: there is no such call.
        """
        journal = host.journals.get(context.turn_id, {})
        alike = calls.recorded.get((call.kind, call.name, call.intent, not call.key), ())
        found = next((journal[each] for each in alike if each in journal and each not in calls.asked), None)
        if found is None:
            return None
        calls.asked.add(found.position)
        if await self.entry(token) is not None:
            return None
        if not context.closed:
            # The caller adds it again, at its new position.
            journal.pop(found.position, None)
        return found

    async def _finished(
        self, host: AgentHost, context: Context, calls: TurnSteps, call: StepCall, token: str, unclear: str
    ) -> FinishedStep:
        """Return the step's recorded end, or do the step."""
        task = self._running.get(token)
        joins = task is not None
        if task is None:
            name = with_class(call.name, call.owner) if call.key else ""
            longer = name and self._token_at(host, context, (call.kind, name, 0, call.key), 0)
            call.inside = self._inside(host, context, call, token)
            work = self._caller.perform(
                host.id, context, call, token, unheard=host.unheard, unclear=unclear, longer=longer
            )
            task = self._begin_step(token, call, work)
        elif token in self._late and call.idempotent:
            # An earlier attempt of the turn has given this call up, so it may hang.
            call.inside = self._inside(host, context, call, token)
            again = self._caller.make_again(host.id, context, call, token)
            task = self._begin_step(token, call, self._first(token, task, again))
        self._late.discard(token)
        # The agent may have been renamed since the step began, so note its current name.
        self._doing[token] = host.id
        self._caller.elsewhere.discard(token)
        waiter, run = (context, calls), run_of(context)
        waiters = self._waiters.setdefault(token, [])
        waiters.append(waiter)
        if token in self._pausing:
            calls.waiting += 1
            self.note_waiting(context, calls)
        # The turn may be cancelled, but the step must go on. `asyncio.shield` would take two more callbacks.
        ended: asyncio.Future[None] = task.get_loop().create_future()
        self._ends[task].append(ended)
        try:
            await ended
        except asyncio.CancelledError:
            task.add_done_callback(functools.partial(run.ended_late, call))
            raise
        finally:
            waiters.remove(waiter)
            if token in self._pausing:
                calls.waiting -= 1
        if joins and task.cancelled() and call.idempotent and not (self._closed or context.closed):
            # It was made of steps, and has ended with the run that began it.
            return await self._finished(host, context, calls, call, token, unclear)
        finished = task.result()
        if joins and call.key and (known := await self.entry(token)) is not None:
            self._caller.check_owner(host.id, call, known)
        return finished

    def _inside(self, host: AgentHost, context: Context, call: StepCall, token: str) -> str:
        """See `StepCall.inside`. It is the same in each round, so that a retry finds the inner steps that were done."""
        if token == call.place and round_of(host.journals.get(context.turn_id, {}), call.position):
            return self._token_at(host, context, call.position, 0)
        return token

    def _begin_step(
        self, token: str, call: StepCall, work: Coroutine[Any, Any, FinishedStep]
    ) -> asyncio.Task[FinishedStep]:
        task = asyncio.get_running_loop().create_task(work, name=f"step {call.name}")
        self._running[token], self._ends[task] = task, []
        if call.repeatable:
            self._repeatable.add(token)
        task.add_done_callback(functools.partial(self._performed, token))
        return task

    def _let_go(self, token: str) -> None:
        task = self._running.pop(token)
        self._repeatable.discard(token)
        self._late.discard(token)
        self._doing.pop(token, None)
        self._waiters.pop(token, None)
        self._hang(task, token)

    def _hang(self, task: asyncio.Task[FinishedStep], token: str) -> None:
        self._hanging[task] = token
        task.add_done_callback(self._hanging.pop)

    async def _first(
        self, token: str, hanging: asyncio.Task[FinishedStep], again: Coroutine[Any, Any, FinishedStep]
    ) -> FinishedStep:
        """Wait for a call that may hang, or for its repetition, whichever ends first. The old call is not cancelled."""
        self._hang(hanging, token)
        made = asyncio.get_running_loop().create_task(again)
        try:
            await asyncio.wait({hanging, made}, return_when=asyncio.FIRST_COMPLETED)
            if hanging.done() and not hanging.cancelled() and hanging.exception() is None:
                return hanging.result()
            return await made
        finally:
            made.cancel()

    async def _pause(self, token: str, ns: int) -> None:
        """Pause between two attempts of a step. Turns that await it count as waiting meanwhile."""
        if ns <= 0:
            await asyncio.sleep(0)
            return
        self._pausing.add(token)
        for context, calls in self._waiters.get(token, ()):
            calls.waiting += 1
            self.note_waiting(context, calls)
        try:
            await self._ledger.sleep(ns)
        finally:
            self._pausing.discard(token)
            for context, calls in self._waiters.get(token, ()):
                calls.waiting -= 1
                self.note_waiting(context, calls)

    def _performed(self, token: str, task: asyncio.Task[FinishedStep]) -> None:
        for ended in self._ends.pop(task):
            if not ended.done():
                ended.set_result(None)
        if self._running.get(token) is task:
            del self._running[token]
            self._repeatable.discard(token)
            self._doing.pop(token, None)
            self._caller.elsewhere.discard(token)
            self._waiters.pop(token, None)
            self._late.discard(token)
        if not task.cancelled():
            # Mark the error as seen. A turn that awaits the step has it; if the turn has ended, the ledger has the step
            # as in doubt.
            task.exception()

    # --- what diverges ------------------------------------------------------------------------------------------------

    async def _accept_divergence(
        self, context: Context, calls: TurnSteps, call: StepCall | AskCall, token: str, shown: str, begun: Begun | None
    ) -> None:
        """Return if a step that has diverged may take its recorded end.

        Raises:
            StepDiverged: It may not.
        """
        agent = context.self_id
        if call.diverged == "replay":
            return
        known = await self._ledger.ask(lambda: self.backend.entry(token))
        if known is not None and known.accepted == call.intent:
            return
        run = run_of(context)
        if begun is not None and run.cancellation is not None and not run.cancelled:
            await run.hold(begun)  # nobody need decide for a turn that is cancelled
        if call.diverged == "ask" and await self._ask_divergence(context, calls, call, token, shown) == "replay":
            await self._ledger.ask(lambda: self.backend.accept(token, self._ledger.fence(), call.intent))
            return
        raise self._caller.diverged(agent, call, token, shown)

    async def _ask_divergence(
        self, context: Context, calls: TurnSteps, call: StepCall | AskCall, token: str, shown: str
    ) -> object:
        """Ask a person about a step that has diverged. With the answer ``replay``, its recorded end is taken."""
        step = name_of(call)
        question = ask_call(
            context.self_id,
            calls,
            {
                "question": f"step {step} was done, and now wants something else; answer replay to have the recorded end taken",
                "step": step,
                "token": token,
                "recorded": shown,
                "wanted": call.shown,
            },
            answer=Any,
            timeout=None,
            intent=(token, call.intent),
            diverged="replay",
            # This question has a name, so that the agent's own questions keep their places.
            name=in_step(f"diverged {token} {call.intent.hex()}", context.within),
        )
        run = run_of(context)
        run.note(question)
        run.order.insists = True  # what came after this step waits for the person, too
        calls.running -= 1
        try:
            return await self._ask(context, calls, question)
        finally:
            calls.running += 1

    # --- questions ----------------------------------------------------------------------------------------------------

    async def _ask(self, context: Context, calls: TurnSteps, call: AskCall, begun: Begun | None = None) -> Any:  # noqa: ANN401 - the answer's own type
        host = self._begin(context, calls, call)
        token = call.place
        try:
            finished = host.journals.get(context.turn_id, {}).get(call.position)
            while finished is None:
                if begun is not None and run_of(context).holds(begun):
                    await self._hold(host, context, calls, call, begun)
                token, _ = await self._places.token(host, context, call)
                calls.come_to(call.place, token)
                finished = await self._keyed_otherwise(host, context, calls, call, token)
                if finished is None:
                    token, finished = await self.questions.end_of(host, context, calls, call, token)
                if await self._begun_anew(host, context, calls, call, finished):
                    finished = None
            if finished.intent != call.intent:
                await self._accept_divergence(context, calls, call, token, finished.shown, begun)
            self._keep(host, context, call, finished)
            host.questions.pop(token, None)
            return outcome_of(finished, call.answer, host.id)
        except asyncio.CancelledError:
            if top_of(context).cancelled:
                for wording in wordings(token, calls.tokens):
                    self.stopper.withdraw_one(host, wording)
            raise
        finally:
            self._leave(context, calls)

    # --- what others decide -------------------------------------------------------------------------------------------

    def look(self) -> None:
        """Look into a shared ledger now and then, as long as a turn here waits for a person."""
        if self.backend.shared and self._looking is None and not self._closed:
            self._looking = asyncio.get_running_loop().create_task(self._look_again(), context=contextvars.Context())

    async def _look_again(self) -> None:
        try:
            while True:
                await self._ledger.sleep(_LOOK_NS)
                parked = {host.parked.token: host.parked for host in self._hosts if host.parked is not None}
                if not parked and not self.questions.awaited:
                    break
                for token in (*self.questions.awaited, *parked):
                    entry = await self._ledger.ask(functools.partial(self.backend.entry, token))
                    if entry is None:
                        continue
                    self.questions.ended(entry)
                    turn = parked.get(token)
                    if turn is not None and (
                        entry.accepted in {turn.intent, LEFT_OVER}
                        if turn.cause == "diverged"
                        else entry.state is not State.CLAIMED
                    ):
                        self._listener.step_settled(token)
        except (StoreError, ConfigError, FencedError) as error:
            log.info("effect ledger: %s", error)  # the listener has learnt of it
        finally:
            self._looking = None

    async def _reopen(self) -> None:
        unheard = self._unheard
        if unheard is None:
            return
        await self._ledger.ask(lambda: self.backend.reopen(unheard[0], self._ledger.fence()))
        if self._unheard == unheard:
            self._unheard = None
            self._heard.set()

    async def _learn(self, history: History, undone: Expected) -> None:
        await self._reopen()
        # A step of an undone turn goes on, even if the ledger has not yet answered its claim.
        await self._caller.wait_claimed()
        await self._places.learn(history, undone)
        for host in undone.hosts:
            self.stopper.withdraw_orphans(host)

    async def _close_turn(
        self, context: Context, calls: TurnSteps, trail: Trail | None, after: int, incarnation: int
    ) -> None:
        """Tell the ledger that a turn has ended, unless the cluster was rolled back meanwhile.

        After a rollback the turn may run again. If its entries were closed in the later incarnation, they would be
        deleted with the old epochs, and the turn would do its steps once more.
        """
        tokens = tuple(calls.tokens)
        if trail is not None:
            tokens += tuple(await self.trails.close(context, trail, lambda: self._fence().incarnation == incarnation))

        async def close() -> None:
            fence = self._ledger.fence()
            if fence.incarnation == incarnation:
                await self.backend.close_turn(tokens, after, fence)

        if calls.failed and (keep := self.extras.spare) is not None:
            await self._ledger.ask(lambda: keep(tokens, self._ledger.fence()))
        await self._ledger.ask(close)

    # --- turns --------------------------------------------------------------------------------------------------------

    def _begin(self, context: Context, calls: TurnSteps, call: Call) -> AgentHost:
        context.check_open()
        host = cast("AgentHost", context.host)
        if not calls.asked:
            for position, each in host.journals.get(context.turn_id, {}).items():
                calls.recorded.setdefault((each.kind, each.name, each.intent, bool(each.key)), []).append(position)
        position, call.turn_id, call.begun_by = call.position, context.turn_id, self._fence()
        number = round_of(host.journals.get(context.turn_id, {}), position)
        call.place = self._token_at(host, context, position, number)
        calls.tokens[call.place] = None
        calls.asked.add(position)
        calls.running += 1
        if self._waiting:
            self.note_waiting(context, calls)
        return host

    def _place(self, host: AgentHost, context: Context, call: Call, ahead: int = 0) -> str:
        """The token of a call's place, in its current round or a later one."""
        number = round_of(host.journals.get(context.turn_id, {}), call.position) + ahead
        return self._token_at(host, context, call.position, number)

    def _token_at(self, host: AgentHost, context: Context, position: Position, number: int) -> str:
        kind, name, ordinal, key = position
        return round_token(
            effect_token(self._cluster(), host.lineage, context.turn_id, _KINDS[kind], name, ordinal, key), number
        )

    async def _begun_anew(
        self, host: AgentHost, context: Context, calls: TurnSteps, call: Call, end: FinishedStep
    ) -> bool:
        """Move a failed call to its next round, if another message with its key, or an earlier process, has begun that round."""
        if not (call.key or host.beginning) or end.state == State.DONE.value:
            return False
        place = self._place(host, context, call, ahead=1)
        if await self.entry(place) is None or context.closed:
            return False
        self._next_round(host, context, calls, call, end)
        return True

    async def _past_failures(self, host: AgentHost, context: Context, calls: TurnSteps, call: StepCall) -> str:
        """Move a step of an agent's beginning to the first round in which it can succeed. Returns that round's token."""
        while True:
            known = host.journals.get(context.turn_id, {}).get(call.position)
            entry = await self.entry(call.place) if known is None else None
            if entry is not None and entry.state is not State.RELEASED:
                # A call without an end may have happened, so it counts as done.
                known = finished_of(entry if entry.ended else msgspec.structs.replace(entry, state=State.DONE))
            if known is None or context.closed or not in_the_way(known, call):
                return call.place
            self._next_round(host, context, calls, call, known)

    def _next_round(self, host: AgentHost, context: Context, calls: TurnSteps, call: Call, end: FinishedStep) -> None:
        self._keep(host, context, call, end)
        journal = host.journals[context.turn_id]
        next_round(journal, journal[call.position])
        call.place = self._place(host, context, call)
        calls.tokens[call.place] = None

    def _leave(self, context: Context, calls: TurnSteps) -> None:
        calls.running -= 1
        if calls.waiting or self._waiting:
            self.note_waiting(context, calls)

    def note_waiting(self, context: Context, calls: TurnSteps) -> None:
        """Update which turns only wait."""
        if calls.waiting and calls.waiting == calls.running and not context.closed:
            self._waiting[context] = None
        else:
            self._waiting.pop(context, None)

    def _keep(self, host: AgentHost, context: Context, call: Call, finished: FinishedStep) -> None:
        """Add a finished step to the journal of its turn, which cuts save."""
        position = finished.position
        if host.history is None:
            finished = msgspec.structs.replace(finished, began=0, ended=0)
        if (finished.message_id, position) != (context.turn_id, call.position):
            # Another turn has done this step.
            finished = msgspec.structs.replace(
                finished, message_id=context.turn_id, name=call.name, ordinal=call.ordinal, key=call.key
            )
            position = finished.position
        if not context.closed and call.turn_id == context.turn_id:
            host.journals.setdefault(context.turn_id, {})[position] = finished

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Do something in the background that no turn waits for."""
        return self._begun(self._guarded(coroutine))

    def _begun(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        if self._closed:
            coroutine.close()
            return None
        task = asyncio.get_running_loop().create_task(coroutine, context=contextvars.Context())
        self._others.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[None]) -> None:
        self._others.discard(task)
        if not task.cancelled():
            task.exception()  # the listener has learnt of errors that matter

    async def _guarded(self, coroutine: Coroutine[Any, Any, None]) -> None:
        try:
            await coroutine
        except (StoreError, ConfigError, FencedError, Refused) as error:
            # The listener has learnt of errors that matter.
            log.info("effect ledger: %s", error)
