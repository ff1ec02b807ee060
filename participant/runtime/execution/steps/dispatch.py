"""Drives each step and question to its outcome: gathers facts, consults the decision table, and acts on its verdict.

All decisions about whether a step has happened are in `participant.agents.steps.table`. The facts come from the turn's
journal, which rolls back with the agent, and from the effect ledger, which does not.

A *token* is a step's id in the ledger. It is derived from the step's position in its turn and from its *round*, which
advances when a failed step is retried from a dead letter. A *gap* is a period for which ledger records may be missing.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final, assert_never

import msgspec

from participant.agents.calls.errors import Rejected
from participant.agents.context import Context
from participant.agents.endings.dropped_turns import is_taken_back
from participant.agents.hosting.host import AgentHost
from participant.agents.hosting.running import refuse_lost_change
from participant.agents.replay import variation
from participant.agents.replay.binding import Moment
from participant.agents.replay.events import PersonAsked
from participant.agents.replay.history import decode_traits
from participant.agents.steps.binding import binding_error
from participant.agents.steps.changed_arguments import refuse_lost_argument
from participant.agents.steps.courses import at_end
from participant.agents.steps.errors import decode_error
from participant.agents.steps.failed_steps import next_round, round_of
from participant.agents.steps.nested import top_of
from participant.agents.steps.options import StepOptions, ask_call, step_call
from participant.agents.steps.rules import (
    IN_COMPENSATION,
    AskCall,
    Call,
    Parking,
    StepCall,
    StepDiverged,
    StepUndecided,
    TurnSteps,
    outcome_of,
)
from participant.agents.steps.side_effects import is_side_effect
from participant.agents.steps.spec import spec_of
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
    before_commit,
    before_request,
    decide,
    differs_only_in_bound_values,
    name_of,
)
from participant.agents.steps.unknown_outcomes import ends_attempt
from participant.agents.steps.write_offs import note_reached
from participant.effects.entries import (
    Kind,
    State,
    effect_token,
    in_step,
    plain_name,
    round_token,
    took_effect,
)
from participant.effects.ledger import Claimed, Known
from participant.legacy.digests import legacy_encoding
from participant.runtime.execution.replay.identities import refuse_uncomparable
from participant.runtime.execution.replay.operation import Operation
from participant.runtime.execution.replay.patches import was_asked_without_patch
from participant.runtime.execution.replay.run import HandlerRun, run_of
from participant.runtime.execution.steps.enum_results import refuse_lost_enum
from participant.runtime.execution.steps.gate import StepGate, StepSuspended
from participant.runtime.execution.steps.parking_delay import is_settled_meanwhile
from participant.runtime.execution.steps.running import RunningStep
from participant.runtime.execution.steps.undone_calls import check_ending, misses_calls
from participant.runtime.execution.steps.unsettled_chats import refuse_if_unsettled
from protocol.control.gaps import NO_GAPS
from protocol.epochs.course import IN_DOUBT, RAN, Course, without_course
from protocol.epochs.journal import CHANGED_ARGUMENT, CHANGED_STATE, LOST_ENUM
from protocol.errors import LimitExceeded, Unsavable
from protocol.limits import SPLIT_THE_TURN, TURN_RESULTS_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from participant.agents.replay.history import RecordedCall
    from participant.effects.entries import Entry
    from participant.runtime.execution.permits.permit import Permit
    from participant.runtime.execution.steps.attempts import StepCaller
    from participant.runtime.execution.steps.expired_keys import ExpiredKeys
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.questions import Questions
    from participant.runtime.execution.steps.running import Runner, RunningSteps
    from participant.runtime.execution.steps.thread_slots import Slot
    from participant.runtime.execution.steps.token_lookup import TokenLookup
    from participant.runtime.execution.steps.undone_watch import UndoneWatch
    from protocol.epochs.journal import FinishedStep, Position
    from protocol.ids import ClusterIdentity
    from protocol.undo.records import Effect  # noqa: TC004 - `_CallState` is never decoded, and few programs use undo

_KINDS: Final = {kind.value: kind for kind in Kind}
_NO_JOURNAL: Final[dict[Position, FinishedStep]] = {}


class _CallState(msgspec.Struct):
    """The state of one step or question while it is being dispatched."""

    host: AgentHost
    context: Context
    calls: TurnSteps
    run: HandlerRun
    operation: Operation
    call: Call
    token: str = ""
    """The call's token, as far as it is known yet."""
    facts: Facts | None = None
    """What is known about earlier executions. None on the fast path, where there are none."""
    claimed: Known | None = None
    undone: tuple[Effect, bool] | None = None
    """A matching step from a turn that was undone, and whether the match is certain."""


class Dispatcher:
    """Serves all turns of one participant."""

    def __init__(
        self,
        runner: Runner,
        ledger: LedgerClient,
        places: TokenLookup,
        running: RunningSteps,
        gate: StepGate,
        caller: StepCaller,
        questions: Questions,
        cluster: Callable[[], ClusterIdentity],
        expired_keys: ExpiredKeys,
        undone: UndoneWatch,
    ) -> None:
        self.undone = undone
        self._expired_keys = expired_keys
        self._runner = runner
        self._ledger = ledger
        self._places = places
        self._running = running
        self._gate = gate
        self._caller = caller
        self._questions = questions
        self._cluster = cluster
        self.gaps = NO_GAPS
        """The gaps, as last reported by the coordinators."""

    async def dispatch(
        self, context: Context, calls: TurnSteps, run: HandlerRun, operation: Operation, call: Call
    ) -> Any:  # noqa: ANN401 - the call's own type
        """Execute or replay a step or question, and return its result or raise its error."""
        context.check_open()
        if call.identity is not None and call.identity.has_unknowns:
            refuse_uncomparable(context, call)
        host = context.host
        state = _CallState(host, context, calls, run, operation, call)

        # Phase 1: find the call's token, and wait until the turn may make it.
        self._locate(state)
        calls.running += 1
        if calls.waiting:
            self._runner.update_waiting(context, calls)
        try:
            if host.files is not None and isinstance(call, StepCall):
                await host.files.manager.steps.enter(context, call)
                context.check_open()
                self._facts(state)
            if (run.top if context.within else run).records.exist:
                await self._require_earlier_calls(state)

            # Phase 2: ask the table and do what it says, until the call has an outcome. Each round adds a fact.
            verdict = decide(call, state.facts)
            while not isinstance(verdict, Recorded):
                operation.is_edited &= isinstance(verdict, Need | Copy | Park)  # otherwise it has its verdict
                try:
                    await (self._execute(state, verdict) if isinstance(verdict, Do) else self._act(state, verdict))
                except StepSuspended:
                    state.claimed = operation.step = None  # it stopped before an attempt, so it goes back to the gate
                    run.cancelling.review()
                except StepUndecided as undecided:
                    if not await is_settled_meanwhile(run, operation, undecided, self._ledger):
                        raise
                    self._enter(state)  # an operator's decision has outdated the facts
                verdict = decide(call, self._facts(state) if state.facts else state.claimed)

            # Phase 3: make the ledger agree that the outcome belongs to this call.
            undone = host.undone_effects
            if undone is not None and undone.has_entry_at(call.position_id, call.intent):
                # The journal had the outcome, but the ledger takes it for undone, as when the epoch was committed
                # after a crash. Unless this turn claims the entry, a later equal step would take it and not run.
                await self._places.token(host, context, call)
            outcome = verdict.end
            if state.claimed is not None:
                outcome = self._with_course(state, state.claimed.entry, outcome)
            if call.key and state.facts is not None and outcome is state.facts.alike:
                await self._record_under_added_key(state, outcome)

            # Phase 4: redo what a record cannot replace, and hand the outcome over.
            if isinstance(call, StepCall) and self._must_run_again(state, call, outcome):
                call.nesting_id = self._inside(state, state.token)
                if call.reruns_if_outdated:
                    return await _in_own_task(self._caller.run_again(context, call, state.token))
                outcome = await self._repeat_calls(state, call, outcome)
            if host.files is not None:
                await self._restore_files(state, outcome)
            try:
                return self._outcome(state, outcome)
            except Unsavable as misfit:
                await self._withdraw_if_settled(state, outcome, misfit)
                raise
        except asyncio.CancelledError:
            self._abandoned(state)
            raise
        except StepUndecided as undecided:
            if undecided.token == state.token and call.course is not None:
                call.course.how = IN_DOUBT
            raise
        finally:
            call.token = state.token
            try:
                if host.files is not None and isinstance(call, StepCall):
                    await host.files.manager.steps.leave(context, call)
            finally:
                calls.running -= 1
                self._runner.update_waiting(context, calls)

    def token_at(self, host: AgentHost, context: Context, position: Position, number: int) -> str:
        """Derive the token for a position in a turn and a round number."""
        kind, name, ordinal, key = position
        turn_id = context.first_turn_id if context.first_turn_id and kind == Kind.STEP else context.turn_id
        token = effect_token(self._cluster(), host.lineage, turn_id, _KINDS[kind], name, ordinal, key)
        return round_token(token, number) if number else token

    async def has_begun(self, context: Context, position: Position) -> bool:
        """Whether the function of a turn's step may have been called."""
        number = round_of(context.host.journals.get(context.turn_id, _NO_JOURNAL), position)
        token = self.token_at(context.host, context, position, number)
        if token in self._running.by_token:
            return True
        entry = await self._entry(token)
        return entry is not None and entry.state is not State.RELEASED

    async def last_outcome(self, context: Context, position: Position) -> Entry | RunningStep | None:
        """Return a step of a turn's run if it is still running, and otherwise its ledger entry."""
        host = context.host
        token = self.token_at(host, context, position, 0)
        taken_over = run_of(context).records.step_ids.get(position) or run_of(context).calls.reached.get(position)
        if taken_over and taken_over != token:
            token = taken_over
        elif number := round_of(host.journals.get(context.turn_id, _NO_JOURNAL), position):
            token = round_token(token, number)
        return self._running.by_token.get(token) or await self._entry(token)

    # --- reading ------------------------------------------------------------------------------------------------------

    def _locate(self, state: _CallState) -> None:
        """Give a call its token. Gather facts only if something may keep it from simply being executed."""
        host = state.host
        context = state.context
        run = state.run
        call = state.call
        position = call.position
        call.turn_id = context.turn_id
        call.fencing_token = self._ledger.fence()
        if host.undo is not None:
            state.undone = host.undo.undone_step(call)
        may_have_record = run.records.exist or call.key or host.undone_effects or state.undone or host.in_lifecycle_turn
        may_lack_record = host.unreachable_ledgers or self.gaps.open
        may_be_held = run.cancelling.event or (context.within and run.top.cancelling.event)
        may_overtake = context.within and run.top.records.exist and run.overtaking(call)
        if may_have_record or may_lack_record or may_be_held or may_overtake:
            self._enter(state)
        else:
            # Fast path: nothing is read. If the ledger has an entry after all, the claim returns it.
            state.token = call.position_id = self.token_at(host, context, position, 0)
            state.calls.tokens[call.position_id] = None
        state.calls.asked.add(position)
        note_reached(context, position, call.position_id)

    async def _require_earlier_calls(self, state: _CallState) -> None:
        """Hold a new side effect until the replay has made the agent calls of earlier runs, which it might replace."""
        if _is_new_side_effect(state.run, state.call):
            wanted = f"step {plain_name(state.call.name)}"
            for behind in state.run.runs_at_risk():
                await behind.omissions.require_earlier_calls(Moment.STEP, state.operation, wanted)
            self._facts(state)

    def _enter(self, state: _CallState) -> None:
        """Derive the call's token from its position, and reset its facts."""
        host = state.host
        context = state.context
        call = state.call
        number = round_of(host.journals.get(context.turn_id, _NO_JOURNAL), call.position)
        state.token = call.position_id = self.token_at(host, context, call.position, number)
        state.calls.tokens[call.position_id] = None
        state.facts = self._new_facts(state)
        state.claimed = None
        if not call.repeatable and state.run.cancelling.is_requested:
            state.operation.step = self._running.by_token.get(state.token)  # an earlier run may have started it
        state.facts.spelling = legacy_encoding(call, context.message_id)
        self._facts(state)

    def _new_facts(self, state: _CallState) -> Facts:
        host = state.host
        return Facts(
            agent=host.id,
            token_at=partial(self.token_at, host, state.context),
            lacked_patch=partial(was_asked_without_patch, state.run.records),
            has_later_effects=partial(state.run.unreached.exist, Moment.ASKING_AGAIN),
            beginning=host.in_lifecycle_turn,
            in_compensation=IN_COMPENSATION.get(),
            unheard=[name for name in host.unreachable_ledgers if name not in self.gaps.closed],
            gap=self.gaps.open,
            undone="" if state.undone is None else state.undone[0].token,
        )

    @staticmethod
    def _facts(state: _CallState) -> Facts | None:
        """Refresh the facts that are available without reading the effect ledger."""
        facts = state.facts
        run = state.run
        operation = state.operation
        if facts is not None:
            facts.failed_before = run.history.failures > 0
            facts.cancelled = run.cancelling.is_unaware(operation)
            facts.precedes_cleanup = run.cancelling.precedes_cleanup
            facts.claimed = state.claimed
            if facts.claimed is None:
                facts.journal = state.host.journals.get(state.context.turn_id, _NO_JOURNAL)
                facts.error = run.records.error_of(operation)
                facts.shares_position = run.records.may_share_key(operation)
                facts.has_ended = run.renames.has_ended(operation)
                # The steps of a cleanup follow the cancellation, which itself waits for a step that catches up.
                facts.passes_steps = run.overtaking(state.call) is not None and not run.cancelling.awaits(operation)
                is_edited = facts.precedes_cleanup and facts.passes_steps and run.records.has_other_code
                facts.is_edited = operation.is_edited = is_edited
                facts.renamed = run.renames.is_renamed(operation)
        return facts

    async def _read(self, state: _CallState, facts: Facts, source: str | Source) -> None:
        """Fetch the fact that the table needs: a ledger entry by its token, or one of the other sources."""
        host = state.host
        context = state.context
        run = state.run
        call = state.call
        if isinstance(source, str):
            # A slow ledger holds back further turns, or the whole backlog would pile up here.
            with self._gate.queueing(context):
                entry = facts.entries[source] = await self._entry(source)
            if entry is not None and entry.token == source:
                self._check_key_reuse(state, entry)
        elif source is Source.TOKEN:
            if _may_take_other_result(state):
                self.undone.before_deviation(context)
            with self._gate.queueing(context):
                state.token, facts.unclear = await self._places.token(host, context, call)
            if context.continuation is not None and await self._has_lost_entry(state):
                facts.unclear = (
                    "was running when its workflow was cancelled, and its outcome is no longer recorded, "
                    "so it may or may not have happened"
                )
            state.calls.record_token(call.position_id, state.token)
            facts.token = state.token
            facts.alike = run.records.keyed_otherwise(call)
        elif source is Source.UNDONE:
            facts.reuse = await self._reuse(state)
            await run.store.persist(durable=False)  # the copied result depends on the replay history, like a claim
        elif source is Source.LEFT_OVER:
            behind, step = run.overtaking(call) or (run, call)
            await behind.stall(state.operation, lambda: not behind.is_overtaken_by(step))
            unmatched = list(behind.steps_before(step))
            facts.left_over = await self._unmatched_entries(host, behind.context, call, unmatched)
        elif not facts.token and call.position in run.records.step_ids:
            # Prefer what an earlier run started at this position to a result from another turn.
            await self._read(state, facts, Source.TOKEN)
        else:
            await run.cancelling.hold(state.operation)
            facts.entries.clear()

    async def _has_lost_entry(self, state: _CallState) -> bool:
        """Whether retention or a move has taken the entry of a side effect that a continued workflow had begun."""
        call = state.call
        continuation = state.context.continuation
        assert continuation is not None, "the caller has checked it"
        if not isinstance(call, StepCall) or call.idempotent or call.position not in continuation.running_steps:
            return False
        return state.token not in self._running.by_token and await self._entry(state.token) is None

    def _check_key_reuse(self, state: _CallState, entry: Entry) -> None:
        """Raise `Rejected` if the entry is that of an earlier input with the same, expired idempotency key."""
        # A replayed turn may meet its own old entries, and during a gap it may not know that it is a replay.
        if not (state.run.top.records.exist or state.host.in_lifecycle_turn or self.gaps.open):
            try:
                self._expired_keys.check(state.context, entry, self._ledger.wall_ns())
            except Rejected:
                state.run.top.calls.last_outcomes[state.call.position] = None  # the earlier input has had that effect
                raise

    async def _reuse(self, state: _CallState) -> Reuse:
        from participant.runtime.execution.steps.reuse import take_undone

        assert state.undone is not None, "the table asks only then"
        assert isinstance(state.call, StepCall), "questions are asked again"
        return await take_undone(state.context, state.call, state.token, state.undone, self._ledger, self._running)

    async def _entry(self, token: str) -> Entry | None:
        entry = await self._ledger.ask(partial(self._ledger.backend.entry, token))
        if entry is not None and entry.accepted:
            self._questions.dormant_entries.decided.add(token)
        return entry

    async def _unmatched_entries(
        self, host: AgentHost, context: Context, call: Call, steps: Iterable[RecordedCall]
    ) -> list[Entry]:
        """Return the ledger entries of those unmatched steps that ran, or may have."""
        entries = []
        run = run_of(context)
        for record in steps:
            journal = host.journals.get(context.turn_id, _NO_JOURNAL)
            number = round_of(journal, record.position)
            outcome = journal.get(record.position)
            token = run.records.step_ids.get(record.position) or self.token_at(host, context, record.position, number)
            entry = await self._entry(token)
            if (entry is None or entry.claim_id == COPYING) and outcome is not None and took_effect(outcome):
                # It was done at another participant. A decision about it needs an entry here.
                fields = {name: getattr(outcome, name) for name in ("name", "ordinal", "key", "intent", "shown")}
                template = self._ledger.new_entry(host.id, context, call, token)
                template.payload = outcome.action_arguments
                if outcome.state == State.RESULT_LOST:
                    template.reason = outcome.reason
                traits = msgspec.msgpack.encode(record.traits)
                entry = await self._copy_result(
                    msgspec.structs.replace(template, places=(), traits=traits, **fields), outcome.result
                )
            run.cancel_if_over()
            if entry is not None and (entry.state is State.CLAIMED or took_effect(entry)):
                run.calls.tokens[entry.token] = None
                entries.append(entry)
        return entries

    async def check_commit(self, host: AgentHost, context: Context, left_over: list[RecordedCall]) -> None:
        """Check that a commit may skip these steps, which an earlier run executed and this run has not reached.

        Raises:
            Parking: An operator has to decide first.
        """
        commit = _placeholder(host, "ctx.commit")
        parking = before_commit(host.id, commit, await self._unmatched_entries(host, context, commit, left_over))
        if parking is not None:
            raise parking

    async def check_request(self, run: HandlerRun, operation: Operation | None, wanted: str) -> None:
        """Before the new agent call or send `wanted`, wait until the turn has reached the steps of its earlier runs.

        Raises:
            Parking: It does not reach one of them, so an operator has to decide first.
        """
        if run.top.cancelling.event is not None or not any(run.unreached.steps(Moment.CALL)):
            return
        await run.stall(operation, lambda: not any(run.unreached.steps(Moment.CALL)))
        run.cancel_if_over()
        host = run.context.host
        request = _placeholder(host, "ctx.send" if operation is None else "ctx.call")
        unreached = list(run.unreached.steps(Moment.CALL))
        left_over = await self._unmatched_entries(host, run.context, request, unreached)
        if (parking := before_request(host.id, request, wanted, left_over)) is not None:
            raise parking

    # --- acting -------------------------------------------------------------------------------------------------------

    async def _act(self, state: _CallState, verdict: Raised | Resolve | Park | Copy | Move | Need | Ask) -> None:
        facts = state.facts
        call = state.call
        assert facts is not None, "a call without facts is always executed"
        match verdict:
            case Need(source):
                await self._read(state, facts, source)
            case Raised(error):
                await self._restore_files(state, None)
                state.operation.error = error
                raise decode_error(error)
            case Park(parking) if _keeps_record(state, parking):
                facts.is_same_action = True
                # In a loop over a set, the record may belong to a later call. That one then stops the turn.
                matcher = state.run.records.matcher
                matcher.lend(matcher.earlier[call.position])
            case Park(parking):
                if parking.token == state.token and isinstance(call, StepCall):
                    state.run.top.calls.started[call.position] = call.traits  # an earlier run has claimed it
                entry = facts.entries.get(parking.token)
                incarnation = self._ledger.fence().incarnation
                if isinstance(parking, StepDiverged) and _has_other_input(state.run, entry, incarnation):
                    parking.blame_rollback()
                elif _varies(state, parking):
                    variation.blame(parking, call, state.run.records.code_version)
                self._caller.counts["steps_in_doubt" if parking.cause == "in-doubt" else "steps_diverged"] += 1
                await self._enter_for_decision(state, parking.token, facts.journal.get(call.position))
                raise parking
            case Resolve(claim):
                # The turn joined a step that was started with other arguments. That step's task will resolve it.
                await self._execute(state, Do(claim.token))
            case Copy(token, result, notes, action_arguments):
                entry = self._ledger.new_entry(state.host.id, state.context, call, token)
                entry.reason = notes
                entry.payload = action_arguments or entry.payload
                state.claimed = Known(await self._copy_result(entry, result))
            case Move():
                self._move(state, verdict)
            case Ask(token, outcome):
                await self._enter_for_decision(state, token, outcome)
                facts.person_refused = await self._ask_about(state, token, outcome) != "replay"
                if not facts.person_refused:
                    await self._ledger.ask(
                        lambda: self._ledger.backend.accept(token, self._ledger.fence(), call.intent)
                    )
                facts.entries.clear()
            case _:
                assert_never(verdict)

    async def _execute(self, state: _CallState, do: Do) -> None:
        """Claim a token, and ask the question or make the call. Put the ledger's entry into `state.claimed`.

        Each wait may outdate the verdict. This then returns without an entry, and the table decides again.
        """
        context = state.context
        run = state.run
        call = state.call

        # Phase 1: what earlier runs did goes before anything new.
        if state.host.undone_effects is not None and _is_first_execution(state, do):
            self.undone.before_new_effect(context)
        if run.records.exist:
            await self._let_replay_catch_up(state, do.token)
        workflow = run.top.workflow if context.within else run.workflow
        if workflow is not None and workflow.guard.edits.missing and _is_new_action(run, call):
            # Edited code has skipped a recorded wait, which may have been the approval of this step.
            is_read = not is_side_effect(call.traits)
            await workflow.guard.before_new(f"run step {plain_name(call.name)}", state.operation, is_read=is_read)

        # Phase 2: prepare the ledger for the claim.
        if run.records.exist and self._may_be_closed(state) and run.records.reached_before(state.operation):
            await self._reopen_entry(state, do.token)
        if run.sequencer.closed or run.store.in_ledger or (context.within and run.store.contexts_to_persist()):
            # Write the replay history before the claim, whose sync makes both durable.
            await run.store.persist(durable=False)
            if run.cancelling.holds(state.operation):
                self._leave_fast_path(state)
                return

        # Phase 3: act.
        if isinstance(call, StepCall):
            known = await self._run_step(state, call, do)
        else:
            known = await self._ask_question(state, do.token)
        if known is None:
            return

        # Phase 4: the entry may be that of an earlier execution, which the table must compare with this call.
        if known.entry.closed_after >= 0:
            self._check_key_reuse(state, known.entry)
        state.claimed = known
        state.token = known.entry.token
        if state.host.open_effects and known.entry.ended:
            state.host.open_effects.pop(state.token, None)
        if state.facts is None and not _is_own_outcome(known.entry, call):
            self._leave_fast_path(state)

    def _leave_fast_path(self, state: _CallState) -> None:
        """Have the table decide from facts from now on."""
        state.facts = state.facts or self._new_facts(state)

    async def _let_replay_catch_up(self, state: _CallState, token: str) -> None:
        """Hold a step that an earlier run has abandoned, since the handler may have compensated for it."""
        run = state.run
        if (running := self._running.by_token.get(token)) is not None:
            # The turn may end before it joins the step. Its history must still count the execution in progress.
            state.call.course = running.call.course
        if state.call.timeouts:
            await run.let_timeouts_expire(state.operation, state.call.timeouts)
        if run.cancelling.event is None and run.history.may_abandon_again(state.operation.position):
            await run.stall(state.operation, lambda: not run.history.ahead)
            run.cancel_if_over()

    async def _reopen_entry(self, state: _CallState, token: str) -> None:
        """Put an entry that was closed during a sleep or a drain back into use."""
        has_entry = await self._questions.dormant_entries.use(state.host.id, token)
        if state.facts is not None:
            state.facts.unclaimed = "" if has_entry else token  # saves a second lookup before the claim
        state.run.cancel_if_over()

    async def _ask_question(self, state: _CallState, token: str) -> Known:
        """Ask a question in place of its earlier wording, if it has one, and wait for the answer."""
        host = state.host
        assert isinstance(state.call, AskCall), "a call is a step or a question"
        if (replaced := state.operation.replaced_question) is not None:
            self._questions.withdraw_replaced(host, self.token_at(host, state.context, replaced, 0), token)
        return Known(await self._questions.outcome_of(host, state.context, state.calls, state.call, token))

    async def _run_step(self, state: _CallState, call: StepCall, do: Do) -> Known | None:
        """Start a step, or join it if it runs already, and wait for its end. None: the table must decide again."""
        context = state.context
        run = state.run
        # Checked only here, so that a recorded result is still replayed after the function's parameters change.
        keywords = (*call.keywords, "token") if call.wants_token else call.keywords
        if mismatch := binding_error(call.function, len(call.arguments), keywords):
            raise TypeError(f"step {name_of(call)} cannot be called with these arguments: {mismatch}")

        if run.top.context.is_conversation and not do.doubt:
            await refuse_if_unsettled(state.host, call, do.token, self._ledger, self._running.by_token)
            run.cancel_if_over()
            if run.top.cancelling.event is not None and run.cancelling.holds(state.operation):
                self._leave_fast_path(state)
                return None

        existing = self._running.by_token.get(do.token)
        slot = None
        permit = None
        if existing is None:
            needs_gate = self._gate.drains or self._gate.controls or call.needs_thread or call.demand
            slots = self._gate.step_slots
            if not needs_gate and len(slots.held) < slots.uncontended_below:
                slots.held[id(call)] = None  # `take_if_uncontended`, without the cost of a call
            elif (admitted := await self._pass_gate(state, call, do.token)) is not None:
                permit, slot = admitted
            else:
                self._leave_fast_path(state)
                return None

        # The step has its own task, so that it records its outcome even if this wait is cancelled.
        step, ended = self._begin_or_join(state, call, do, existing, slot, permit)
        if not call.repeatable:
            state.operation.step = step
            if state.host.open_effects is not None:
                state.host.open_effects[do.token] = spec_of(call.function).is_declared_effect
        if step.call.nesting_id != call.position_id:
            note_reached(context, call.position, step.call.nesting_id)
        started = (run.top.calls if context.within else state.calls).started
        started[call.position] = call.traits  # if the turn fails from here on, it may be half done
        if call.bound_values is not None:
            call.bound_values.step_starts()
        try:
            await ended
        except asyncio.CancelledError:
            step.task.add_done_callback(partial(run.failures.ended_late, call))
            raise
        finally:
            self._running.leave(step, ended)
            if call.bound_values is not None:
                call.bound_values.step_ends()
        if not step.task.done():
            await asyncio.wait({step.task})  # another task factory has wrapped the coroutine

        if step is existing and step.task.cancelled():
            may_have_nested_steps = call.idempotent or step.call.has_steps
            if may_have_nested_steps and not (self._ledger.closed or context.closed):
                return None  # it was cancelled with the run that started it, and this run still wants it
        try:
            return step.task.result()
        except Exception as error:
            if not step.doubt.attempts:
                started.pop(call.position, None)
            elif ends_attempt(context, step.call, error):
                state.operation.hidden_error = error
            raise

    async def _pass_gate(
        self, state: _CallState, call: StepCall, token: str
    ) -> tuple[Permit | None, Slot | None] | None:
        """Wait for the permit and the thread that a step needs. Return None if it must not start after all."""
        context = state.context
        run = state.run
        permit = None
        if call.demand is None:
            slot = await self._gate.admit(context, state.calls, call)
        else:
            permit, slot = await self._gate.admit_limited(context, state.calls, call)

        # A paused step leaves the gate so that its turn can be cancelled, not in order to start.
        awaits_cancellation = self._gate.controls is not None and run.cancelling.outruns_cancellation(state.operation)
        was_started = token in self._running.by_token  # by a call with the same key
        was_cancelled = run.top.cancelling.event is not None and run.cancelling.holds(state.operation)
        if not (awaits_cancellation or was_started or was_cancelled):
            return permit, slot
        self._gate.release(call, slot)
        if permit is not None:
            permit.release()
        if awaits_cancellation:
            await run.top.stall(state.operation, lambda: context.cancelled)
            run.cancel_if_over()
        return None

    def _begin_or_join(
        self,
        state: _CallState,
        call: StepCall,
        do: Do,
        existing: RunningStep | None,
        slot: Slot | None,
        permit: Permit | None,
    ) -> tuple[RunningStep, asyncio.Future[None]]:
        running = self._running
        agent = state.host.id
        if state.host.history is not None:
            # The agent may have moved to another effect ledger, which has no claim of an earlier run.
            begun = (
                state.facts is not None
                and state.run.records.reached_before(state.operation)
                and not round_of(state.facts.journal, call.position)
            )
            if existing is not None:
                call.course = existing.call.course
            else:
                call.course = (
                    state.run.failures.course_so_far(call, do.token, begun=begun)
                    if state.facts
                    else Course(token=do.token)
                )
                call.course.repeatable = call.repeatable
        if existing is not None and not (existing.unwanted or (existing.late and _may_hedge(state.run, call))):
            # The agent may have been renamed since the step began.
            existing.agent = agent
            existing.elsewhere = False
            existing.late = False
            return existing, running.join(existing, state.context, state.calls)
        step = RunningStep(agent, do.token, call, slot, permit)
        call.nesting_id = do.token if state.facts is None else self._inside(state, do.token)
        ended = running.join(step, state.context, state.calls)
        if existing is not None and existing.unwanted:
            running.stop(existing)  # the handler abandoned it and is retrying on its own
        if existing is None or existing.unwanted:
            running.start(step, partial(self._caller.perform, state.context, do, state.facts))
        else:
            running.detach(existing)
            if not call.repeatable:
                step.doubt = existing.doubt
            if not existing.call.claim:
                step.doubt.attempts += 1  # it has not got as far as its call, so the claim may be an older one
            running.start(step, lambda _: running.either(existing, self._caller.hedge(state.context, do, step)))
        return step, ended

    def _inside(self, state: _CallState, token: str) -> str:
        """Return the token that scopes nested steps. It is the same in every round, so a retry finds finished ones."""
        host = state.host
        context = state.context
        call = state.call
        if token == call.position_id and round_of(host.journals.get(context.turn_id, _NO_JOURNAL), call.position):
            return self.token_at(host, context, call.position, 0)
        return token

    def _may_be_closed(self, state: _CallState) -> bool:
        """Whether the turn's entries may have been closed while it slept, or when a drain suspended it."""
        return state.host.may_have_slept or not self._ledger.backend.shared

    async def _enter_for_decision(self, state: _CallState, token: str, outcome: FinishedStep | None) -> None:
        """Recreate a finished call's ledger entry if it was pruned, since an operator's decision is stored on it."""
        if outcome is None or not self._may_be_closed(state) or token != state.token:
            return
        await self._questions.dormant_entries.use(state.host.id, token, ended_too=True)
        self._questions.dormant_entries.decided.add(token)
        await self._copy_outcome(state, outcome)

    async def _record_under_added_key(self, state: _CallState, outcome: FinishedStep) -> None:
        """Let later turns find a step by the key that new code has given it. The journal ends with the next commit."""
        if isinstance(state.call, StepCall) and took_effect(outcome):
            await self._copy_outcome(state, outcome)
            state.run.cancel_if_over()

    async def _copy_outcome(self, state: _CallState, outcome: FinishedStep) -> None:
        """Give a call a ledger entry with an outcome from the journal, unless it has one."""
        ledger = self._ledger
        token = state.token
        entry = ledger.new_entry(state.host.id, state.context, state.call, token)
        entry.intent = outcome.intent
        entry.shown = outcome.shown
        entry.payload = outcome.action_arguments
        if (traits := state.call.traits) is not None:
            entry.traits = msgspec.msgpack.encode(msgspec.structs.replace(traits, identity=outcome.identity))
        entry.claim_id = COPYING
        entry.result = outcome.result
        if isinstance(await ledger.ask(lambda: ledger.backend.claim(entry, ledger.fence())), Claimed):
            ended = partial(ledger.backend.end, result=outcome.result, reason=outcome.reason)
            await ledger.ask(lambda: ended(token, ledger.fence(), COPYING, State(outcome.state)))

    async def _copy_result(self, entry: Entry, result: bytes) -> Entry:
        """Copy a known result into the ledger without running the step. An empty `result` is a lost one."""
        ledger = self._ledger
        entry = msgspec.structs.replace(entry, claim_id=COPYING, result=result)
        response = await ledger.ask(lambda: ledger.backend.claim(entry, ledger.fence()))
        if isinstance(response, Claimed):
            end = partial(ledger.backend.end, result=result, reason=entry.reason)
            state = State.DONE if result else State.RESULT_LOST
            response = await ledger.ask(lambda: end(entry.token, ledger.fence(), entry.claim_id, state))
        return response.entry

    def _move(self, state: _CallState, move: Move) -> None:
        call = state.call
        state.run.cancel_if_over()
        if move.behind is not None:
            self._add_to_journal(state, move.behind)
            journal = state.host.journals[state.context.turn_id]
            next_round(journal, journal[call.position])
        else:
            state.calls.tokens.pop(state.token, None)
            call.name = move.name
            call.key = move.key
            state.calls.asked.add(call.position)
            state.run.matching.moved(state.operation)
        self._enter(state)

    async def _ask_about(self, state: _CallState, token: str, outcome: FinishedStep) -> object:
        """Ask a person about a step that has diverged. With the answer ``replay``, its recorded outcome is used."""
        context = state.context
        calls = state.calls
        run = state.run
        call = state.call
        step = name_of(call)
        question = ask_call(
            context.self_id,
            calls,
            {
                "question": (
                    f"step {step} was done, and now wants something else; answer replay to use the recorded outcome"
                ),
                "step": step,
                "token": token,
                "recorded": outcome.shown,
                "wanted": call.shown,
            },
            answer=Any,
            timeout=None,
            intent=(token, call.intent),
            diverged="replay",
            # This question has a name, so that the agent's own questions keep their positions.
            name=in_step(f"diverged {token} {call.intent.hex()}", context.within),
        )
        run.records.record_call(question)
        run.sequencer.report(PersonAsked())
        operation = Operation(question.position, question)
        operation.released = True  # a cancellation acts on the step
        calls.running -= 1
        try:
            return await self.dispatch(context, calls, run, operation, question)
        finally:
            calls.running += 1

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def _with_course(self, state: _CallState, entry: Entry, outcome: FinishedStep) -> FinishedStep:
        """Attach the attempt summary (`Course`) to an outcome from the effect ledger, if history is enabled."""
        if state.host.history is None:
            return outcome
        seen = state.call.course
        if (
            state.facts is None
            and seen is not None
            and seen.claim == entry.claim_id
            and entry.state is State.DONE
            and not entry.settled
        ):
            # Fast path: the step has just run, and its last note line is this same summary.
            return msgspec.structs.replace(outcome, reason=outcome.reason.rpartition("\n")[0], course=seen.final())
        # A fork finds the original's entry, which has another token.
        own = entry.message_id == state.context.turn_id and (seen is None or seen.token == entry.token)
        reason = without_course(outcome.reason) if entry.state is State.DONE else outcome.reason
        course = at_end(seen, entry, self._ledger.fence().incarnation, own=own)
        return msgspec.structs.replace(outcome, reason=reason, course=course)

    @staticmethod
    def _must_run_again(state: _CallState, call: StepCall, outcome: FinishedStep) -> bool:
        """Whether a finished step's function must run again. Also marks a call whose recorded result is outdated."""
        run = state.run
        if run.records.exist:
            call.reruns_if_outdated |= differs_only_in_bound_values(call, outcome.intent, outcome.identity)
        if not (outcome.reason or call.reruns_if_outdated or run.cancelling.event):
            return False
        known = {} if state.facts is None else state.facts.entries
        entry = known.get(state.token) if state.claimed is None else state.claimed.entry
        if outcome.reason and misses_calls(run, outcome, entry, taken_over=state.token != call.position_id):
            turn = state.host.turn
            call.repeats_calls = not (call.reruns_if_outdated or turn is None or is_taken_back(turn))
            return True
        if run.cancelling.is_cancelled_in(state.operation):
            return True  # its nested steps are replayed up to the cancellation
        has_new_arguments = call.reruns_if_outdated and outcome.intent != call.intent
        return has_new_arguments or differs_only_in_bound_values(call, outcome.intent, outcome.identity)

    async def _repeat_calls(self, state: _CallState, call: StepCall, outcome: FinishedStep) -> FinishedStep:
        """Rerun a finished step for the calls inside it. Return its recorded outcome, with that run counted."""
        if call.restore_arguments is not None:
            call.arguments, call.keywords = call.restore_arguments(outcome.action_arguments)
        context = state.context
        try:
            ending = await _in_own_task(self._caller.run_again(context, call, state.token))
        except Parking:
            raise
        except Exception as error:  # noqa: BLE001 - the user's code
            ending = error
        check_ending(state.run, call, outcome, ending)
        course = outcome.course
        if course is None:
            return outcome
        incarnation = self._ledger.fence().incarnation
        course = msgspec.structs.replace(course, how=RAN, incarnation=incarnation, runs=course.runs + 1)
        return msgspec.structs.replace(outcome, course=course)

    async def _restore_files(self, state: _CallState, outcome: FinishedStep | None) -> None:
        """Restore the files that a replayed step wrote, or rerun it if they are not available."""
        files = state.host.files
        context = state.context
        call = state.call
        if (
            files
            and isinstance(call, StepCall)
            and not await files.manager.steps.recorded(context, call, state.token, outcome)
        ):
            call.nesting_id = self._inside(state, state.token)
            await _in_own_task(self._caller.run_again(context, call, state.token))

    async def _withdraw_if_settled(self, state: _CallState, outcome: FinishedStep, misfit: Unsavable) -> None:
        """Ask again for a result that an operator has given while its type was unknown, or the turn would never end.

        Raises:
            StepUndecided: The result was an operator's.
        """
        call = state.call
        redact = self._ledger.extras.redact
        entry = await self._entry(state.token)
        if redact is None or entry is None or not entry.settled or entry.result != outcome.result:
            return
        reason = f"was settled as done, but with a result that does not fit its type ({misfit})"
        reopen = partial(msgspec.structs.replace, state=State.CLAIMED, result=b"", reason=reason, settled=False)
        state.run.cancel_if_over()
        state.host.journals[state.context.turn_id].pop(outcome.position, None)
        await self._ledger.ask(lambda: redact([entry.token], reopen, self._ledger.fence()))
        undecided = StepUndecided(state.host.id, call.name, entry.token, call.intent, call.result)
        raise undecided.saying(f"`{plain_name(call.name)}` {reason}")

    def _outcome(self, state: _CallState, outcome: FinishedStep) -> Any:  # noqa: ANN401 - the call's own type
        host = state.host
        calls = state.calls
        call = state.call
        facts = state.facts
        if not isinstance(call, StepCall):
            host.questions.pop(state.token, None)
        else:
            if state.claimed is None:
                self._caller.counts["steps_replayed"] += 1
            if state.run.records.exist and not (call.harmless or call.key or call.declares_intent):
                state.run.records.correct_record(call, outcome)
            calls.result_bytes += len(outcome.result)
            if calls.result_bytes > TURN_RESULTS_BYTES_MAX and not IN_COMPENSATION.get():
                raise LimitExceeded(
                    f"agent {host.id}: with step {call.name} the results of this turn have more than "
                    f"{TURN_RESULTS_BYTES_MAX} bytes. {SPLIT_THE_TURN}"
                )
        if facts is not None and outcome is facts.alike and not state.context.closed:
            host.journals[state.context.turn_id].pop(outcome.position, None)  # it has another position from now on
        self._add_to_journal(state, outcome)
        if outcome.reason and isinstance(call, StepCall):
            if CHANGED_STATE in outcome.notes:
                refuse_lost_change(state.context, call, outcome.notes)
            if CHANGED_ARGUMENT in outcome.notes:
                refuse_lost_argument(state.context, call, outcome.notes)
            if LOST_ENUM in outcome.notes:
                refuse_lost_enum(state.context, call, outcome.notes)
        result = outcome_of(outcome, call.result, host.id)
        return call.codec.decode(result) if isinstance(call, StepCall) and call.codec is not None else result

    @staticmethod
    def _add_to_journal(state: _CallState, outcome: FinishedStep) -> None:
        """Add a finished call to the journal of its turn, which snapshots include."""
        host = state.host
        context = state.context
        call = state.call
        if host.history is None:
            outcome = msgspec.structs.replace(outcome, began=0, ended=0)
        if (outcome.message_id, outcome.name, outcome.ordinal, outcome.key) != (
            context.turn_id,
            call.name,
            call.ordinal,
            call.key,
        ):
            # The outcome was taken over from another turn.
            outcome = msgspec.structs.replace(
                outcome, message_id=context.turn_id, name=call.name, ordinal=call.ordinal, key=call.key
            )
        if not context.closed and call.turn_id == context.turn_id:
            host.journals.setdefault(context.turn_id, {})[outcome.position] = outcome

    def _abandoned(self, state: _CallState) -> None:
        """Handle a cancelled wait. A rollback changes nothing here, since the turn will reach the call again."""
        call = state.call
        top = run_of(top_of(state.context))
        cancelled = top.cancelled and not top.ended_uncommitted
        step = self._running.by_token.get(state.token)
        if not isinstance(call, StepCall):
            if cancelled:
                self._questions.withdraw_wordings(state.host, state.token, state.calls.tokens)
        elif cancelled and step is not None and (step.call.repeatable or step.call.has_steps):
            self._running.stop(step)
        elif cancelled:
            self._running.abandon(state.token, repeatable=call.repeatable)
            if top.context.is_conversation:
                self._running.end_pauses({call.turn_id})  # the next message may need it settled
        elif step is not None and step.call.repeatable and not state.context.closed and not state.run.history.failures:
            # Only the first attempt stops it. Otherwise a handler that fails after further steps would never get its
            # result.
            step.unwanted = not step.waiters
            state.run.sequencer.after_reaction(partial(self._stop_if_unwanted, step, state.context))

    def _stop_if_unwanted(self, step: RunningStep, context: Context) -> None:
        if step.unwanted and not (context.closed and run_of(context).ended_uncommitted):
            self._running.stop(step)
        step.unwanted = False


def _may_hedge(run: HandlerRun, call: StepCall) -> bool:
    """Whether a step that hangs may be called a second time. A cancellation waits only for the running attempt."""
    is_last_attempt = run.cancelling.is_deferred and not (call.repeatable or run.top.finishes_compensations)
    return call.idempotent and not is_last_attempt


def _is_first_execution(state: _CallState, do: Do) -> bool:
    """Whether a step is a side effect that no turn has claimed before."""
    call = state.call
    if not isinstance(call, StepCall) or not is_side_effect(call.traits):
        return False
    undone = state.host.undone_effects
    if undone is None or undone.is_unclear(call.position_id):
        return False  # an operator is asked whether it is an undone step
    return not (state.run.records.was_started(call.position) or undone.was_given(do.token))


def _may_take_other_result(state: _CallState) -> bool:
    """Whether a step is a side effect that has no undone entry of its own, and so may be given another one."""
    call = state.call
    undone = state.host.undone_effects
    if undone is None or not isinstance(call, StepCall) or not is_side_effect(call.traits):
        return False
    return not (state.run.records.was_started(call.position) or undone.has_entry_at(call.position_id, call.intent))


def _is_own_outcome(entry: Entry, call: Call) -> bool:
    """Whether a ledger entry is finished, and certainly describes this call."""
    return entry.intent == call.intent and entry.ended and (call.traits is None or call.traits.identity in entry.traits)


async def _in_own_task(function: Coroutine[Any, Any, Any]) -> Any:  # noqa: ANN401 - the step's own
    """Await the function of a step. If that swallows a cancellation, the handler still gets it."""
    task = asyncio.get_running_loop().create_task(function)
    try:
        return await asyncio.shield(task)
    finally:
        task.cancel()


def _placeholder(host: AgentHost, name: str) -> StepCall:
    """Return a step that stands for a commit or an agent call in a decision on unmatched steps. It never runs."""
    return step_call(host.id, TurnSteps(), lambda: None, (), {}, StepOptions(name=name, intent=(), diverged="refuse"))


def _is_new_action(run: HandlerRun, call: Call) -> bool:
    if not isinstance(call, StepCall) or call.repeatable:
        return False
    former = None if call.traits is None else call.traits.former_position
    return not any(map(run.records.was_started, (call.position, former or call.position)))


def _is_new_side_effect(run: HandlerRun, call: Call) -> bool:
    records = run.records
    former = None if call.traits is None else call.traits.former_position  # a deploy has added or removed its key
    was_started = any(place in records.earlier.ranks or place in records.step_ids for place in (call.position, former))
    return isinstance(call, StepCall) and not (call.may_overtake or was_started)


def _keeps_record(state: _CallState, parking: Parking) -> bool:
    """Whether an operator has accepted the way in which a step has diverged."""
    call = state.call
    if not (isinstance(call, StepCall) and isinstance(parking, StepDiverged) and _varies(state, parking)):
        return False
    return call.line is not None and call.line.is_accepted and variation.differs_only_in_texts(call, parking.recorded)


def _varies(state: _CallState, parking: Parking) -> bool:
    """Whether a step has diverged from a record that the same code has made from the same input."""
    call = state.call
    if not isinstance(parking, StepDiverged) or parking.unmatched or parking.token != state.token:
        return False
    if not isinstance(call, StepCall) or call.line is None or not variation.may_keep_record(call):
        return False
    if state.facts is None or state.facts.is_same_action:
        return False
    records = state.run.records
    record = records.matcher.earlier.get(call.position)
    if record is None or record.traits.needs_equal_call:  # a later call of an earlier run has proved to be its owner
        return False
    return records.is_current(record.traits) and records.has_same_input(record.traits)


def _has_other_input(run: HandlerRun, entry: Entry | None, incarnation: int) -> bool:
    """Whether this code has finished a step before a rollback, from another message, state or reply."""
    if entry is None or not (entry.traits and took_effect(entry)) or entry.incarnation == incarnation:
        return False
    traits = decode_traits(entry.traits)
    return run.records.is_current(traits) and not run.records.has_same_input(traits)
