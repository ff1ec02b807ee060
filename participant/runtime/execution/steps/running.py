"""Tracks the steps that are running in this process.

Each step runs in its own task, so it can outlive the turn that waits for it. Interrupting it would leave its effect
unknown, so its running attempt completes and its outcome is recorded. A rerun of the turn joins it. Its stream is
dropped while no turn is waiting.

Only a `repeatable` step is stopped: when its turn is cancelled, ends, or continues without it. It is not stopped when
the attempt fails, for example on a timeout, because the next attempt will need the result.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from participant.agents.steps.doubt import Doubt
from participant.agents.steps.rules import IN_COMPENSATION, StepCall, TurnSteps
from participant.effects.entries import State, plain_name, step_around
from participant.runtime.execution.replay.run import run_of
from protocol.control.alerts import RETRYING, Alert

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Coroutine, Iterator

    from participant.agents.context import Context
    from participant.agents.streaming import StepSource
    from participant.effects.ledger import Known
    from participant.runtime.execution.permits.permit import Permit
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.step_slots import StepSlots
    from participant.runtime.execution.steps.thread_slots import Slot

    Work = Callable[["RunningStep"], Coroutine[Any, Any, Known]]

_FAILING_ALERT_NS: Final = 10_000_000_000
"""A few quick retries are normal for a step with ``retry=``."""


class Runner(Protocol):
    """What is needed of `participant.runtime.execution.steps.runner.StepRunner`."""

    def spawn(self, coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[None] | None:
        """Do something in the background."""
        ...

    def start_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Like `spawn`, but whoever awaits the task gets the errors of the ledger."""
        ...

    def update_waiting(self, context: Context, calls: TurnSteps) -> None:
        """Update whether a turn only waits."""
        ...

    def is_in_long_wait(self, token: str) -> bool:
        """Whether a step's function, or that of a step inside it, waits for a person or for time."""
        ...

    def step_left_open(self) -> None:
        """Note that a step which no turn awaits has ended without an outcome."""
        ...

    def start_polling(self) -> None:
        """Poll a shared ledger for answers and decisions made at other participants."""
        ...


class RunningStep:
    """One step, from its claim until its task has ended."""

    __slots__ = (
        "agent",
        "attempt_ended",
        "backoff",
        "call",
        "calling",
        "doubt",
        "elsewhere",
        "failing_since",
        "given_up_by",
        "given_up_in",
        "has_started",
        "is_for_compensation",
        "last_failure",
        "late",
        "least_pause_ns",
        "next_attempt",
        "pausing",
        "permit",
        "slot",
        "source",
        "task",
        "token",
        "unwanted",
        "waiters",
    )

    def __init__(self, agent: str, token: str, call: StepCall, slot: Slot | None, permit: Permit | None) -> None:
        self.agent = agent
        self.token = token
        self.call = call
        self.slot = slot
        """The thread that is reserved for the first call of a plain function."""
        self.permit = permit
        """The permit for the current attempt, if the step has a limit."""
        self.task: asyncio.Task[Known]
        self.waiters: dict[asyncio.Future[None], tuple[Context, TurnSteps]] = {}
        self.source: StepSource | None = None
        """The output stream of the latest attempt."""
        self.has_started = False
        """Whether ``create_task`` has returned. An eager task factory runs the step before that."""
        self.is_for_compensation = IN_COMPENSATION.get()
        """Whether it is a saga's compensation, or inside one."""
        self.calling = False
        """Whether its function is running."""
        self.pausing = False
        """Whether it is waiting between two attempts."""
        self.failing_since: int | None = None
        self.least_pause_ns = 0
        """Lengthens its next pause, in which an operator wants to end its turn."""
        self.last_failure = ""
        """Unlike `next_attempt`, it stays while the next attempt runs."""
        self.next_attempt: tuple[str, int] | None = None
        """Why it waits, and until when."""
        self.backoff: asyncio.Future[None] | None = None
        """Resolving this future ends that wait early."""
        self.elsewhere = False
        """Its agent has moved to another participant, so its function is not called here again."""
        self.doubt = Doubt()
        self.late = False
        """Whether an attempt of its turn has timed out, which suggests that the step is hanging."""
        self.unwanted = False
        """Whether it is repeatable and abandoned, and will be stopped if its turn continues."""
        self.given_up_by = ""
        """Its key in `RunningSteps.given_up`, if it is there."""
        self.given_up_in = b""
        """The id of the turn that has given it up."""
        self.attempt_ended: asyncio.Event | None = None
        """Exists only once `RunningSteps.wait_for_given_up` needs it."""

    @property
    def is_awaited(self) -> bool:
        """Whether an open turn is waiting for it."""
        return any(not context.closed for context, _ in self.waiters.values())


class RunningSteps:
    """The running steps of one participant, by step id (token)."""

    def __init__(self, ledger: LedgerClient, runner: Runner, slots: StepSlots) -> None:
        self.slots = slots
        self._ledger = ledger
        self._runner = runner
        self.by_token: dict[str, RunningStep] = {}
        self.hanging: dict[RunningStep, None] = {}
        """Steps that can no longer be joined: they are being stopped, or a second call has superseded them."""
        self.given_up: dict[str, dict[RunningStep, None]] = {}
        """By agent: the steps that a turn has stopped waiting for, until they end."""

    def __iter__(self) -> Iterator[RunningStep]:
        return iter([*self.by_token.values(), *self.hanging])

    def start(self, step: RunningStep, work: Work) -> None:
        """Create a step's task. Register its first waiter beforehand, since an eager task starts immediately."""
        self.by_token[step.token] = step
        step.task = asyncio.get_running_loop().create_task(self._run(step, work), name=f"step {step.call.name}")
        step.has_started = True

    async def _run(self, step: RunningStep, work: Work) -> Known:
        try:
            return await work(step)
        except Exception:
            # Retrieve the exception, in case the turn has ended. The step then stays in doubt in the ledger.
            cast("asyncio.Task[Known]", asyncio.current_task()).add_done_callback(asyncio.Task.exception)
            if step.doubt.attempts or not step.is_awaited:  # a handler that catches the error may go on for days
                self._runner.step_left_open()
            raise
        finally:
            self._finished(step)

    def _finished(self, step: RunningStep) -> None:
        if self.slots.queue.flows or self.slots.held.get(id(step.call)):
            self.slots.release(step.call)
        else:
            self.slots.held.pop(id(step.call), None)  # the same, without the cost of a call
        if step.slot is not None:
            step.slot.release()
        if step.permit is not None:
            step.permit.release()
        if self.by_token.get(step.token) is step:
            del self.by_token[step.token]
        elif step in self.hanging:
            del self.hanging[step]
        if step.given_up_by:
            self._forget_given_up(step)
        if step.attempt_ended is not None and not step.task.get_loop().is_closed():
            step.attempt_ended.set()
        for ended in step.waiters:
            if not ended.done() and not ended.get_loop().is_closed():
                ended.set_result(None)

    def _forget_given_up(self, step: RunningStep) -> None:
        steps = self.given_up[step.given_up_by]
        del steps[step]
        if not steps:
            del self.given_up[step.given_up_by]
        step.given_up_by = ""

    def join(self, step: RunningStep, context: Context, calls: TurnSteps) -> asyncio.Future[None]:
        """Register a turn as a waiter until `leave`. `asyncio.shield` would cost one more loop iteration."""
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        step.waiters[ended] = context, calls
        if step.attempt_ended is not None:
            step.attempt_ended.set()  # it is no longer given up
        if step.source is not None:
            step.source.unheard = False
        if step.pausing:
            _show_next_attempt(step, calls)
            calls.waiting += 1
            self._runner.update_waiting(context, calls)
        return ended

    def leave(self, step: RunningStep, ended: asyncio.Future[None]) -> None:
        """Remove a waiter, after the step has ended or the turn has abandoned it."""
        context, calls = step.waiters.pop(ended)
        if (
            ended.cancelled()
            and not step.given_up_by
            and (step in self.hanging or self.by_token.get(step.token) is step)
        ):
            step.given_up_by = step.agent
            step.given_up_in = context.turn_id
            self.given_up.setdefault(step.agent, {})[step] = None
        if step.pausing:
            calls.next_attempts.pop(step.token, None)
            calls.waiting -= 1
        if step.source is not None:
            step.source.unheard = not step.waiters

    async def pause(self, step: RunningStep, ns: int, reason: str) -> None:
        """Pause between two attempts of a step. Turns that await it count as waiting meanwhile."""
        ns = max(ns, step.least_pause_ns)
        step.least_pause_ns = 0
        if ns <= 0:
            await asyncio.sleep(0)
            return
        step.next_attempt = reason, self._ledger.now() + ns
        step.last_failure = reason
        if step.failing_since is None:
            step.failing_since = self._ledger.now()
        self._set_pausing(step, pausing=True)
        step.backoff = asyncio.get_running_loop().create_future()
        try:
            await self._ledger.sleep(ns, step.backoff)
        finally:
            step.next_attempt = None
            step.backoff = None
            self._set_pausing(step, pausing=False)

    async def pause_until(self, step: RunningStep, future: asyncio.Future[None]) -> None:
        """Like `pause`, until a future resolves."""
        self._set_pausing(step, pausing=True)
        step.backoff = future
        try:
            await future
        finally:
            step.backoff = None
            self._set_pausing(step, pausing=False)

    def end_pauses(self, turn_ids: Container[bytes]) -> None:
        """Let the steps of ended turns give up now. Until their next attempt was due, they would look under way."""
        for step in self:
            is_left_over = step.call.turn_id in turn_ids and not step.is_awaited
            if is_left_over and step.next_attempt is not None and step.backoff is not None and not step.backoff.done():
                step.backoff.set_result(None)

    def _set_pausing(self, step: RunningStep, *, pausing: bool) -> None:
        step.pausing = pausing
        if step.attempt_ended is not None:
            step.attempt_ended.set()
        for context, calls in step.waiters.values():
            _show_next_attempt(step, calls)
            calls.waiting += 1 if pausing else -1
            if context.run is not None:
                run_of(context).cancelling.review()
            self._runner.update_waiting(context, calls)

    async def wait_for_given_up(
        self, agent: str, within: str = "", retry: tuple[bytes, StepCall] | None = None
    ) -> None:
        """Wait for the running attempts of an agent's side effects that nothing awaits. Each has its time limit.

        With `within`, only for those directly inside the step with this id. A `retry` does not wait for itself.
        """
        while True:
            given_up = self.given_up.get(agent, ())
            steps = (step for step in given_up if _acts_unawaited(step) and not _is_retried(step, retry))
            step = next((step for step in steps if within in {"", step_around(step.call.name)}), None)
            if step is None:
                return
            step.attempt_ended = step.attempt_ended or asyncio.Event()
            step.attempt_ended.clear()
            if self._runner.is_in_long_wait(step.token):
                self.stop(step)
            await step.attempt_ended.wait()

    def in_attempt(self, agent: str, turn_id: bytes) -> list[RunningStep]:
        """Return a turn's side effects whose outcome is on its way. A step that is made of steps acts through those."""
        return [
            step
            for step in self.by_token.values()
            if step.agent == agent and step.call.turn_id == turn_id
            if not (step.pausing or step.call.repeatable or step.call.has_steps)
        ]

    async def wait_for_attempts(self, agent: str, turn_id: bytes) -> None:
        """Wait until the steps that are `in_attempt` now have ended or pause."""
        for step in self.in_attempt(agent, turn_id):
            while step in self.in_attempt(agent, turn_id):
                step.attempt_ended = step.attempt_ended or asyncio.Event()
                step.attempt_ended.clear()
                await step.attempt_ended.wait()

    def began_long_wait(self, agent: str) -> None:
        """Have `wait_for_given_up` look again, since a step's function has begun to wait for a person or for time."""
        for step in self.given_up.get(agent, ()):
            if step.attempt_ended is not None:
                step.attempt_ended.set()

    def alerts(self) -> list[Alert]:
        """Return an alert for each agent whose turn waits for a step that keeps failing."""
        long_ago = self._ledger.now() - _FAILING_ALERT_NS
        failing = (step for step in self if step.failing_since is not None and step.failing_since <= long_ago)
        reasons = {step.agent: step.last_failure for step in failing if step.is_awaited}
        return [Alert(kind=RETRYING, agent=agent, detail=f"step {reason}") for agent, reason in reasons.items()]

    def failing_compensations(self) -> dict[str, tuple[str, bool]]:
        """By agent: the compensation of a saga that is being retried, and whether it has raised an alert by now."""
        long_ago = self._ledger.now() - _FAILING_ALERT_NS
        return {
            step.agent: (plain_name(step.call.name), step.failing_since <= long_ago)
            for step in self
            if step.failing_since is not None and step.is_for_compensation and step.is_awaited
        }

    def cancel(self, step: RunningStep) -> None:
        """Cancel a step's task. A function in a thread keeps running, and its result is dropped."""
        # A task that is cancelled before its first step runs none of its code.
        step.task.add_done_callback(lambda _: self._finished(step))
        step.task.cancel()

    def detach(self, step: RunningStep) -> None:
        """Detach a step, so that no turn joins this invocation."""
        if self.by_token.get(step.token) is step:
            del self.by_token[step.token]
            self.hanging[step] = None

    def stop(self, step: RunningStep) -> None:
        """Cancel a step that is repeatable or has nested steps, unless an open turn is waiting for it."""
        if self.by_token.get(step.token) is step and not step.is_awaited:
            # Nested steps keep their own claims. A function that takes the token also acts by itself.
            call = step.call
            needs_no_claim = call.harmless or (call.idempotent and not step.doubt.attempts)
            step.task.add_done_callback(lambda _: self.abandon(step.token, repeatable=needs_no_claim))
            self.cancel(step)
            self.detach(step)

    def abandon(self, token: str, *, repeatable: bool) -> None:
        """Clean up a step that no turn will reach again: release its unfinished claim, or keep it as in doubt."""
        if (step := self.by_token.get(token)) is None:
            self._runner.spawn(self._abandon(token, repeatable=repeatable))
        else:
            step.task.add_done_callback(lambda _: self._runner.spawn(self._abandon(token, repeatable=repeatable)))

    async def _abandon(self, token: str, *, repeatable: bool) -> None:
        ledger = self._ledger
        entry = await ledger.ask(lambda: ledger.backend.entry(token))
        if entry is None or entry.state is not State.CLAIMED or token in self.by_token:
            return
        if repeatable:
            await ledger.ask(lambda: ledger.backend.end(token, ledger.fence(), entry.claim_id, State.RELEASED))
        elif (spare := ledger.extras.spare) is not None:
            # The step is in doubt. Exempt it from pruning until an operator settles it.
            await ledger.ask(lambda: spare((token,), ledger.fence()))

    def stay(self, agents: Container[str]) -> None:
        """Stop starting calls for all but these agents, since the others may soon run at another participant.

        A call in progress continues, because it cannot be reverted. Its outcome is recorded unless the new host has
        taken the step over. A step that is claimed but not running is dropped, and the new host resolves its claim.
        """
        for step in self:
            step.elsewhere = step.agent not in agents
            if step.elsewhere and not step.calling:
                self.cancel(step)

    async def either(self, hanging: RunningStep, again: Coroutine[Any, Any, Known]) -> Known:
        """Wait for a possibly hanging call or its repetition, whichever finishes first.

        The old one is not cancelled.
        """
        old = hanging.task
        repeated = asyncio.get_running_loop().create_task(again)
        try:
            await asyncio.wait({old, repeated}, return_when=asyncio.FIRST_COMPLETED)
            if old.done() and not old.cancelled() and old.exception() is None:
                return old.result()
            outcome = await repeated
            if hanging.given_up_by:
                self._forget_given_up(hanging)  # the step has its outcome, so the old call is a duplicate
            return outcome
        finally:
            repeated.cancel()


def _is_retried(step: RunningStep, retry: tuple[bytes, StepCall] | None) -> bool:
    if retry is None:
        return False
    turn_id, call = retry
    return (step.given_up_in, step.call.position, step.call.intent) == (turn_id, call.position, call.intent)


def _acts_unawaited(step: RunningStep) -> bool:
    may_have_effect = step.call.has_steps or not step.call.repeatable
    return may_have_effect and not (step.pausing or step.is_awaited)


def _show_next_attempt(step: RunningStep, calls: TurnSteps) -> None:
    if step.next_attempt is None:
        calls.next_attempts.pop(step.token, None)
    else:
        calls.next_attempts[step.token] = step.next_attempt
