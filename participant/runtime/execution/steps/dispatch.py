"""Leads each step and question of a turn to its end: reads what is known, asks the table, and does what that says.

The table is `participant.agents.steps.table`. Nothing here decides whether a step has happened.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final, assert_never, cast

import msgspec

from participant.agents.context import Context
from participant.agents.failures.failed_steps import next_round, round_of
from participant.agents.hosting.host import AgentHost
from participant.agents.steps.arguments import spelled_with_repr, without_empty_parts
from participant.agents.steps.courses import at_end
from participant.agents.steps.errors import decode_error
from participant.agents.steps.nested import top_of
from participant.agents.steps.options import ask_call, step_call
from participant.agents.steps.rules import AskCall, Call, StepCall, StepUndecided, TurnSteps, outcome_of
from participant.agents.steps.table import (
    COPYING,
    Ask,
    Copy,
    Do,
    Facts,
    Move,
    Need,
    Park,
    Raised,
    Recorded,
    Resolve,
    Reuse,
    Source,
    Spelling,
    before_commit,
    decide,
    name_of,
)
from participant.effects.entries import Kind, State, effect_token, in_step, intent_digest, round_token
from participant.effects.ledger import Claimed, Known
from participant.runtime.execution.replay.begun import Begun
from participant.runtime.execution.replay.mishaps import course_so_far
from participant.runtime.execution.replay.run import Run, run_of
from participant.runtime.execution.steps.beside import is_settled_meanwhile
from participant.runtime.execution.steps.gate import StepGate, StepSuspended
from participant.runtime.execution.steps.inner import misses_calls
from participant.runtime.execution.steps.running import RunningStep
from protocol.control.gaps import NO_GAPS
from protocol.epochs.course import IN_DOUBT, RAN, Course, without_course
from protocol.errors import LimitExceeded
from protocol.limits import TURN_RESULTS_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from participant.agents.replay.history import Made
    from participant.effects.entries import Entry
    from participant.runtime.execution.steps.attempts import StepCaller
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.places import Places
    from participant.runtime.execution.steps.questions import Questions
    from participant.runtime.execution.steps.running import Runner, RunningSteps
    from participant.runtime.execution.steps.thread_slots import Slot
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.ids import ClusterIdentity
    from protocol.undo.records import Effect  # noqa: TC004 - `_Way` is never decoded, and few programs use undo

_KINDS: Final = {kind.value: kind for kind in Kind}
_NO_JOURNAL: Final[dict[Position, FinishedStep]] = {}


class _Way(msgspec.Struct):
    """One call on its way to its end."""

    host: AgentHost
    context: Context
    calls: TurnSteps
    run: Run
    begun: Begun
    call: Call
    token: str = ""
    """The one that it has, as far as that is known."""
    facts: Facts | None = None
    """None: it certainly has no past."""
    claimed: Known | None = None
    undone: tuple[Effect, bool] | None = None
    """See `participant.agents.undo.keeper.Keeper.undone_step`."""


class Dispatcher:
    """Serves all turns of one participant."""

    def __init__(
        self,
        runner: Runner,
        ledger: LedgerClient,
        places: Places,
        running: RunningSteps,
        gate: StepGate,
        caller: StepCaller,
        questions: Questions,
        cluster: Callable[[], ClusterIdentity],
    ) -> None:
        self._runner = runner
        self._ledger = ledger
        self._places = places
        self._running = running
        self._gate = gate
        self._caller = caller
        self._questions = questions
        self._cluster = cluster
        self.gaps = NO_GAPS
        """As the coordinators have told them."""

    async def lead(self, context: Context, calls: TurnSteps, run: Run, begun: Begun, call: Call) -> Any:  # noqa: ANN401 - the call's own type
        """Return what a step or a question returns, or raise what it raises."""
        context.check_open()
        host: AgentHost = context.host  # type: ignore[assignment]  # `cast` is a call, and each step comes here
        way, position = _Way(host, context, calls, run, begun, call), call.position
        call.turn_id, call.begun_by = context.turn_id, self._ledger.fence()
        may_be_held = run.cancellation or (context.within and run.top.cancellation)
        if host.undo is not None:
            way.undone = host.undo.undone_step(call)
        may_be_known = run.has_past or call.key or host.undone or host.unheard or way.undone
        if may_be_known or may_be_held or host.beginning or self.gaps.open:
            self._enter(way)
        else:
            way.token = call.place = self.token_at(host, context, position, 0)
            calls.tokens[call.place] = None
        calls.asked.add(position)
        calls.running += 1
        if calls.waiting:
            self._runner.note_waiting(context, calls)
        try:
            if host.files is not None and isinstance(call, StepCall):
                await host.files.manager.steps.enter(context, call)
                context.check_open()
                way.facts = way.facts and self._facts(way)
            verdict = decide(call, way.facts)
            while not isinstance(verdict, Recorded):
                try:
                    await (self._do(way, verdict) if isinstance(verdict, Do) else self._act(way, verdict))
                except StepSuspended:
                    way.claimed = None
                except StepUndecided as why:
                    if not await is_settled_meanwhile(run, begun, why, self._ledger):
                        raise
                    self._enter(way)
                verdict = decide(call, self._facts(way) if way.facts else way.claimed)
            end = verdict.end if way.claimed is None else self._with_course(way, way.claimed.entry, verdict.end)
            if (
                isinstance(call, StepCall)
                and (end.reason or call.again or run.cancellation)
                and (again := self._again(way, call, end))
            ):
                result = await _in_own_task(again)
                if call.again:
                    return result
                if (course := end.course) is not None:
                    now = self._ledger.fence().incarnation
                    course = msgspec.structs.replace(course, how=RAN, incarnation=now, runs=course.runs + 1)
                    end = msgspec.structs.replace(end, course=course)
            if host.files is not None:
                await self._put_files_back(way, end)
            return self._outcome(way, end)
        except asyncio.CancelledError:
            self._given_up(way)
            raise
        except StepUndecided as why:
            if why.token == way.token and call.course is not None:
                call.course.how = IN_DOUBT
            raise
        finally:
            try:
                if host.files is not None and isinstance(call, StepCall):
                    await host.files.manager.steps.leave(context, call)
            finally:
                calls.running -= 1
                self._runner.note_waiting(context, calls)

    def token_at(self, host: AgentHost, context: Context, position: Position, number: int) -> str:
        """The token of a position in a turn, for a round."""
        kind, name, ordinal, key = position
        token = effect_token(self._cluster(), host.lineage, context.turn_id, _KINDS[kind], name, ordinal, key)
        return round_token(token, number) if number else token

    # --- reading ------------------------------------------------------------------------------------------------------

    def _enter(self, way: _Way) -> None:
        """Put a call at its place, of which nothing has been read yet."""
        host, context, call = way.host, way.context, way.call
        number = round_of(host.journals.get(context.turn_id, _NO_JOURNAL), call.position)
        way.token = call.place = self.token_at(host, context, call.position, number)
        way.calls.tokens[call.place] = None
        way.facts, way.claimed = self._new_facts(way), None
        key = without_empty_parts(call.key)
        declared = without_empty_parts(call.declared)
        if key != call.key or declared != call.declared:
            way.facts.spelling = Spelling(call.name, key, intent_digest(declared))
        elif (printed := context.message_id.hex()) in call.name or printed.encode() in call.key + call.declared:
            name, spelled = call.name.replace(printed, repr(bytes(context.message_id))), spelled_with_repr
            key, declared = spelled(call.key, context.message_id), spelled(call.declared, context.message_id)
            way.facts.spelling = Spelling(name, key, intent_digest(declared))
        self._facts(way)

    def _new_facts(self, way: _Way) -> Facts:
        host = way.host
        return Facts(
            agent=host.id,
            token_at=partial(self.token_at, host, way.context),
            beginning=host.beginning,
            unheard=[name for name in host.unheard if name not in self.gaps.closed],
            gap=self.gaps.open,
            undone="" if way.undone is None else way.undone[0].token,
        )

    @staticmethod
    def _facts(way: _Way) -> Facts | None:
        """Bring up to date what the run knows without asking the effect ledger."""
        facts, run, begun = way.facts, way.run, way.begun
        if facts is not None:
            facts.failed_before = run.trail.failures > 0
            facts.cancelled = run.is_unaware(begun)
            facts.claimed = way.claimed
            if facts.claimed is None:
                facts.journal = way.host.journals.get(way.context.turn_id, _NO_JOURNAL)
                facts.error, facts.shares_position = run.error_of(begun), run.looks_further(begun)
                facts.has_ended, facts.passes_steps = run.has_ended(begun), run.passes_steps(way.call)
                facts.renamed = run.is_renamed(begun)
        return facts

    async def _read(self, way: _Way, facts: Facts, what: str | Source) -> None:
        host, context, run, call = way.host, way.context, way.run, way.call
        if isinstance(what, str):
            facts.entries[what] = await self._entry(what)
        elif what is Source.TOKEN:
            way.token, facts.unclear = await self._places.token(host, context, call)
            way.calls.come_to(call.place, way.token)
            facts.token, facts.alike = way.token, run.keyed_otherwise(call)
        elif what is Source.UNDONE:
            facts.reuse = await self._reuse(way)
            await run.keep(durable=False)  # the copied result rests on the trail, as a claim does
        elif what is Source.LEFT_OVER:
            await run.stall(way.begun, lambda: not run.passes_steps(call))
            facts.left_over = await self._left_over(host, context, call, list(run.left_over(call)))
        elif not facts.token and call.position in run.tokens:
            # The call keeps what an earlier run has begun at its place, and takes no result of another turn.
            await self._read(way, facts, Source.TOKEN)
        else:
            await run.hold(way.begun)
            facts.entries.clear()

    async def _reuse(self, way: _Way) -> Reuse:
        from participant.runtime.execution.steps.reuse import take_undone

        assert way.undone is not None, "the table asks only then"
        assert isinstance(way.call, StepCall), "questions are asked again"
        return await take_undone(way.context, way.call, way.token, way.undone, self._ledger, self._running)

    async def _entry(self, token: str) -> Entry | None:
        entry = await self._ledger.ask(partial(self._ledger.backend.entry, token))
        if entry is not None and entry.accepted:
            self._questions.resting.decided.add(token)
        return entry

    async def _left_over(self, host: AgentHost, context: Context, call: Call, steps: Iterable[Made]) -> list[Entry]:
        """The entries of those of these steps that were done, or may have been."""
        found, run = [], run_of(context)
        for made in steps:
            journal = host.journals.get(context.turn_id, _NO_JOURNAL)
            number, end = round_of(journal, made.position), journal.get(made.position)
            token = run.tokens.get(made.position) or self.token_at(host, context, made.position, number)
            entry = await self._entry(token)
            if (entry is None or entry.claim_id == COPYING) and end is not None and end.state == State.DONE.value:
                # It was done at another participant. A decision about it needs an entry here.
                fields = {name: getattr(end, name) for name in ("name", "ordinal", "key", "intent", "shown")}
                like = self._ledger.new_entry(host.id, context, call, token)
                traits = msgspec.msgpack.encode(made.traits)
                entry = await self._put(msgspec.structs.replace(like, places=(), traits=traits, **fields), end.result)
            run.cancel_if_over()
            if entry is not None and entry.state in {State.DONE, State.CLAIMED}:
                run.calls.tokens[entry.token] = None
                found.append(entry)
        return found

    async def check_commit(self, host: AgentHost, context: Context, left_over: list[Made]) -> None:
        """Return if a commit may leave these steps behind.

        Raises:
            Parking: It may not.
        """
        commit = step_call(
            host.id, TurnSteps(), lambda: None, (), {},
            name="ctx.commit", retry=None, resolve=None, idempotent=False, intent=(), diverged="refuse",
        )  # fmt: skip
        if (why := before_commit(host.id, commit, await self._left_over(host, context, commit, left_over))) is not None:
            raise why

    # --- acting -------------------------------------------------------------------------------------------------------

    async def _act(self, way: _Way, verdict: Raised | Resolve | Park | Copy | Move | Need | Ask) -> None:
        facts, call = way.facts, way.call
        assert facts is not None, "a call without a past is done"
        match verdict:
            case Need(what):
                await self._read(way, facts, what)
            case Raised(error):
                await self._put_files_back(way, None)
                way.begun.error = error
                raise decode_error(error)
            case Park(why):
                self._caller.counts["steps_in_doubt" if why.cause == "in-doubt" else "steps_diverged"] += 1
                await self._enter_for_decision(way, why.token, facts.journal.get(call.position))
                raise why
            case Resolve(claim):
                # The turn has joined a step that was begun with other arguments. Its own task is going to resolve it.
                await self._do(way, Do(claim.token))
            case Copy(token, result, notes):
                entry = self._ledger.new_entry(way.host.id, way.context, call, token)
                entry.reason = notes
                way.claimed = Known(await self._put(entry, result))
            case Move():
                self._move(way, verdict)
            case Ask(token, end):
                await self._enter_for_decision(way, token, end)
                facts.person_refused = await self._ask_about(way, token, end) != "replay"
                if not facts.person_refused:
                    await self._ledger.ask(
                        lambda: self._ledger.backend.accept(token, self._ledger.fence(), call.intent)
                    )
                facts.entries.clear()
            case _:
                assert_never(verdict)

    async def _do(self, way: _Way, do: Do) -> None:
        """Claim a token, and ask the question or make the call. If the step runs already, wait for that."""
        context, calls, run, call = way.context, way.calls, way.run, way.call
        if run.has_past and self._may_be_closed(way) and run.came_to(way.begun):
            await self._questions.resting.use(way.host.id, do.token)
            run.cancel_if_over()
        if run.order.closed or run.in_ledger or (context.within and run.contexts_to_keep()):
            await run.keep(durable=False)
            if run.holds(way.begun):
                way.facts = way.facts or self._new_facts(way)
                return
        if type(call) is AskCall:
            known = Known(await self._questions.end_of(way.host, context, calls, call, do.token))
        else:
            assert isinstance(call, StepCall), "there are two kinds"
            found = self._running.by_token.get(do.token)
            slot = None
            if found is None and (self._gate.drains or call.needs_thread):
                slot = await self._gate.admit(context, calls, call)
                if do.token in self._running.by_token or (run.top.cancellation and run.holds(way.begun)):
                    # During the wait, a call with the same key has started the step, or the turn was cancelled.
                    if slot is not None:
                        slot.release()
                    way.facts = way.facts or self._new_facts(way)
                    return
            step, ended = self._begin_or_join(way, call, do, found, slot)
            try:
                await ended
            except asyncio.CancelledError:
                step.task.add_done_callback(partial(run.ended_late, call))
                raise
            finally:
                self._running.leave(step, ended)
            if not step.task.done():
                await asyncio.wait({step.task})  # another task factory has put code of its own around it
            if (
                step is found
                and step.task.cancelled()
                and (call.idempotent or step.call.has_steps)
                and not (self._ledger.closed or context.closed)
            ):
                return  # it was made of steps, and has ended with the run that began it
            known = step.task.result()
        way.claimed, way.token = known, known.entry.token
        if way.facts is None and (known.entry.intent != call.intent or not known.entry.ended):
            way.facts = self._new_facts(way)  # the ledger knows of a past after all

    def _begin_or_join(
        self, way: _Way, call: StepCall, do: Do, found: RunningStep | None, slot: Slot | None
    ) -> tuple[RunningStep, asyncio.Future[None]]:
        running, agent = self._running, way.host.id
        if way.host.history is not None:
            # The agent may have come to another effect ledger, which has no claim of an earlier run.
            begun = (
                way.facts is not None and way.run.came_to(way.begun) and not round_of(way.facts.journal, call.position)
            )
            if found is not None:
                call.course = found.call.course
            else:
                call.course = (
                    course_so_far(way.run, call, do.token, begun=begun) if way.facts else Course(token=do.token)
                )
        if found is not None and not (found.unwanted or (found.late and call.idempotent)):
            # The agent may have been renamed since the step began.
            found.agent, found.elsewhere, found.late = agent, False, False
            return found, running.join(found, way.context, way.calls)
        step = RunningStep(agent, do.token, call, slot)
        call.inside = do.token if way.facts is None else self._inside(way, do.token)
        ended = running.join(step, way.context, way.calls)
        if found is not None and found.unwanted:
            running.stop(found)  # the handler has given it up, and tries again by itself
        if found is None or found.unwanted:
            running.start(step, partial(self._caller.perform, way.context, do, way.facts))
        else:
            running.let_go(found)
            running.start(step, lambda _: running.either(found, self._caller.make_again(way.context, do, step)))
        return step, ended

    def _inside(self, way: _Way, token: str) -> str:
        """See `StepCall.inside`. It is the same in each round, so that a retry finds the inner steps that were done."""
        host, context, call = way.host, way.context, way.call
        if token == call.place and round_of(host.journals.get(context.turn_id, _NO_JOURNAL), call.position):
            return self.token_at(host, context, call.position, 0)
        return token

    def _may_be_closed(self, way: _Way) -> bool:
        """Whether the turn's entries may have been closed while it slept, or when a drain suspended it."""
        return way.host.may_have_slept or not self._ledger.backend.shared

    async def _enter_for_decision(self, way: _Way, token: str, end: FinishedStep | None) -> None:
        """A decision about a finished call needs its entry, which may have gone since the turn last ran."""
        if end is None or not self._may_be_closed(way) or token != way.token:
            return
        ledger = self._ledger
        await self._questions.resting.use(way.host.id, token, ended_too=True)
        self._questions.resting.decided.add(token)
        entry = ledger.new_entry(way.host.id, way.context, way.call, token)
        entry.intent, entry.shown, entry.claim_id, entry.result = end.intent, end.shown, COPYING, end.result
        if isinstance(await ledger.ask(lambda: ledger.backend.claim(entry, ledger.fence())), Claimed):
            ended = partial(ledger.backend.end, result=end.result, reason=end.reason)
            await ledger.ask(lambda: ended(token, ledger.fence(), COPYING, State(end.state)))

    async def _put(self, entry: Entry, result: bytes) -> Entry:
        ledger, entry = self._ledger, msgspec.structs.replace(entry, claim_id=COPYING, result=result)
        found = await ledger.ask(lambda: ledger.backend.claim(entry, ledger.fence()))
        if isinstance(found, Claimed):
            end = partial(ledger.backend.end, result=result, reason=entry.reason)
            found = await ledger.ask(lambda: end(entry.token, ledger.fence(), entry.claim_id, State.DONE))
        return found.entry

    def _move(self, way: _Way, to: Move) -> None:
        call = way.call
        way.run.cancel_if_over()
        if to.behind is not None:
            self._keep(way, to.behind)
            journal = way.host.journals[way.context.turn_id]
            next_round(journal, journal[call.position])
        else:
            way.calls.tokens.pop(way.token, None)
            call.name, call.key = to.name, to.key
            way.calls.asked.add(call.position)
            way.run.moved(way.begun)
        self._enter(way)

    async def _ask_about(self, way: _Way, token: str, end: FinishedStep) -> object:
        """Ask a person about a step that has diverged. With the answer ``replay``, its recorded end is taken."""
        context, calls, run, call = way.context, way.calls, way.run, way.call
        step = name_of(call)
        question = ask_call(
            context.self_id,
            calls,
            {
                "question": f"step {step} was done, and now wants something else; answer replay to have the recorded end taken",
                "step": step,
                "token": token,
                "recorded": end.shown,
                "wanted": call.shown,
            },
            answer=Any,
            timeout=None,
            intent=(token, call.intent),
            diverged="replay",
            # This question has a name, so that the agent's own questions keep their places.
            name=in_step(f"diverged {token} {call.intent.hex()}", context.within),
        )
        run.note(question)
        run.order.insists = True  # what came after this step waits for the person, too
        begun = Begun(question.position, question)
        begun.released = True  # a cancellation acts on the step
        calls.running -= 1
        try:
            return await self.lead(context, calls, run, begun, question)
        finally:
            calls.running += 1

    # --- the end ------------------------------------------------------------------------------------------------------

    def _with_course(self, way: _Way, entry: Entry, end: FinishedStep) -> FinishedStep:
        """An end that comes from the effect ledger, with how it came about."""
        if way.host.history is None:
            return end
        seen = way.call.course
        if (
            way.facts is None
            and seen is not None
            and seen.claim == entry.claim_id
            and entry.state is State.DONE
            and not entry.settled
        ):
            # The step has just run, and has written this very course as its last note.
            return msgspec.structs.replace(end, reason=end.reason.rpartition("\n")[0], course=seen.final())
        # A fork finds the original's entry, which has another token.
        own = entry.message_id == way.context.turn_id and (seen is None or seen.token == entry.token)
        reason = without_course(end.reason) if entry.state is State.DONE else end.reason
        course = at_end(seen, entry, self._ledger.fence().incarnation, own=own)
        return msgspec.structs.replace(end, reason=reason, course=course)

    def _again(self, way: _Way, call: StepCall, end: FinishedStep) -> Any:  # noqa: ANN401 - a coroutine, or None
        """What to run if the function of a step that has its end must be called again, for a new result, for its calls, or to catch up."""
        undone = end.reason and misses_calls(way.context, end, taken_over=way.token != call.place)
        if not (undone or way.run.is_cancelled_in(way.begun) or (call.again and end.intent != call.intent)):
            return None
        call.inside = self._inside(way, way.token)
        return (self._caller.run_again if call.again else self._caller.call_again)(way.context, call, way.token)

    async def _put_files_back(self, way: _Way, end: FinishedStep | None) -> None:
        files, context, call = way.host.files, way.context, way.call
        if (
            files
            and isinstance(call, StepCall)
            and not await files.manager.steps.recorded(context, call, way.token, end)
        ):
            call.inside = self._inside(way, way.token)
            await _in_own_task(self._caller.run_again(context, call, way.token))

    def _outcome(self, way: _Way, end: FinishedStep) -> Any:  # noqa: ANN401 - the call's own type
        host, calls, call, facts = way.host, way.calls, way.call, way.facts
        if not isinstance(call, StepCall):
            host.questions.pop(way.token, None)
        else:
            if way.claimed is None:
                self._caller.counts["steps_replayed"] += 1
            calls.result_bytes += len(end.result)
            if calls.result_bytes > TURN_RESULTS_BYTES_MAX:
                raise LimitExceeded(
                    f"agent {host.id}: with step {call.name} the results of this turn have more than "
                    f"{TURN_RESULTS_BYTES_MAX} bytes; spread the work over several turns"
                )
        if facts is not None and end is facts.alike and not way.context.closed:
            host.journals[way.context.turn_id].pop(end.position, None)  # it has another position from now on
        self._keep(way, end)
        result = outcome_of(end, call.result, host.id)
        return call.codec.decode(result) if isinstance(call, StepCall) and call.codec is not None else result

    @staticmethod
    def _keep(way: _Way, end: FinishedStep) -> None:
        """Add a finished call to the journal of its turn, which cuts save."""
        host, context, call = way.host, way.context, way.call
        if host.history is None:
            end = msgspec.structs.replace(end, began=0, ended=0)
        if (end.message_id, end.name, end.ordinal, end.key) != (context.turn_id, call.name, call.ordinal, call.key):
            # Another turn has made it.
            end = msgspec.structs.replace(
                end, message_id=context.turn_id, name=call.name, ordinal=call.ordinal, key=call.key
            )
        if not context.closed and call.turn_id == context.turn_id:
            host.journals.setdefault(context.turn_id, {})[end.position] = end

    def _given_up(self, way: _Way) -> None:
        """The wait for a call was cancelled. After a rollback the turn comes to it again, so nothing changes then."""
        call, top = way.call, cast("Run", top_of(way.context).run)
        cancelled = top.cancelled and not top.undone
        step = self._running.by_token.get(way.token)
        if not isinstance(call, StepCall):
            if cancelled:
                self._questions.withdraw_wordings(way.host, way.token, way.calls.tokens)
        elif cancelled and step is not None and (step.call.repeatable or step.call.has_steps):
            self._running.stop(step)
        elif cancelled:
            self._running.abandon(way.token, repeatable=call.repeatable)
        elif step is not None and step.call.repeatable and not way.context.closed and not way.run.trail.failures:
            # In a later attempt it is not stopped, or a handler that fails only after further steps would never get it.
            step.unwanted = not step.waiters
            way.run.order.when_going_on(partial(self._stop_if_unwanted, step, way.context))

    def _stop_if_unwanted(self, step: RunningStep, context: Context) -> None:
        if step.unwanted and not (context.closed and run_of(context).undone):
            self._running.stop(step)
        step.unwanted = False


async def _in_own_task(function: Coroutine[Any, Any, Any]) -> Any:  # noqa: ANN401 - the step's own
    """Await the function of a step. If that swallows a cancellation, the handler still gets it."""
    task = asyncio.get_running_loop().create_task(function)
    try:
        return await asyncio.shield(task)
    finally:
        task.cancel()
