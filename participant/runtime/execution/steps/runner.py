"""The entry point for steps and questions. It wires up their components, and runs their background work.

`dispatch` drives each call to its outcome, `gate` decides when a step may start, `running` tracks running steps,
`attempts` calls their functions, and `questions` waits for answers.

The effect ledger records each step under its id (*token*), and is never rolled back. `closing` tells it which turns
have ended, and `rollbacks` which were undone. `decisions` serves operators, and `retention` removes old entries.

An unreachable ledger is retried for as long as the turn lasts. That agent waits, and the others continue. If the ledger
is permanently broken or has fenced this process, the participant stops.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import logging
from typing import TYPE_CHECKING, Any, Final, Protocol

from participant.agents.hosting.host import AgentHost, files_of
from participant.agents.replay.ends import parking_of
from participant.effects.entries import Kind, effect_token, intent_digest, plain_name, round_token, shown_call
from participant.runtime.base.part import Part
from participant.runtime.execution.replay import added_steps, clocks
from participant.runtime.execution.replay.identities import identify
from participant.runtime.execution.replay.pending import PendingResult
from participant.runtime.execution.replay.run import HandlerRun, existing_run, is_busy, run_of
from participant.runtime.execution.steps.attempts import StepCaller
from participant.runtime.execution.steps.closing import EntryCloser
from participant.runtime.execution.steps.decisions import Decisions
from participant.runtime.execution.steps.dispatch import Dispatcher
from participant.runtime.execution.steps.expired_keys import ExpiredKeys
from participant.runtime.execution.steps.gate import StepGate
from participant.runtime.execution.steps.given_up import is_long_wait
from participant.runtime.execution.steps.history_pages import HistoryPages
from participant.runtime.execution.steps.inner import only_waits
from participant.runtime.execution.steps.ledger_client import LedgerClient, LedgerListener
from participant.runtime.execution.steps.leftover_questions import LeftoverQuestions
from participant.runtime.execution.steps.questions import Questions
from participant.runtime.execution.steps.retention import Retention
from participant.runtime.execution.steps.rollbacks import Rollbacks
from participant.runtime.execution.steps.running import RunningSteps
from participant.runtime.execution.steps.step_slots import StepSlots
from participant.runtime.execution.steps.token_lookup import TokenLookup
from participant.runtime.execution.steps.undone_watch import UndoneWatch
from protocol.errors import ConfigError, FencedError, Refused, StoreError
from protocol.limits import STEPS_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Coroutine, Iterable, Sequence

    from participant.agents.context import Context
    from participant.agents.hosting.turn import Turn
    from participant.agents.steps.heuristics.fresh import Now
    from participant.agents.steps.rules import Call, TurnSteps
    from participant.effects.backend import EffectBackend
    from participant.runtime.base.clock import Clock
    from participant.runtime.execution.permits.client import PermitClient
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.shared.lease import LeaseManager
    from participant.runtime.shared.user_code.hooks import Hooks
    from protocol.control.alerts import Alert
    from protocol.epochs.journal import Position
    from protocol.ids import ClusterIdentity
    from protocol.outputs.output import FencingToken

log = logging.getLogger("cleancut.participant.steps")

_CLOSE_SECONDS: Final = 1.0


class StepListener(LedgerListener, Protocol):
    """Notified of questions and decisions. Called on the event loop; must not block."""

    def question_asked(self, agent: str, token: str, question: object, expires_in: float | None) -> None:
        """A turn waits for an answer."""
        ...

    def step_settled(self, token: str) -> None:
        """The decision that a parked turn waits for was made at another participant, or before it parked."""
        ...


class StepRunner(Part):
    """All steps and questions of one participant. Its hosts use this as `participant.agents.ports.Steps`.

    Args:
        backend: The effect ledger.
        hosts: A live view of the resident agents.
        cluster: Returns the cluster's identity, once the participant is a member.
        fence: Returns the participant's current fencing token.
        epoch: Returns the newest epoch that was started in the cluster, as far as is known here. Only a restore from
            this or an older epoch can bring back a turn that runs now.
        clock: The participant's clock.
        listener: Notified of questions and decisions.
        hooks: The program's hooks.
        lease: Must be held to start a non-idempotent step. None disables the check.
        input_durable: See `LedgerClient.input_durable`.
        before_open: See `LedgerClient.before_open`.
        resident: See `LedgerClient.resident`.
        keep_tokens: The lifetime of idempotency keys in seconds, if the program sets one.
        permit_client: Returns the client for limits. Without it, limits do not apply.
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
        lease: LeaseManager | None = None,
        input_durable: Callable[[], Awaitable[None]] | None = None,
        before_open: Callable[[], Awaitable[None]] | None = None,
        resident: Callable[[str], AgentHost | None] = lambda _: None,
        max_steps: int = STEPS_MAX,
        keep_tokens: float | None = None,
        permit_client: Callable[[], PermitClient] | None = None,
    ) -> None:
        self.backend = backend
        self._cluster = cluster
        self._ledger = LedgerClient(backend, fence=fence, epoch=epoch, clock=clock, listener=listener)
        self._ledger.input_durable = input_durable
        self._ledger.before_open = before_open
        self._ledger.resident = resident
        self.extras = self._ledger.extras
        """The backend's optional capabilities."""
        self.search = self._ledger.search
        self.steps_after = self._ledger.steps_after
        self.entry = self._ledger.entry
        self.entries = self._ledger.entries
        self.entries_of_turn = self._ledger.entries_of_turn
        self.tokens = TokenLookup(self._ledger, hosts)
        self._running = RunningSteps(self._ledger, self, StepSlots(max_steps, clock.now))
        self.stay = self._running.stay
        self.given_up = self._running.given_up
        self.failing_compensations = self._running.failing_compensations
        self.wait_for_given_up = self._running.wait_for_given_up
        self.began_long_wait = self._running.began_long_wait
        self.gate = StepGate(self._running, self, max_steps, permit_client)
        self._caller = StepCaller(self._ledger, self.tokens, self.gate, self._running, hooks, lease)
        self.times = self._caller.times
        self.result_types = self._caller.result_types
        self.questions = Questions(self._ledger, hosts, clock, self, listener.question_asked)
        self._leftovers = LeftoverQuestions(self._ledger, self.tokens, self.questions, self, epoch)
        self.end_questions = self._leftovers.turn_ended
        self.dead_letter_dropped = self._leftovers.dead_letter_dropped
        self.histories = HistoryPages(self._ledger, self.tokens, cluster, self.spawn, self.gate.flows)
        self.undone = UndoneWatch(self._ledger, self.tokens, hosts, self._is_here, self.spawn)
        self.decisions = Decisions(
            self,
            self._ledger,
            hosts=hosts,
            running=self._running,
            questions=self.questions,
            undone=self.undone,
            on_settled=listener.step_settled,
        )
        self.doubts = self.decisions.doubts
        self.in_doubt = self.decisions.in_doubt
        self.dispatcher = Dispatcher(
            self,
            self._ledger,
            self.tokens,
            self._running,
            self.gate,
            self._caller,
            self.questions,
            cluster,
            ExpiredKeys(keep_tokens),
            self.undone,
        )
        self.closer = EntryCloser(
            self,
            self._ledger,
            hosts=hosts,
            cluster=cluster,
            tokens=self.tokens,
            running=self._running,
            gate=self.gate,
            caller=self._caller,
            questions=self.questions,
            histories=self.histories,
            undone=self.undone,
            doubts=self.doubts,
            dispatcher=self.dispatcher,
        )
        self.rollbacks = Rollbacks(
            self,
            self._ledger,
            hosts=hosts,
            tokens=self.tokens,
            caller=self._caller,
            questions=self.questions,
            undone=self.undone,
            doubts=self.doubts,
        )
        self.retention = Retention(self, self._ledger, hosts=hosts, rollbacks=self.rollbacks, ledger_id=self.ledger_id)
        self._background: set[asyncio.Task[None]] = set()
        self._waiting: dict[Context, None] = {}
        """Turns that only wait, for an answer or for time to pass."""

    # --- from contexts ------------------------------------------------------------------------------------------------

    def step(self, context: Context, calls: TurnSteps, call: Call) -> Awaitable[Any]:
        """Run a step or ask a question, or return its recorded outcome."""
        run = run_of(context)
        if call.is_added and added_steps.is_skipped(run, call):
            return PendingResult(context, added_steps.skip(), call)
        files = None if context.host.files is None else files_of(context)
        if files is not None:
            files.manager.steps.respell(call)
        call.identity = identify(context, run.records, call)
        if call.matches_by_input:
            # An operator's decision names the call by its intent, which must be the same in the next run.
            call.intent = intent_digest(call.identity.stable_digest)
        if run.restarted is None:
            return PendingResult(context, self._start(run, calls, call), call)
        start = functools.partial(self._start, run, calls, call)
        return PendingResult(context, run.restarted.guard_step(run, call, start), call)

    def _start(self, run: HandlerRun, calls: TurnSteps, call: Call) -> Coroutine[Any, Any, Any]:
        workflow = run.top.workflow if run.context.within else run.workflow
        if workflow is not None and call.kind is Kind.STEP and not (call.repeatable or call.is_added):
            assert call.identity is not None, "`step` has set it"
            description = f"ran {shown_call(call.name, call.shown):.100}"
            workflow.note_call(description, call.name, call.identity.arguments, run)
        if run.exact is not None and not call.is_added:
            run.exact.request_call(call)
        operation = run.matching.begin(call)
        work: Work = functools.partial(self.dispatcher.dispatch, run.context, calls, run, operation, call)
        if run.workflow is not None and call.kind is Kind.QUESTION:
            work = functools.partial(run.workflow.guard.ask, operation, work)
        if run.workflow is not None and run.workflow.retry_check.pending is not None:
            work = functools.partial(run.workflow.after_retry_check, operation, work)
        if call.line is not None and run.exact is not None:
            work = run.exact.in_order(call.line, operation, work)
        if workflow is not None and call.kind is Kind.STEP and not call.repeatable:
            work = workflow.compensations.watch(run, operation, f"step {plain_name(call.name)}", work)
        return run.executor.execute(operation, work)

    def is_in_long_wait(self, token: str) -> bool:
        inner = self._caller.inner.get(token)
        return inner is not None and any(is_long_wait(call) for _, call in run_of(inner.context).open_calls())

    def now_of(self, context: Context) -> Now:
        return clocks.now_of(context)

    def token_of(self, lineage: str, turn_id: bytes, position: Position, number: int) -> str:
        kind, name, ordinal, key = position
        return round_token(effect_token(self._cluster(), lineage, turn_id, Kind(kind), name, ordinal, key), number)

    def before_commit(self, turn: Turn, *, handler_continues: bool) -> None:
        self.undone.before_commit(turn, handler_continues=handler_continues)

    def repeats_occurrence(self, host: AgentHost) -> bool:
        work = self.undone.work_of(host)
        return work is not None and work.is_head_due(host)

    def release(self, token: str) -> None:
        self._running.abandon(token, repeatable=True)
        self.doubts.settled(token)

    async def has_begun(self, context: Context, position: Position) -> bool:
        return await self.dispatcher.has_begun(context, position)

    def turn_over(self, context: Context, calls: TurnSteps, *, done: bool) -> None:
        """Cancel a run's waits. If the turn is `done` and will not run again, close its ledger entries."""
        self._waiting.pop(context, None)
        for future in calls.futures:
            future.cancel()
        running = self._running.by_token
        if running:
            for step in [running[token] for token in calls.tokens if token in running]:
                step.late = step.late or calls.timed_out
                if done and step.call.repeatable:
                    self._running.stop(step)
        self.histories.turn_over(context)
        run = existing_run(context)
        if calls.started and not calls.started.keys() <= context.host.journals.get(context.turn_id, {}).keys():
            self.doubts.check_soon()
        if done and run is not None and not calls.failed and run.records.earlier.ranks:
            run.omissions.warn_about_steps()
        if not done and context.host.may_have_slept and (parking := parking_of(run)) is not None:
            self.spawn(self.questions.dormant_entries.use(context.self_id, parking.token, ended_too=True))
        if done and not self._ledger.closed:
            self.closer.turn_done(context, calls, run)

    def step_left_open(self) -> None:
        self.doubts.check_soon()

    # --- from the participant -----------------------------------------------------------------------------------------

    @property
    def turns_waiting(self) -> int:
        """Number of running turns that only wait, for an answer or for time to pass."""
        return len(self.agents_waiting())

    def agents_waiting(self) -> set[str]:
        """Return the agents whose turn is only waiting."""
        nested = {step.context.top for step in self._caller.inner.values()}
        waiting = (context for context in self._waiting if not context.within and not is_busy(context))
        return {context.self_id for context in (*waiting, *filter(only_waits, nested))}

    def agents_in_steps(self) -> set[str]:
        """Agents with a step that runs, even if its turn has ended."""
        inner = self._caller.inner
        steps = self._running.by_token.values()
        working = {step.agent for step in steps if step.token not in inner or not only_waits(inner[step.token].context)}
        return working | self.gate.agents_at_risk()

    def agents_asking_in_steps(self) -> set[str]:
        """Agents with a running step whose function waits for a person."""
        return {
            inner.context.self_id
            for inner in self._caller.inner.values()
            if any(position[0] == Kind.QUESTION for position in run_of(inner.context).sequencer.calls)
        }

    def added(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.on_demand and host.undone_effects is None:  # otherwise handled by `resumed` or `rolled_back`
                self.tokens.add_host(host)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            if host.on_demand:
                self.tokens.remove_host(host)

    def ledger_id(self) -> str:
        return f"{self._cluster()} {self.extras.ledger_name}"

    def committed(self, epoch: int) -> None:
        if self.tokens.partial:
            self.spawn(self.tokens.read_ended())

    def _is_here(self, agent: str) -> bool:
        return self.questions.sleeping.is_here(agent)

    def alerts(self) -> list[Alert]:
        return [*self.gate.step_slots.alerts(), *self._running.alerts(), *self.undone.alerts(), *self.doubts.alerts()]

    @property
    def running(self) -> Container[str]:
        """Tokens of steps that run here now."""
        return self._running.by_token.keys()

    @property
    def busy(self) -> bool:
        """Whether something is being written to the ledger that no turn waits for."""
        return bool(self._background)

    def stop(self) -> None:
        """Cancel all running steps and start no more. This process must have no further side effects."""
        self._ledger.closed = True
        for step in self._running:
            self._running.cancel(step)
        if self.decisions.poller is not None:
            self.decisions.poller.cancel()

    async def close(self) -> None:
        """Cancel what runs, and close the ledger."""
        self.stop()
        tasks: list[asyncio.Task[Any]] = [step.task for step in self._running]
        if self.decisions.poller is not None:
            tasks.append(self.decisions.poller)
        if tasks:
            await asyncio.wait(tasks)
        if self._background:
            # If these writes are lost, entries are only kept for longer than needed.
            _, late = await asyncio.wait(set(self._background), timeout=_CLOSE_SECONDS)
            for task in late:
                task.cancel()
        await self.backend.aclose()

    def statistics(self) -> dict[str, int]:
        """Counters since the start, and the number of steps that run now."""
        return {
            **self._caller.counts,
            "steps_replayed": self._caller.counts["steps_replayed"] + self.questions.replayed,
            **self.extras.statistics(),
            "steps_running": len(self._running.by_token),
            "questions_asked": self.questions.asked,
            "questions_open": len(self.questions.awaited) + self.questions.sleeping.count_all(),
            "ledger_retries": self._ledger.retries,
        }

    # --- from its components ------------------------------------------------------------------------------------------

    def update_waiting(self, context: Context, calls: TurnSteps) -> None:
        """Update which turns only wait."""
        if calls.waiting and calls.waiting == calls.running and not context.closed:
            self._waiting[context] = None
        elif self._waiting:
            self._waiting.pop(context, None)

    def start_polling(self) -> None:
        self.decisions.start_polling()

    def spawn(self, coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[None] | None:
        """Do something in the background that no turn waits for."""
        if self._ledger.closed:
            coroutine.close()
            return None
        return self.start_task(self._guarded(coroutine))

    def start_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        if self._ledger.closed:
            coroutine.close()
            return None
        task = asyncio.get_running_loop().create_task(coroutine, context=contextvars.Context())
        self._background.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if not task.cancelled():
            task.exception()  # the listener was already notified of fatal errors

    async def _guarded(self, coroutine: Coroutine[Any, Any, object]) -> None:
        try:
            await coroutine
        except (StoreError, ConfigError, FencedError, Refused) as error:
            # The listener was already notified of fatal errors.
            log.info("effect ledger: %s", error)
