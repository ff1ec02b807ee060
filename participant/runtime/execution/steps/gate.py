"""Admission control for steps: a step waits here for a permit, a slot and a thread, and while its agent is drained.

A step that waits here has left nothing in the effect ledger, so no crash or handover can put it in doubt. The wait is
part of its turn, and ends with it. `participant.agents.steps.drain` has the rules of a drain.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Final

from participant.agents.admission.flows import Flows
from participant.agents.hosting.host import files_of
from participant.agents.steps.drain import Deadlines, may_start
from participant.agents.steps.nested import enclosing_steps, release_threads, without_permits
from participant.runtime.execution.replay.run import run_of
from participant.runtime.execution.steps.thread_slots import Slot, ThreadSlots

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

    from participant.agents.admission.fair_queue import Flow
    from participant.agents.context import Context
    from participant.agents.mailbox.task_controls import TaskControls
    from participant.agents.steps.rules import StepCall, TurnSteps
    from participant.runtime.execution.permits.client import PermitClient
    from participant.runtime.execution.permits.permit import Permit
    from participant.runtime.execution.steps.running import Runner, RunningStep, RunningSteps

log = logging.getLogger("cleancut.participant.steps")

_REVIEW_SECONDS: Final = 0.1
"""How often a drain applies its rules again to the steps that wait."""


class StepSuspended(Exception):
    """A step has stopped before an attempt, as for a drain. Its turn goes back to the gate."""


class Drain:
    """One shutdown or shard handover.

    Args:
        agents: The agents that are handed over, or None for all.
        until: Its deadlines.
        callees: Returns the agents for whose replies an agent waits.
    """

    def __init__(
        self, agents: Container[str] | None, until: Deadlines, callees: Callable[[str], Iterable[str]]
    ) -> None:
        self.agents = agents
        self.until = until
        self.callees = callees
        self.awaited: set[str] = set()
        """Agents that must keep working, because a step that is not resumable waits for them."""
        self.sealed = False
        """Whether the drain has stopped waiting for steps, so that none may start."""

    def covers(self, agent: str) -> bool:
        """Whether an agent is handed over."""
        return self.agents is None or agent in self.agents


class StepGate:
    """Decides when the steps of one participant are claimed."""

    def __init__(
        self, running: RunningSteps, runner: Runner, max_steps: int, permit_client: Callable[[], PermitClient] | None
    ) -> None:
        self._running = running
        self._runner = runner
        self.slots = ThreadSlots()
        self._permit_client = permit_client
        """None if there is no cluster, as in ``cleancut check``. Limits then do not apply."""
        self.step_slots = running.slots
        self.in_attempt = running.in_attempt
        self.wait_for_attempts = running.wait_for_attempts
        self.flows = Flows(max_steps)
        self.drains: list[Drain] = []
        self.controls: TaskControls | None = None
        """The paused and cancelled tasks; None while there are none."""
        self._review_due = False
        self._queued: dict[asyncio.Future[None], Context] = {}
        """Steps that wait for a permit, a slot or a thread."""
        self._suspended: dict[asyncio.Future[None], Context] = {}
        self._timer: asyncio.TimerHandle | None = None

    # --- for steps ----------------------------------------------------------------------------------------------------

    async def admit(
        self, context: Context, calls: TurnSteps, call: StepCall, permit: Permit | None = None
    ) -> Slot | None:
        """Wait until a step may be claimed. If it needs a thread, returns a slot that the caller must release."""
        while True:
            if not self.is_open(context):
                if permit is not None:
                    return None  # `admit_limited` gives the permit back first
                await self._suspend(context, calls, call)
                continue
            slot = None
            admitted = False
            try:
                await self._wait_for_step_slot(context, calls, call)
                if call.needs_thread and self.step_slots.holds(call) and self.is_open(context):
                    # The enclosing steps wait for it, so it could never start if they kept all threads.
                    slot = self.slots.request(call.name, self._flow_of(context), urgent=bool(context.within))
                    release_threads(context)
                    if slot.granted is not None:
                        with self.queueing(context):
                            await self._wait(self._queued, slot.granted, context, calls)
                has_thread = not call.needs_thread or (slot is not None and slot.held)
                admitted = has_thread and self.step_slots.holds(call) and self.is_open(context)
            finally:
                if not admitted:
                    self.release(call, slot)
            if admitted:
                return slot

    def release(self, call: StepCall, slot: Slot | None) -> None:
        """Give back what `admit` has reserved for a step that does not start."""
        self.step_slots.release(call)
        if slot is not None:
            slot.release()

    async def admit_limited(
        self, context: Context, calls: TurnSteps, call: StepCall
    ) -> tuple[Permit | None, Slot | None]:
        """Like `admit`, for a step with a limit. The permit comes first, since that wait may take hours."""
        while True:
            if not self.is_open(context):
                await self._suspend(context, calls, call)
                continue
            permit = self.request_permit(context, call)
            if permit is None:
                return None, await self.admit(context, calls, call)
            try:
                while not permit.is_ready() and self.is_open(context):
                    await self.wait_for_permit(context, permit)
                slot = await self.admit(context, calls, call, permit)
            except BaseException:
                permit.release()
                raise
            if self.is_open(context):
                return permit, slot
            permit.release()
            self.release(call, slot)

    def request_permit(self, context: Context, call: StepCall) -> Permit | None:
        """Join the queue of a step's limit."""
        from participant.runtime.execution.permits.permit import Permit

        if self._permit_client is None:
            return None
        retry_now = partial(self.flows.on_retry, context.host)
        return Permit(self._permit_client(), context, call, self.wait_for_permit, retry_now)

    async def wait_for_permit(self, context: Context, permit: Permit) -> None:
        """Wait until a permit may be ready, or a drain has closed the gate."""
        calls = run_of(context).calls
        release_threads(context)
        calls.waiting += 1
        calls.queued += 1
        self._runner.update_waiting(context, calls)
        try:
            with self.queueing_for(permit, context):
                await self._wait(self._queued, permit.changed(), context, calls)
        finally:
            calls.waiting -= 1
            calls.queued -= 1
            self._runner.update_waiting(context, calls)

    async def _wait_for_step_slot(self, context: Context, calls: TurnSteps, call: StepCall) -> None:
        if self.step_slots.take_if_uncontended(call):
            return
        granted = self.step_slots.request(call, self._flow_of(context), urgent=bool(context.within))
        if not granted.done():
            release_threads(context)  # the steps that have the slots may be waiting for threads
            with self.queueing(context):
                await self._wait(self._queued, granted, context, calls)

    async def readmit(self, step: RunningStep, context: Context) -> None:
        """Wait for a slot for a step's next attempt, or until `stops_retries`."""
        slots = self.step_slots
        while not (slots.holds(step.call) or self.stops_retries(step) or slots.take_if_uncontended(step.call)):
            step.backoff = slots.request(step.call, self._flow_of(context), urgent=True)
            release_threads(context)
            if step.slot is not None:
                step.slot.release()
            try:
                with self.queueing(context):
                    await step.backoff
            finally:
                step.backoff = None

    def queueing(self, context: Context, labels: Iterable[str] = ()) -> AbstractContextManager[None]:
        """Count a step as queueing, which holds back further turns like its own. `labels` tell tenants apart."""
        return self.flows.queueing_step(context.host, labels)

    def queueing_for(self, permit: Permit, context: Context) -> AbstractContextManager[None]:
        """Like `queueing`, for a wait that may become long."""
        return self.flows.permit_wait(context.host, permit.labels, permit.queue, permit.since)

    @contextmanager
    def backing_off(self, context: Context) -> Iterator[None]:
        """Count a step between two attempts towards the circuit breaker, so that an outage loads few agents."""
        wait = object()
        self.flows.breaker.add(wait, context.self_id, self._flow_of(context))
        try:
            yield
        finally:
            self.flows.breaker.remove(wait)

    def _flow_of(self, context: Context) -> Flow:
        return self.flows.of_turn(context.host)

    def is_open(self, context: Context) -> bool:
        """Whether its task and all drains allow a step to start in this context."""
        if self.controls is not None and self._is_paused(context, self.controls):
            return False
        for drain in self.drains:
            if not drain.covers(context.self_id):
                continue
            enclosing = [_is_resumable(run_of(inner).step, inner) for inner in enclosing_steps(context)]
            now = asyncio.get_running_loop().time()
            if drain.sealed or not may_start(enclosing, now, drain.until, awaited=context.self_id in drain.awaited):
                return False
        return True

    def _is_paused(self, context: Context, controls: TaskControls) -> bool:
        """Whether a step waits because its task is paused, or is cancelled and its turn has yet to learn of that."""
        turn = context.host.turn
        if turn is None or not controls.mode_of(turn.envelope) or run_of(turn.context).cancelling.event is not None:
            return False
        # A pause may outlast the process and any timeout. A step that this would put in doubt runs to its end.
        for inner in enclosing_steps(context):
            step = run_of(inner).step
            if not _is_resumable(step, inner) or (step is not None and step.timeout_ns is not None):
                return False
        return not self.is_awaited(context.self_id)

    def is_awaited(self, agent: str) -> bool:
        """Whether a drain needs this agent to keep working. See `Drain.awaited`."""
        return any(agent in drain.awaited for drain in self.drains)

    def review_soon(self) -> None:
        """Check the waiting steps again, once for all changes in this iteration of the event loop."""
        if not self._review_due:
            self._review_due = True
            loop = asyncio.get_running_loop()
            loop.call_soon(self._review, loop, context=contextvars.Context())

    async def _suspend(self, context: Context, calls: TurnSteps, call: StepCall) -> None:
        wait = partial(self._hold_turn, context, calls, call)
        if self.controls is not None and self._is_paused(context, self.controls):
            # A pause may last for days, and other tasks need the permits of the enclosing steps.
            await without_permits(context, wait)()
        else:
            await wait()

    async def _hold_turn(self, context: Context, calls: TurnSteps, call: StepCall) -> None:
        # The code around the step must see nothing meanwhile. Otherwise its own timeout could expire because of the
        # drain, and the next owner would replay that as a failure of the step.
        sequencers = [run_of(context).sequencer, *(run_of(inner.outer).sequencer for inner in enclosing_steps(context))]
        for sequencer in sequencers:
            sequencer.suspend()
        release_threads(context)
        wait = partial(self._wait_until_open, context, calls)
        try:
            if context.host.files is None:
                await wait()
            else:
                await files_of(context).manager.steps.suspend(context, call, wait)
                run_of(context).cancel_if_over()
        finally:
            for sequencer in sequencers:
                sequencer.unsuspend()

    async def _wait_until_open(self, context: Context, calls: TurnSteps) -> None:
        # The turn or the drain may have ended while the workspaces were saved.
        run_of(context).cancel_if_over()
        if self.is_open(context):
            return
        calls.waiting += 1
        self._runner.update_waiting(context, calls)
        try:
            # During a shutdown, the whole backlog would otherwise start its turns only to be suspended here.
            shutting_down = any(drain.agents is None for drain in self.drains)
            with self.queueing(context) if shutting_down else nullcontext():
                await self._wait(self._suspended, asyncio.get_running_loop().create_future(), context, calls)
        finally:
            calls.waiting -= 1
            self._runner.update_waiting(context, calls)

    @staticmethod
    async def _wait(
        waiters: dict[asyncio.Future[None], Context], future: asyncio.Future[None], context: Context, calls: TurnSteps
    ) -> None:
        run = run_of(context)
        calls.futures.append(future)  # the end of the turn cancels these
        waiters[future] = context
        try:
            await future
        finally:
            del waiters[future]
        run.cancel_if_over()

    # --- for shutdown and handover ------------------------------------------------------------------------------------

    @contextmanager
    def draining(self, drain: Drain) -> Iterator[None]:
        """Apply a drain. Suspended turns that are still here afterwards continue."""
        self.drains.append(drain)
        loop = asyncio.get_running_loop()
        try:
            self._review(loop)
            yield
        finally:
            self.drains.remove(drain)
            if not loop.is_closed():
                self._review(loop)

    def agents_suspended(self) -> set[str]:
        """Agents whose turn a drain has stopped before a step."""
        return {context.self_id for context in self._suspended.values()}

    def agents_at_risk(self) -> set[str]:
        """Agents with a running step that could be in doubt if it were interrupted now."""
        return {agent for agent, _ in self._steps_at_risk()}

    def _steps_at_risk(self) -> Iterator[tuple[str, StepCall]]:
        for step in self._running.by_token.values():
            context = next((context for context, _ in step.waiters.values()), None)
            if not _is_resumable(step.call, context) or _has_unused_claim(step):
                yield step.agent, step.call

    def _review(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wake each waiting step for which the gate has opened or closed."""
        self._review_due = False
        if self._timer is not None:
            self._timer.cancel()
        if self.drains:
            self._timer = loop.call_later(_REVIEW_SECONDS, self._review, loop, context=contextvars.Context())
        for drain in self.drains:
            drain.awaited = self._awaited(drain)
        woken = [future for future, context in self._suspended.items() if self.is_open(context)]
        woken += [future for future, context in self._queued.items() if not self.is_open(context)]
        woken += [step.backoff for step in self._running if step.backoff is not None and self.stops_retries(step)]
        for future in woken:
            if not future.done():
                future.set_result(None)

    def stops_retries(self, step: RunningStep) -> bool:
        """Whether a step's next attempt is left to the next owner. That needs a turn which returns to the step."""
        return any(not self.is_open(context) for context, _ in step.waiters.values())

    def _awaited(self, drain: Drain) -> set[str]:
        callers = [agent for agent, call in self._steps_at_risk() if call.has_steps and drain.covers(agent)]
        awaited: set[str] = set()
        while callers:
            new = set(drain.callees(callers.pop())) - awaited
            awaited |= new
            callers += new
        return awaited


def _has_unused_claim(step: RunningStep) -> bool:
    """Whether a side effect is between attempts that all did nothing. It releases its claim once the gate closes."""
    has_failed = step.failing_since is not None
    return has_failed and step.is_awaited and not (step.call.repeatable or step.doubt.attempts)


def _is_resumable(call: StepCall | None, context: Context | None) -> bool:
    """Whether a running step can be interrupted safely. `context` is None if no turn is waiting for it."""
    if call is None or call.idempotent:
        return True
    if call.with_steps is None or not call.has_steps or context is None:
        return False
    try:
        return call.with_steps.again(run_of(context).nested.begun_inside(call.nesting_id)) is True
    except Exception:
        log.debug("WithSteps.again of step %s has failed, so the drain waits for the step", call.name, exc_info=True)
        return False
