"""Waits for a workflow's children, and cancels them.

``ctx.start`` is matched and released like a send, but its message is a call. The child's answer is stored in the
parent's journal when it arrives, so the parent can read it after the child is forgotten.

Rules:
    * Each wait for that answer is an event of its own, and a replay repeats its error. A later wait sees a later
      answer, such as that of a dead letter's retry.
    * A cancellation names the parent's own request. So it never ends a run that somebody else has started.
    * It leaves in order with the parent's sends. It is idempotent, so each replay repeats it until the child answers.
    * After a rollback it leaves together with the request. A child that was cancelled before it ran has no record of
      that, and would run until the parent's replay had caught up.
    * A ``TaskGroup`` cancels its waits when an error passes through it, but the retry needs those children. So the
      child of a cancelled wait is cancelled only once the function acts, waits, or ends without such a retry.
    * If the function first calls that child again, as a polling loop does, the new wait takes over the old requests.
      A later call continues the cancelled child (`participant.agents.workflows.continuation`).
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.agents.calls.answers import describe_failure
from participant.agents.calls.errors import CallCancelled, CallFailed, CallTimeout, error_holds
from participant.agents.replay.binding import Sort
from participant.agents.steps.errors import decode_error
from participant.legacy.edits.edited_waits import FOREVER, event_of
from participant.runtime.execution.steps.given_up import CANCEL_ITERATIONS
from protocol.calls import CALL, CANCEL_TYPE, CANCELLED, Answer, decode_note
from protocol.epochs.journal import SEND, FinishedStep, Position
from protocol.errors import incurable

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from participant.agents.workflows.sends import Send
    from participant.legacy.edits.wait_guard import WaitGuard
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.sending import Sender
    from protocol.envelope import Envelope

_CANCEL_SENT: Final = b"cleancut child cancelled\0"
_TOO_LATE: Final = b"cleancut child had ended\0"


class _Abandoned(NamedTuple):
    """A ``call_workflow`` whose wait was cancelled."""

    request: Envelope
    send_request: Callable[[], None] | None
    """None if an earlier run has given the wait up before it sent the request."""
    earlier: list[Envelope]
    """The requests of the waits that it had taken over."""


class ChildCalls:
    """The children of one run. `admit` notes an action, and returns whether it may start."""

    def __init__(self, run: HandlerRun, sender: Sender, calls: CallRunner, admit: Callable[[str], bool]) -> None:
        self._run = run
        self._context = run.context
        self._sender = sender
        self._calls = calls
        self._admit = admit
        self._awaited: dict[bytes, list[asyncio.Future[None]]] = {}
        """The requests that a task waits for, each with the other tasks' waits."""
        self.open_calls: set[Operation] = set()
        """The calls of ``call_workflow`` that the function waits for."""
        self._abandoned: dict[tuple[str, bytes], list[_Abandoned]] = {}
        """The waits that have just been cancelled, by child and arguments."""
        self._abandoned_at = 0
        """How many events the function had seen when it cancelled the first of them."""

    @property
    def _guard(self) -> WaitGuard:
        assert self._run.workflow is not None, "only a workflow has children"
        return self._run.workflow.guard

    def _entry(self, kind: str, name: str, request_id: bytes) -> FinishedStep | None:
        return self._context.host.journals.get(self._context.turn_id, {}).get((kind, name, 0, request_id))

    # --- waiting ------------------------------------------------------------------------------------------------------

    def must_ask(self, start: Send, request_type: str) -> bool:
        """Whether release 0.5.0 has started this child, or has asked it for its outcome with this type of request."""
        if (request_type, start.request.target) in self._run.records.requests:
            return True
        has_left = self._entry(SEND, start.type, start.id) is not None
        return has_left and self._entry(CALL, start.type, start.id) is None

    async def answer(self, start: Send, timeout_ns: int | None) -> Answer:
        """Return the answer that has the child's result, or raise as `Context.call` does."""
        lane = self._context.current_lane()
        if self._run.exact is not None:
            self._run.exact.request(Sort.WAIT, f"the wait for {start.request.target}", seconds=(timeout_ns or 0) / 1e9)
        # For `Context.patched`, a wait that has begun is like a sleep.
        wait = ("sleep", lane.name, lane.count(f"child {start.id.hex()}"), start.id)
        self._run.records.waits_reached.add(wait)
        operation = self._run.matching.begin_other(event_of(wait))
        work = partial(self._recorded_answer, operation, wait, start, timeout_ns)
        answer: Answer = await self._run.executor.execute(operation, work)
        self._run.record_reply(operation.position, answer.value)
        return answer

    async def _recorded_answer(
        self, operation: Operation, wait: Position, start: Send, timeout_ns: int | None
    ) -> Answer:
        run = self._run
        error = run.records.error_of(operation)
        has_expired = error is not None and isinstance(decode_error(error), CallTimeout)
        has_answer = not has_expired and (error is not None or run.records.was_answered(operation))
        length = FOREVER if timeout_ns is None else timeout_ns
        await self._guard.before_wait(operation, wait, length, has_expired=has_expired, has_message=has_answer)
        if error is not None:
            recorded = decode_error(error)
            if error_holds(recorded, None) or error_holds(recorded, await self._arrival(start, 0, None)):
                operation.error = error
                raise recorded
        now = self._calls.time_of_day()
        since = run.time(wait, now)
        if run.records.was_answered(operation):
            timeout_ns = None  # after a rollback the child may take longer
        elif run.history.failures:
            since = run.time((f"wait after {run.history.failures} failures", *wait[1:]), now)
        answer = await self._arrival(start, since, timeout_ns)
        if _CANCEL_SENT + start.id in run.history.reads:
            self._note_if_ended(start.id, answer)
        if answer.error:
            raise decode_error(answer.error)
        if not answer.value:
            error_type = CallCancelled if answer.reason == CANCELLED else CallFailed
            failure = error_type(describe_failure(start.request.target, answer))
            raise incurable(failure) if answer.incurable else failure
        return answer

    async def _arrival(self, start: Send, since: int, timeout_ns: int | None) -> Answer:
        while True:
            self._run.cancel_if_over()
            entry = self._entry(CALL, start.type, start.id)
            if entry is None:
                assert self._sender.is_busy, "a start is queued until it has its entry"
                await self._sender.flush()
            elif (answer := decode_note(entry.result).answer) is not None:
                return answer
            elif self._run.history.due and self._run.store.ledger is not None:
                await self._run.store.persist(durable=not self._context.host.state.logged)
            elif start.id in self._awaited:
                await self._wait_behind(start, since, timeout_ns)
            else:
                await self._wait_first(entry, since, timeout_ns)

    async def _wait_first(self, entry: FinishedStep, since: int, timeout_ns: int | None) -> None:
        self._awaited[entry.key] = []
        try:
            await self._calls.wait_for_answer(self._context, entry, since, timeout_ns)
        finally:
            for other in self._awaited.pop(entry.key):
                if not other.done():
                    other.set_result(None)

    async def _wait_behind(self, start: Send, since: int, timeout_ns: int | None) -> None:
        deadline = None
        if timeout_ns is not None:
            remaining = since + timeout_ns - self._calls.time_of_day()
            if remaining <= 0:
                raise CallTimeout(f"{start.request.target} has not ended within {timeout_ns / 1e9:g} s")
            deadline = self._calls.instant() + remaining
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._awaited[start.id].append(future)
        await self._calls.sleeps.wait_until(self._context, future, deadline)

    # --- cancelling ---------------------------------------------------------------------------------------------------

    def cancel_by_handle(self, target: str, name: str, request_id: bytes) -> None:
        """Like `cancel`, as a request of the function. One that follows from an abandoned wait has no line."""
        if self._run.exact is not None:
            self._run.exact.request(Sort.SEND, f"the cancellation of {target}")
        self.cancel(target, name, request_id)

    def cancel(self, target: str, name: str, request_id: bytes) -> None:
        """Cancel the child that this request has started, unless it has ended."""
        self.cancel_abandoned()
        if not self._admit(f"cancelled {target}"):
            return
        history = self._run.history
        entry = self._entry(CALL, name, request_id)
        answer = None if entry is None else decode_note(entry.result).answer
        if answer is not None:
            self._note_if_ended(request_id, answer)
        is_cancelled = answer is not None and answer.reason == CANCELLED
        if not is_cancelled and _TOO_LATE + request_id not in history.reads:
            is_new = _CANCEL_SENT + request_id not in history.reads
            if is_new and not self._guard.admits_cancellation(target):
                return
            history.record_read(_CANCEL_SENT + request_id, b"")
            self._sender.in_order(partial(self._send_cancellation, target, request_id), is_new=is_new)

    def request_sent(self, request: Envelope) -> None:
        """Repeat the cancellation of a request that a rollback has erased."""
        reads = self._run.history.reads
        if _CANCEL_SENT + request.id in reads and _TOO_LATE + request.id not in reads:
            self._send_cancellation(request.target, request.id)

    def _send_cancellation(self, target: str, request_id: bytes) -> None:
        self._calls.writer.send_signal(self._context.self_id, target, CANCEL_TYPE, [(request_id, 0)])

    def _note_if_ended(self, request_id: bytes, answer: Answer) -> None:
        """Record that a cancellation came too late. After a rollback it might come in time, and change the outcome."""
        if answer.value or answer.error:
            self._run.history.record_read(_TOO_LATE + request_id, b"")

    async def cancel_with_wait(
        self,
        operation: Operation,
        reply: Callable[[], Coroutine[Any, Any, Any]],
        send_request: Callable[[], None] | None,
    ) -> object:
        """Await the reply to a ``call_workflow``. If the function cancels this wait, cancel the child."""
        assert operation.request is not None, "it is a call"
        child = operation.request.target, operation.request.body
        earlier = self._requests_of(self._abandoned.pop(child, []))
        self.open_calls.add(operation)
        try:
            return await reply()
        except asyncio.CancelledError:
            # An eviction, a shutdown and a failed attempt cancel the wait too, but the next run resumes it.
            if not (self._context.closed or self._run.sequencer.closed):
                if not self._abandoned:
                    self._abandoned_at = self._run.history.at
                self._abandoned.setdefault(child, []).append(_Abandoned(operation.request, send_request, earlier))
                self._run.sequencer.after_reaction(self.cancel_abandoned)
            raise
        finally:
            self.open_calls.remove(operation)

    def is_abandoned(self, request: Envelope) -> bool:
        """Whether the function has just cancelled a wait for this child, which still runs."""
        return (request.target, request.body) in self._abandoned

    def cancel_abandoned(self) -> None:
        """Cancel the children whose waits have been cancelled."""
        abandoned = self._abandoned
        self._abandoned = {}
        if not (self._context.closed or self._run.sequencer.closed):
            for waits in abandoned.values():
                self._wait_cancelled(waits)

    def _keep_abandoned(self) -> None:
        """Leave those children to the next attempt, unless their waits were cancelled before the latest event."""
        if self._abandoned_at == self._run.history.at:
            self._abandoned.clear()

    def _wait_cancelled(self, waits: list[_Abandoned]) -> None:
        # The newest goes first, or it could start the child in place of a cancelled one that had not yet run.
        for request in reversed(self._requests_of(waits)):
            self.cancel(request.target, request.type, request.id)

    def _requests_of(self, waits: list[_Abandoned]) -> list[Envelope]:
        """Return the requests to cancel with these waits. Those that a rollback has erased are sent again."""
        requests: list[Envelope] = []
        for request, send_request, earlier in waits:
            requests += earlier
            entry = self._entry(CALL, request.type, request.id)
            if entry is not None:
                # Otherwise release 0.5.0 made the call, and its workflow may since have relied on the child.
                if decode_note(entry.result).ends_with_wait:
                    requests.append(request)
            elif send_request and request.id in self._run.records.requests.get((request.type, request.target), ()):
                # Only this request lets the child find its steps, to continue or to clean up.
                self._sender.in_order(send_request)
                requests.append(request)
        return requests

    async def notice_cancellations(self, *, is_retried: bool = False) -> None:
        """Let a ``task.cancel()`` just before the function's end reach its child, unless a retry needs that child."""
        for _ in range(CANCEL_ITERATIONS):
            if self.open_calls:
                await asyncio.sleep(0)
        if is_retried:
            self._keep_abandoned()
        self.cancel_abandoned()
