"""Starts the calls between agents (``ctx.call``), tracks the turns that wait, and hands them their signals.

A turn's *journal* records its calls until it commits, so that a rerun can replay them. *Signals* are control messages
that reach no handler: replies, cancellations and deadlock probes.

A call passes through these parts:
    1. `OutgoingCall` finds the call of an earlier run that it repeats, or gives it a new id.
    2. `CallRequests` sends the request through the `CallWriter`, and waits.
    3. `DeadlockDetector` looks for a cycle meanwhile.
    4. The callee commits its reply. If its turn fails, `FailureNotices` reports that instead.
    5. `CallRunner.take` stores the answer in the journal, and wakes the turn.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.agents.calls import journal as call_journal
from participant.agents.calls.answer_types import schema_of
from participant.agents.calls.answers import value_of
from participant.agents.calls.journal import RequestIds
from participant.agents.context import CallSettings, Context
from participant.agents.deadlocks.probes import Prober, Wait, decode_probe
from participant.agents.hosting.host import AgentHost
from participant.agents.mailbox.cancelling import CLEANUP_SUFFIX
from participant.agents.replay.before_commit import SideEffect
from participant.agents.replay.binding import Sort
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import IN_COMPENSATION
from participant.agents.steps.write_offs import write_off
from participant.agents.streaming import Streamer, relays_streams
from participant.runtime.execution.calls.call_environment import CallClock, CallEnvironment
from participant.runtime.execution.calls.call_requests import CALL_NS, CallRequests
from participant.runtime.execution.calls.call_writer import CallWriter
from participant.runtime.execution.calls.calling_turn import CallingTurn
from participant.runtime.execution.calls.deadlock_detector import DeadlockDetector
from participant.runtime.execution.calls.failure_notices import FailureNotices
from participant.runtime.execution.calls.other_threads import ThreadBridge
from participant.runtime.execution.calls.outgoing_call import OutgoingCall
from participant.runtime.execution.calls.replacements import ReplacementGuard
from participant.runtime.execution.calls.sleeps import Sleeps
from participant.runtime.execution.replay.pending import PendingResult
from participant.runtime.execution.replay.run import HandlerRun, is_busy, run_of
from participant.runtime.execution.sagas.repeated_calls import with_saga_header
from protocol.calls import (
    AWAIT_END,
    CALL,
    CANCEL_TYPE,
    FAILING_TYPE,
    PROBE_TYPE,
    decode_answer,
    decode_note,
)
from protocol.envelope import Envelope
from protocol.epochs.journal import FinishedStep, Position
from protocol.errors import LimitExceeded
from protocol.headers import CLEANUP, with_priority, with_unheard
from protocol.ids import AgentId
from protocol.limits import (
    CALLS_PER_TURN_MAX,
    PROBE_PAUSE_NS_MAX,
    SPLIT_THE_TURN,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Container, Coroutine

    from participant.agents.replay.lines import Line
    from participant.agents.sagas.saga import Saga
    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Clock
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.exact import ExactReplay
    from participant.runtime.execution.scheduling.cancelling import Canceller
    from participant.runtime.execution.steps.dispatch import Dispatcher
    from participant.runtime.execution.workflows.exchanges import Exchanges
    from protocol.control.tasks import TaskStatus

log = logging.getLogger("cleancut.participant.turns")

_PROBES_BEFORE_SLEEP: Final = 2


class CallRunner:
    """All calls of one participant's agents.

    Args:
        clock: The participant's clock.
        environment: Routing, the turn log and external callers.
        streams: Receives what handlers stream, or None if nobody can listen.
        send: Passes messages to the protocol state machine and triggers a log write. Never called re-entrantly from
            that machine.
        may_send: Whether an agent runs here, and is not being handed over.
        reschedule: Runs an agent whose backoff has ended early.
        commit: Implements `Context.commit`.
        in_handler: Whether the running code is the handler itself rather than one of its child tasks.
        steps: Knows the unmatched steps, or is None without an effect ledger.
        cancelling: Executes cancellation requests.
        exchanges: Returns the sends and receives of workflows, which most programs never load.
    """

    def __init__(
        self,
        clock: Clock,
        environment: CallEnvironment,
        *,
        streams: Streamer | None,
        send: Callable[[list[Delivery]], None],
        may_send: Callable[[AgentHost], bool],
        reschedule: Callable[[AgentHost], None],
        commit: Callable[[Context], Coroutine[Any, Any, None]],
        in_handler: Callable[[], bool],
        steps: Dispatcher | None,
        cancelling: Canceller,
        exchanges: Callable[[], Exchanges],
    ) -> None:
        self.environment = environment
        self._clock = CallClock(clock, environment)
        self._cancelling = cancelling
        self._in_handler = in_handler
        self._callers: dict[str, CallingTurn] = {}
        self._asleep_min = self._clock.probe_pause_ns_max * (CALL_NS // PROBE_PAUSE_NS_MAX)
        self.task_waits: dict[asyncio.Future[TaskStatus], Context] = {}

        self.writer = CallWriter(environment, send)
        self.replacements = ReplacementGuard(steps)
        self.deadlocks = DeadlockDetector(self._clock, environment, self.writer, may_send, reschedule, cancelling)
        self.requests = CallRequests(self._clock, environment, self.writer, self.deadlocks, self.replacements, steps)
        self.notices = FailureNotices(environment, self.writer)
        self.sleeps = Sleeps(self._clock)

        # A turn reaches all runtime services through this object, also those that other parts implement.
        self.threads = ThreadBridge()
        self.streams = streams
        self.commit = commit
        self.write_off = write_off
        self.exchanges = exchanges
        self.sleep = self.sleeps.sleep
        self.wait_task = environment.wait_task
        self.key_lifetime = environment.key_lifetime
        self.instant = self._clock.now
        self.time_of_day = self._clock.time_of_day
        self.later = self._clock.later

    # --- from turns ---------------------------------------------------------------------------------------------------

    def call(self, context: Context, target: AgentId, message: object, settings: CallSettings) -> Awaitable[Any]:
        """Start a call, or rejoin the one that an earlier run made. Returns an awaitable for the reply."""
        host = context.host
        if settings.answer is not None:
            schema_of(settings.answer)
        caller = self._caller_of(context)
        if (positions := caller.positions.get(context)) is None:
            positions = caller.positions[context] = RequestIds(host, context.turn_id, context.within)
        if not IN_COMPENSATION.get():
            caller.count += 1
            if caller.count > CALLS_PER_TURN_MAX:
                problem = f"more than {CALLS_PER_TURN_MAX} calls in one turn"
                raise LimitExceeded(f"agent {host.id}: {problem}. {SPLIT_THE_TURN}")
        lane = context.current_lane().name
        run = run_of(context)
        # A saga compensates in the same way with and without a cancellation, so a replay must find that call in both.
        cancellation = None if settings.is_compensation else run.cancelling.event
        if cancellation is not None and cancellation.is_known_to(asyncio.current_task(run.sequencer.loop)):
            positions.include_cleanup()
            lane += CLEANUP_SUFFIX
        elif settings.is_compensation and context.cancelled:
            positions.include_cleanup()  # earlier code may have made the same call by hand
        if run.exact is not None and positions.unclaimed:
            run.history_or_postpone()  # the script must hold a changed call before that fails as diverged
        call = OutgoingCall(run, positions, target, message, lane, settings.diverged, placed=self._in_handler())
        call.ends_with_wait = settings.ends_with_wait
        if run.restarted is None:
            return PendingResult(context, self._start(caller, run, call, settings), "ctx.call(...)")

        def result_of(entry: FinishedStep) -> object:
            answer = decode_note(entry.result).answer
            assert answer is not None, "only answered calls are kept"
            module = type(host.agent).__module__
            return value_of(answer, target, wanted=settings.answer, request=call.message_type, module=module)

        effect = SideEffect(call.request.name, "", target, call.identity)
        start = partial(self._start, caller, run, call, settings)
        guarded = run.restarted.guard(run, effect, has_record=call.has_record, start=start, result_of=result_of)
        return PendingResult(context, guarded, "ctx.call(...)")

    def _caller_of(self, context: Context) -> CallingTurn:
        host = context.host
        caller = self._callers.get(host.id)
        if caller is None:
            caller = self._callers[host.id] = CallingTurn(host, top_of(context), Prober(host))
        return caller

    def _start(
        self, caller: CallingTurn, run: HandlerRun, call: OutgoingCall, settings: CallSettings
    ) -> Coroutine[Any, Any, Any]:
        if run.exact is None:
            return self._begin(caller, run, call, settings, line=None)
        exact = run.exact
        line = _request_line(exact, call, settings)
        if line is None or not exact.is_early(line):
            return self._begin(caller, run, call, settings, line=line)

        async def after_expiry() -> object:
            # Until then it must not take the id of a record, which may belong to the fallback of its timeout.
            await exact.request_after_expiry(line, operation=None)
            return await self._begin(caller, run, call, settings, line=line)

        return after_expiry()

    def _begin(
        self, caller: CallingTurn, run: HandlerRun, call: OutgoingCall, settings: CallSettings, *, line: Line | None
    ) -> Coroutine[Any, Any, Any]:
        context = run.context
        request_id = call.assign_id()
        headers = with_saga_header(run, context.outgoing_headers())
        if settings.is_compensation and CLEANUP not in headers:
            headers = (*headers, CLEANUP)
        headers = with_unheard(headers, is_unheard=not relays_streams(top_of(context)))
        envelope = Envelope(
            request_id,
            caller.host.id,
            AgentId(call.request.target),
            call.request.name,
            -call.version,  # a negative version marks a request that expects a reply
            call.body,
            context.taken_in,
            0,
            0,
            context.input_token,
            None,
            context.origin,
            with_priority(headers, context.priority),
        )
        workflow = run.top.workflow if context.within else run.workflow
        if workflow is not None:
            resumes_wait = settings.ends_with_wait and workflow.children.is_abandoned(envelope)
            description = f"called {envelope.target} with {envelope.type}"
            arguments = None if settings.diverged == "replay" else call.identity.arguments
            workflow.note_call(description, description, arguments, run, resumes_wait=resumes_wait)
        operation = run.matching.begin_other((CALL, "", 0, request_id))
        operation.request = envelope
        operation.sent = call.is_sent
        operation.limited = settings.timeout_ns is not None and settings.timeout_ns < CALL_NS
        work: Work = partial(self.requests.await_reply, caller, context, operation, call, settings)
        if line is not None and run.exact is not None:
            work = run.exact.in_order(line, operation, work)
        if workflow is not None and not settings.is_compensation and envelope.type != AWAIT_END:
            work = workflow.compensations.watch(run, operation, f"a call of {envelope.target}", work)
        if workflow is not None and settings.ends_with_wait:
            send = partial(self.requests.send, caller, call, "", envelope, read=False)
            send_request = None if call.was_left_unsent else send
            reply = partial(run.executor.execute, operation, work)
            return workflow.children.cancel_with_wait(operation, reply, send_request)
        return run.executor.execute(operation, work)

    def now(self, context: Context) -> int:
        """Return the wall-clock time, or the recorded time during replay."""
        if self.threads.is_other():
            # Only the event loop may write the replay history. A thread's reading has no line in the script.
            async def read() -> int:
                return self._recorded_now(context)

            return int(self.threads.wait(context, read))
        run = run_of(context)
        if run.exact is not None:
            run.history_or_postpone()
            run.exact.request(Sort.READING, "ctx.now()")
        return self._recorded_now(context)

    def _recorded_now(self, context: Context) -> int:
        lane = context.current_lane()
        return run_of(context).time(("now", lane.name, lane.count("now"), b""), self.time_of_day())

    def require_records(self, context: Context) -> None:
        host = context.host
        if host.steps is not None and host.steps.histories.earlier(host, context.turn_id) is None:
            run_of(context).history_or_postpone()

    def patched(self, context: Context, name: str) -> bool:
        is_new = run_of(context).is_patched(name)
        self.environment.patch_answered(context.self_id, name, is_new=is_new)
        return is_new

    def saga(self, context: Context) -> Saga:
        from participant.runtime.execution.sagas.block import Block

        return Block(context)

    def interrupt(self, context: Context) -> None:
        """Deliver a cancellation to the handler, and forward it to the agents that it is calling."""
        host = context.host
        self._cancelling.interrupt(context)
        entries = host.journals.get(context.turn_id, {}).values()
        cancellation = run_of(context).cancelling.event
        unreached: Container[bytes] = ()
        if cancellation is not None and cancellation.was_seen:
            caller = self._callers.get(host.id)
            positions = None if caller is None else caller.positions.get(context)
            unreached = (positions or RequestIds(host, context.turn_id)).unclaimed
        self.writer.cancel_calls(host, entries, unreached)

    def cancel_requests(self, context: Context, calls: Collection[Position]) -> None:
        journal = context.host.journals.get(context.turn_id, {})
        self.writer.cancel_calls(context.host, [journal[position] for position in calls])

    async def wait_for_answer(self, context: Context, entry: FinishedStep, since: int, timeout_ns: int | None) -> None:
        """Wait until the entry of a workflow's child gets an answer."""
        await self.requests.wait_for_answer(self._caller_of(context), entry, since, timeout_ns)

    def attempt_failed(self, host: AgentHost, error: BaseException) -> None:
        """Prepare the calls of a failed turn for its next attempt."""
        caller = self._callers.get(host.id)
        if caller is not None and caller.raised:
            self.requests.attempt_failed(caller, error)

    def turn_over(self, context: Context, *, done: bool) -> None:
        """Cancel a turn's pending calls and sleeps. `done` means that its message will not be handled again."""
        self.sleeps.cancel(context)
        caller = self._callers.get(context.self_id)
        positions = None if caller is None else caller.positions.pop(context, None)
        if caller is None or caller.context is not context:
            return
        del self._callers[context.self_id]
        if done:
            context.host.retries.passing = b""
        if caller.probe_timer is not None:
            caller.probe_timer.cancel()
        for _, future in caller.waits.values():
            future.cancel()
        caller.waits.clear()
        if done and positions is not None and positions.unclaimed:
            unmatched = next(iter(positions.unclaimed.values()))
            log.warning(
                "agent %s: an earlier attempt made %d calls that the last one did not repeat, such as %s to %s",
                context.self_id,
                len(positions.unclaimed),
                unmatched.name,
                unmatched.target,
            )

    # --- waiting turns ------------------------------------------------------------------------------------------------

    @property
    def turns_waiting(self) -> int:
        """Number of turns that wait for an answer, and for no step or question."""
        return len(self.agents_waiting())

    def agents_waiting(self) -> set[str]:
        """Return the agents whose turn waits only for replies or sleeps."""
        waiting = [caller.context for caller in self._callers.values() if caller.waits]
        waiting += self.sleeps.turns_waiting()
        waiting += (context for context in self.task_waits.values() if not context.within)
        return {turn.self_id for turn in waiting if turn.calls and not turn.calls.running and not is_busy(turn)}

    def waits_of(self, agent: str) -> list[Wait]:
        """Return the pending calls of an agent's turn."""
        return [wait for wait, _ in self._callers[agent].waits.values()] if agent in self._callers else []

    def callees(self, agent: str) -> list[str]:
        """Return the agents that an agent's turn is waiting for."""
        return [wait.target for wait in self.waits_of(agent)]

    def will_time_out(self, agent: str) -> bool:
        """Whether an agent's turn sleeps, or waits for a call with a timeout."""
        return self.sleeps.is_sleeping(agent) or (agent in self._callers and bool(self._callers[agent].deadlines))

    def call_deadlines(self, agent: str) -> list[int] | None:
        """Return when a suspended turn must wake to service its calls, or None if it cannot be suspended."""
        caller = self._callers.get(agent)
        if caller is None or not caller.waits:
            return []
        if caller.reads or caller.probed < _PROBES_BEFORE_SLEEP or agent in self.deadlocks.withdrawals.in_cycle:
            return None
        # Wake eventually to probe again: a crash may have lost the probes, and only the newest caller finds a cycle.
        waited = self.time_of_day() - max(wait.since for wait in caller.waits_for_turns)
        return [*caller.deadlines.values(), self._clock.now() + max(self._asleep_min, waited)]

    def detect_deadlocks(self) -> None:
        """Have all waiting turns send probes soon."""
        for caller in self._callers.values():
            self.later(0, partial(self.deadlocks.probe, caller))

    # --- from other agents --------------------------------------------------------------------------------------------

    def take(self, host: AgentHost, count: int) -> int:
        """Consume `count` signals from a mailbox and return their size. May be called from within the state machine."""
        if host.stored_snapshot is not None and host.stored_snapshot.waits is not None:
            return 0  # the journal to which they belong is still in the store
        signals = call_journal.pop_signals(host, count)
        self.environment.log_signals(host.id, signals)
        for message, _ in signals:
            self._take(host, message)
        return sum(len(data) for _, data in signals)

    def _take(self, host: AgentHost, message: Envelope) -> None:
        answer = call_journal.apply_signal(host, message)
        caller = self._callers.get(host.id)
        if message.type == PROBE_TYPE and (offer := decode_probe(message.body)).stops_left >= 0:
            self.later(0, partial(self.deadlocks.offered, host, offer, was_suspended=host.suspended_turn is not None))
            host.suspended_turn = None
            return
        if answer is not None and host.retries.passing:
            self.later(0, partial(self.deadlocks.withdrawals.give_way, host))
        if host.retries.half_done and message.type == PROBE_TYPE:
            self.later(0, partial(self.deadlocks.probed_held, host, decode_probe(message.body)))
        if host.suspended_turn is not None and message.type == PROBE_TYPE:
            self.deadlocks.probed_suspended(host, host.suspended_turn, decode_probe(message.body))
        elif message.type == CANCEL_TYPE or (answer is not None and answer.to):
            host.suspended_turn = None
        if message.type == CANCEL_TYPE:
            self._cancelling.requested(host)
        elif answer is not None and not answer.to:
            self.environment.replied(host.id, answer, message.body)
        elif caller is not None and answer is not None:
            caller.wake(answer.request)
        elif caller is not None and message.type == FAILING_TYPE:
            failed = decode_answer(message.body)
            cause = failed.reason if failed.held else f"its last attempt has failed with {failed.reason}"
            caller.failing[failed.request] = cause
        elif caller is not None and message.type == PROBE_TYPE:
            self.later(0, partial(self.deadlocks.probed, caller, decode_probe(message.body)))


def _request_line(exact: ExactReplay, call: OutgoingCall, settings: CallSettings) -> Line | None:
    """Report a call to the script, unless the program has declared that it may be made anew."""
    target, name, _ = call.request
    if name == AWAIT_END:
        return exact.request(Sort.WAIT, f"the wait for {target}", seconds=(settings.timeout_ns or 0) / 1e9)
    if settings.diverged == "anew":
        return None
    values = None if settings.diverged == "replay" else call.identity.arguments
    return exact.request(Sort.CALL, f"the call of {target} with {name}", values)
