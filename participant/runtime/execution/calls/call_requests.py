"""Takes a call between agents from its request to its reply or its error.

Rules:
    * A request has an entry in its turn's journal. A turn that runs again finds the entry, and does not resend.
    * A reply is stored in that entry on arrival, whether or not a turn is waiting for it.
    * An error delivered to the handler stays in the entry, so that replay is deterministic. But if the error ended the
      attempt before any further step or call, the next attempt waits for the reply again.
    * After a rollback, a recorded rejection counts only if the callee repeats it (`error_holds`).
    * A read-only request is resent until it is answered (`participant.runtime.api.ingress.reads`). Its reply is also
      stored in the replay history, since the other agent could answer differently after a rollback.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.agents.calls.answers import describe_failure, is_withdrawn, value_of
from participant.agents.calls.errors import (
    REPAIRABLE,
    UNTOUCHED,
    CallCancelled,
    CallDeadlock,
    CallFailed,
    CallTimeout,
    Rejected,
    error_holds,
)
from participant.agents.context import Context
from participant.agents.deadlocks import withdrawal
from participant.agents.deadlocks.probes import Wait
from participant.agents.messaging.messages import too_long
from participant.agents.replay.history import Standing
from participant.agents.steps.errors import decode_error
from participant.agents.steps.identity import encode_identity
from participant.agents.steps.write_offs import note_reached
from participant.effects.entries import intent_digest
from participant.runtime.execution.calls.call_environment import CallClock, CallEnvironment
from participant.runtime.execution.calls.call_writer import CallWriter
from participant.runtime.execution.calls.calling_turn import CallingTurn
from participant.runtime.execution.calls.deadlock_detector import DeadlockDetector
from participant.runtime.execution.calls.outgoing_call import OutgoingCall
from participant.runtime.execution.calls.replacements import ReplacementGuard
from participant.runtime.execution.replay.run import HandlerRun, run_of
from participant.runtime.execution.sagas.repeated_calls import as_repeated, has_saga, is_repeated, stop_without_reply
from protocol.calls import (
    AWAIT_END,
    CALL,
    CANCELLED,
    MOVE_TYPE,
    UNDO_PREFIX,
    WITHDRAWING,
    Answer,
    CallNote,
    decode_answer,
    decode_note,
    encode,
)
from protocol.envelope import Envelope
from protocol.epochs.journal import FinishedStep, encode_sent
from protocol.errors import incurable
from protocol.headers import SAGA_CALL
from protocol.limits import (
    CALL_SECONDS,
    MESSAGE_BYTES_MAX,
    PROBE_FIRST_NS,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.context import CallSettings
    from participant.agents.mailbox.task_controls import TaskControls
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.steps.dispatch import Dispatcher

_ERRORS: Final[dict[str, type[Exception]]] = {
    cls.__name__: cls for cls in (CallFailed, CallCancelled, CallDeadlock, CallTimeout)
}
CALL_NS: Final = CALL_SECONDS * 1_000_000_000
_CAUSES_MAX: Final = 16


class CallRequests:
    """Serves all calls of one participant's agents."""

    def __init__(
        self,
        clock: CallClock,
        environment: CallEnvironment,
        writer: CallWriter,
        deadlocks: DeadlockDetector,
        replacements: ReplacementGuard,
        steps: Dispatcher | None,
    ) -> None:
        self._clock = clock
        self._environment = environment
        self._writer = writer
        self._deadlocks = deadlocks
        self._replacements = replacements
        self._steps = steps
        self.controls: TaskControls | None = None
        """The paused and cancelled tasks, or None if there are none."""

    async def await_reply(
        self, caller: CallingTurn, context: Context, operation: Operation, call: OutgoingCall, settings: CallSettings
    ) -> Any:  # noqa: ANN401 - the other handler's own type
        """Send the request if it is new, then return its reply or raise its error."""
        if context.closed or self._writer.closed:
            raise asyncio.CancelledError
        request = operation.request
        assert request is not None, "it is a call"
        run = run_of(context)

        # Phase 1: the request. From here on, the call has a journal entry.
        if not call.is_sent:
            request = await self._send_if_new(caller, run, operation, call, request)
        note_reached(context, (CALL, request.type, 0, request.id))

        # Phase 2: what an earlier run saw here comes first: the reply to a read, a cancellation, or an error.
        if run.history.reads and (recorded_reply := run.history.reads.get(_read_key(request))):
            self._writer.update_entry(caller, request.type, request.id, answer=decode_answer(recorded_reply))
        note = decode_note(caller.entry(request.type, request.id).result)
        if operation.sent and _lacks_reply(note) and not operation.is_repeated and is_repeated(run, operation):
            note = await self._repeat_open_call(caller, context, operation, call)
        # A child has its own rules, and a wait for its end changes nothing.
        operation.awaits_callee = not (note.read or note.ends_with_wait or request.type == AWAIT_END)
        awaits_outcome = operation.awaits_callee and run.cancelling.is_deferred
        if run.cancelling.holds(operation) and not (context.cancelled or awaits_outcome):
            # The request is still sent: the callee may have started on it before a rollback, and may need to clean up.
            self._writer.cancel_calls(caller.host, [caller.entry(request.type, request.id)])
            await run.cancelling.hold(operation)
            note = decode_note(caller.entry(request.type, request.id).result)
        run.last_request_id = request.id
        run.calls_without_reply += 1
        # Errors of undo requests are not replayed: after a rollback the callee may be able to undo after all.
        recorded = None if request.type == MOVE_TYPE else run.records.error_of(operation)
        _raise_if_error_holds(operation, recorded, note)

        # Phase 3: the wait, unless the entry has an outcome already.
        if not note.since and note.answer is not None and _may_be_sent_again(note.answer):
            # `attempt_failed` has cleared the time, so this is the retry of a dead letter, whose cause may be fixed.
            self.send(caller, call, context.within, request, read=False)
            note = decode_note(caller.entry(request.type, request.id).result)
        if not note.error and note.answer is None:
            timeout_ns = settings.timeout_ns
            if timeout_ns is not None and (recorded or run.records.was_answered(operation)):
                timeout_ns = max(timeout_ns, CALL_NS)  # after a rollback the other agent may take longer
            wait = self._begin_wait(caller, request, note)
            try:
                await self._wait(caller, wait, timeout_ns)
            except asyncio.CancelledError:
                if _is_being_withdrawn(caller, wait) and not context.cancelled:
                    # The handler would take the call for one that its callee still handles.
                    _end_attempt(caller, request)
                raise
            note = decode_note(caller.entry(request.type, request.id).result)
        if note.sentence and is_withdrawn(note):
            _end_attempt(caller, request)
            raise asyncio.CancelledError
        if run.cancelling.must_book and note.answer is not None and note.answer.has_changed:
            run.cancelling.must_book = False

        # Phase 4: the outcome. An error precedes an answer that came late, because the handler may have acted on it.
        if note.error:
            raise _error_for_handler(caller, request, note)
        _raise_if_error_holds(operation, recorded, note)
        return self._result_of(caller, run, call, request, note, settings)

    async def _send_if_new(
        self, caller: CallingTurn, run: HandlerRun, operation: Operation, call: OutgoingCall, request: Envelope
    ) -> Envelope:
        """Send a request, unless it turns out to be that of an earlier run. Return it with its final id."""
        context = run.context
        is_read = self._environment.is_read(request, call.message_type) or _read_key(request) in run.history.reads
        if run.top.records.exist and not (is_read or request.type.startswith(UNDO_PREFIX)):
            request = await self._match_earlier_runs(run, operation, call, request)
            if call.is_sent:
                return request
            if is_repeated(run, operation):
                request = operation.request = as_repeated(request)
                operation.is_repeated = call.is_repeated = True
        if run.cancelling.must_book:
            request = operation.request = as_repeated(request)
        is_new = _has_never_left(run, request)
        if is_new and run.cancelling.is_deferred and run.cancelling.holds(operation):
            await run.cancelling.hold(operation)
        if not is_read:
            if caller.host.undone_effects is not None and self._steps is not None:
                self._steps.undone.before_call(run, request)  # side effects that a rollback has undone go first
            call.record(request.id, operation.action_arguments)
            # The callee may act on the request, so everything that led to it must be durable first. With logged turns,
            # the request leaves only after a sync of the same log.
            await run.store.persist(durable=not caller.host.state.logged)
            await run.store.record_beginning()
        if (context.cancelled or (is_new and run.cancelling.is_deferred)) and run.cancelling.holds(operation):
            await run.cancelling.hold(operation)  # only the cleanup of a cancelled turn may make new calls
        self.send(caller, call, context.within, request, read=is_read)
        if run.workflow is not None:
            run.workflow.children.request_sent(request)
        return request

    async def _repeat_open_call(
        self, caller: CallingTurn, context: Context, operation: Operation, call: OutgoingCall
    ) -> CallNote:
        """Get a reply that a saga or a finished step needs again. Its request is from before the rollback."""
        request = operation.request
        assert request is not None, "it is a call"
        operation.is_repeated = call.is_repeated = True

        def release() -> None:
            # A cancelled task's request waits at its callee until the caller passes the cancellation on.
            if not context.closed:
                self._writer.cancel_calls(caller.host, [caller.entry(request.type, request.id)])

        note = decode_note(caller.entry(request.type, request.id).result)
        if note.answer is None:
            if SAGA_CALL in dict(request.headers):
                # The handler may have got its cancellation before the reply. Its replay must not pass that on.
                self._writer.update_entry(caller, request.type, request.id, after_cancel=True)
            else:
                run_of(context).cancelling.when_requested(release)
            await self._wait(caller, self._begin_wait(caller, request, note), None)
            note = decode_note(caller.entry(request.type, request.id).result)
        if note.answer is not None and _lacks_reply(note):
            if not note.answer.cleaned_up:
                self.send(caller, call, context.within, as_repeated(request), read=False)
            elif has_saga(run_of(context)):
                raise stop_without_reply(run_of(context), request.target)
        return decode_note(caller.entry(request.type, request.id).result)

    async def _match_earlier_runs(
        self, run: HandlerRun, operation: Operation, call: OutgoingCall, request: Envelope
    ) -> Envelope:
        """Give a request the id of the earlier call that it stands for. If it is new, wait until it may be made."""
        await run.let_timeouts_expire(operation, run.sequencer.timeouts_around(call.lane))
        request_id = await call.confirm_id(operation, request.id)
        request = operation.request = msgspec.structs.replace(request, id=request_id)
        # Edited code may have skipped a recorded wait or side effect, and must not do something new in its place.
        if (workflow := run.top.workflow) is not None and call.is_new(request_id):
            await workflow.guard.before_new(f"call {request.target}", operation)
        if call.is_new(request_id):
            if run.exact is not None and run.exact.script is not None and run.exact.script.seeks_answers:
                await run.exact.before(f"call {request.target}", operation)
            await self._replacements.before_call(run, operation, f"a call of {request.target} with {request.type}")
        return request

    def send(self, caller: CallingTurn, call: OutgoingCall, within: str, request: Envelope, *, read: bool) -> None:
        """Journal a new request and send it. Read-only requests are sent by `_wait` instead."""
        host = caller.host
        data = encode(request)
        if len(data) > MESSAGE_BYTES_MAX:
            raise too_long(request.type, len(data))
        if request.target == host.id and not read:
            raise CallDeadlock(f"{host.id} calls itself with {request.type}: call the method, or use ctx.send")
        if problem := self._environment.routing_problem(request.target):
            raise CallFailed(f"{host.id} cannot call {request.target}: {problem}")
        earlier = host.journals.get(caller.context.turn_id, {}).get((CALL, request.type, 0, request.id))
        note = encode(
            CallNote(
                request.target,
                self._clock.stamp(),
                call.placed,
                lane=call.lane,
                read=read,
                after_cancel=caller.context.cancelled or call.is_repeated,
                ends_with_wait=call.ends_with_wait,
                unsent_before=call.note_sent() if earlier is None else decode_note(earlier.result).unsent_before,
            )
        )
        entry = FinishedStep(
            caller.context.turn_id,
            CALL,
            request.type,
            0,
            "open",
            note,
            "",
            call.request.intent,
            within,
            request.id,
            identity=encode_identity(call.identity),
            sent=b"" if read else encode_sent(request),
        )
        self._writer.write(host, entry, [] if read else [(request, data)])

    def _begin_wait(self, caller: CallingTurn, request: Envelope, note: CallNote) -> Wait:
        """Return a call's edge in the wait-for graph."""
        if not note.since:  # a retry gets the whole timeout again
            note = self._writer.update_entry(caller, request.type, request.id, since=self._clock.stamp())
        if note.read:
            caller.reads[request.id] = request
        # `on_start` and `on_restored` are retried until they succeed, so failing their call again breaks no cycle.
        is_lifecycle_retry = caller.host.in_lifecycle_turn and caller.context.attempt > 1
        insists = is_lifecycle_retry or withdrawal.applies_to(caller.host)
        return Wait(note.since, request.id, caller.host.id, note.target, request.type, insists)

    async def _wait(self, caller: CallingTurn, wait: Wait, timeout_ns: int | None) -> None:
        """Wait until a call's entry has an answer, or the error of a timeout or a deadlock."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        caller.waits[wait.request] = wait, future
        timer = None
        if timeout_ns is not None:
            # The timeout counts from the recorded start, so that a restart does not extend it.
            remaining_ns = max(0, timeout_ns - max(0, self._clock.time_of_day() - wait.since))
            description = f"{wait.target} has not answered {wait.name} within {timeout_ns / 1e9:g} s"

            def expire() -> None:
                nonlocal timer
                extra_ns = self._extension(caller, timeout_ns)
                if (
                    wait.request in caller.waits
                    and decode_note(caller.entry(wait.name, wait.request).result).awaits_code
                ):
                    del caller.deadlines[wait.request]  # the callee waits for a deploy, however long that takes
                elif _is_being_withdrawn(caller, wait):
                    del caller.deadlines[wait.request]  # a timeout would say that the callee still handles it
                elif extra_ns:
                    timer = self._clock.later(extra_ns, expire)
                    caller.deadlines[wait.request] = self._clock.now() + extra_ns
                else:
                    self._writer.fail(caller, wait, CallTimeout, description)

            timer = self._clock.later(remaining_ns, expire)
            caller.deadlines[wait.request] = self._clock.now() + remaining_ns
        caller.probed = 0
        if caller.probe_timer is None:
            self._deadlocks.probe_after(caller, PROBE_FIRST_NS)
        try:
            if wait.request in caller.reads:
                self._writer.ask_for_reads(caller.host, [caller.reads[wait.request]])
            await future
        finally:
            caller.waits.pop(wait.request, None)
            caller.reads.pop(wait.request, None)
            if timer is not None:
                timer.cancel()
                caller.deadlines.pop(wait.request, None)
        if caller.context.closed or self._writer.closed:
            raise asyncio.CancelledError

    def _extension(self, caller: CallingTurn, timeout_ns: int) -> int:
        """Return how much longer a call may take. Its callee is in the same task, and cannot answer during a pause."""
        turn = caller.host.turn
        if self.controls is None or turn is None or caller.context.cancelled:
            return 0
        return self.controls.extension(turn.envelope, timeout_ns, self._clock.now())

    def _result_of(
        self,
        caller: CallingTurn,
        run: HandlerRun,
        call: OutgoingCall,
        request: Envelope,
        note: CallNote,
        settings: CallSettings,
    ) -> object:
        """Return the value of a call's answer, or raise the rejection or the failure that it reports."""
        answer = note.answer
        assert answer is not None, "a wait ends with an answer or an error"
        if answer.read:
            self._environment.was_read(request)
        reply = answer.value or answer.error
        if not reply:  # the callee's turn has failed, or was cancelled
            description = describe_failure(note.target, answer)
            error_type = CallCancelled if answer.reason == CANCELLED else CallFailed
            note = self._writer.update_entry(
                caller,
                request.type,
                request.id,
                error=error_type.__name__,
                sentence=description,
                entries=caller.entries,
            )
            raise _error_for_handler(caller, request, note)
        if answer.read:
            run.history.record_read(_read_key(request), encode(answer))
        run.calls_without_reply -= 1
        run.record_reply((CALL, "", 0, request.id), reply)
        module = type(caller.host.agent).__module__
        try:
            return value_of(answer, note.target, wanted=settings.answer, request=call.message_type, module=module)
        except Rejected as rejected:
            if vars(rejected).get(REPAIRABLE) == UNTOUCHED:
                # The callee has done nothing, and the cause can be fixed. So `attempt_failed` may reopen the call.
                if not note.entries:
                    self._writer.update_entry(caller, request.type, request.id, entries=caller.entries)
                caller.raised.append((rejected, request.type, request.id))
            raise

    async def wait_for_answer(
        self, caller: CallingTurn, entry: FinishedStep, since: int, timeout_ns: int | None
    ) -> None:
        """Wait until a child's entry gets an answer. A timeout or a deadlock ends only this wait, and not the call."""
        target = decode_note(entry.result).target
        if target == caller.host.id:
            raise CallDeadlock(f"{target} waits for its own result: give the child another name")
        insists = withdrawal.applies_to(caller.host)
        await self._wait(caller, Wait(since, entry.key, caller.host.id, target, entry.name, insists), timeout_ns)
        note = decode_note(caller.entry(entry.name, entry.key).result)
        if note.error:
            self._writer.update_entry(caller, entry.name, entry.key, error="", sentence="", entries=0)
            if note.answer is None:
                raise _ERRORS[note.error](note.sentence)

    def attempt_failed(self, caller: CallingTurn, error: BaseException) -> None:
        """If a call's error failed the attempt, clear it so that the next attempt waits for the reply again."""
        causes = {id(cause) for cause in _causes(error, _CAUSES_MAX)}
        first_fatal = next((index for index, raised in enumerate(caller.raised) if id(raised[0]) in causes), None)
        if first_fatal is None:
            return
        # Later errors belong to concurrent calls, as in a `gather`.
        for _, name, request_id in caller.raised[first_fatal:]:
            note = decode_note(caller.entry(name, request_id).result)
            # A handler that has since compensated for the error, say with a refund, must not succeed later.
            is_final = (CALL, "", 0, request_id) in run_of(caller.context).attempt.final
            if caller.entries <= note.entries and not is_final:
                # The callee does not retry a failed read, so the caller has to request it again.
                read_failed = note.answer and note.answer.read and not note.answer.value
                reread = {"answer": None, "read": True} if read_failed else {}
                self._writer.update_entry(caller, name, request_id, entries=0, error="", sentence="", since=0, **reread)


def _has_never_left(run: HandlerRun, request: Envelope) -> bool:
    """Whether the records show that no earlier run has sent a request, so that its callee has nothing to clean up."""
    history = run.history
    has_all_records = run.store.ledger is not None and not run.context.host.unreachable_ledgers
    return has_all_records and history.standing is Standing.OWN and request.id not in history.requests


def _raise_if_error_holds(operation: Operation, recorded: bytes | None, note: CallNote) -> None:
    """Raise the error that an earlier run has got from a call, unless the callee may contradict it."""
    if recorded is not None and error_holds(error := decode_error(recorded), note.answer):
        operation.error = recorded
        raise error


def _lacks_reply(note: CallNote) -> bool:
    """Whether a call is open, or was cancelled before its callee changed anything. The handler has seen neither."""
    answer = note.answer
    if note.error or note.read:
        return False
    return answer is None or (answer.reason == CANCELLED and not answer.has_changed)


def _is_being_withdrawn(caller: CallingTurn, wait: Wait) -> bool:
    if caller.context.closed:
        return False
    note = decode_note(caller.entry(wait.name, wait.request).result)
    return note.sentence == WITHDRAWING and (note.answer is None or is_withdrawn(note))


def _end_attempt(caller: CallingTurn, request: Envelope) -> None:
    """End the attempt of a turn that withdraws a call. Its handler must not act on that, since it will call again."""
    run = run_of(caller.context)
    turn = caller.host.turn
    if turn is not None and not run.sequencer.closed:
        withdrawal.note_withdrawn(turn)
        error = CallDeadlock(f"{request.source} has withdrawn its call of {request.target} to break a cycle")
        run.end_attempt(error, asyncio.current_task())


def _error_for_handler(caller: CallingTurn, request: Envelope, note: CallNote) -> Exception:
    """Build a call's error, and remember it, so that `CallRequests.attempt_failed` can trace a failure to its call."""
    error = _ERRORS[note.error](note.sentence)
    if note.answer is not None and note.answer.incurable:
        incurable(error)
    caller.raised.append((error, request.type, request.id))
    return error


def _may_be_sent_again(answer: Answer) -> bool:
    return bool(answer.error) and vars(decode_error(answer.error)).get(REPAIRABLE) == UNTOUCHED


def _read_key(request: Envelope) -> bytes:
    """The history key of a read. It covers the content, since after a rollback the same id may read something else."""
    return request.id + intent_digest(request.target.encode() + b"\0" + request.body)


def _causes(error: BaseException | None, depth: int) -> Iterator[BaseException]:
    if error is not None and depth:
        yield error
        for cause in (error.__cause__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
            yield from _causes(cause, depth - 1)
