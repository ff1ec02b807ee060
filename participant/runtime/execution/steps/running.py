"""The steps that run in this process, with one record for each.

A step runs in a task of its own, so it outlasts the wait for it. Nobody could tell afterwards whether a step has happened
that was cut off, so it goes on, and its end is recorded. A turn that comes to it again joins it. What it streams is dropped
while no turn waits for it.

Only a `repeatable` step is stopped: when its turn is cancelled or over, or goes on without it. If the attempt fails
instead, as by a time limit, the next one is going to need the result.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Protocol, cast

from participant.effects.entries import State
from participant.runtime.base.tasks import begin_if_idle

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Coroutine, Iterator

    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall, TurnSteps
    from participant.agents.streaming import StepSource
    from participant.effects.ledger import Known
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.thread_slots import Slot

    Work = Callable[["RunningStep"], Coroutine[Any, Any, Known]]


class Runner(Protocol):
    """What is needed of `participant.runtime.execution.steps.runner.StepRunner`."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Do something in the background."""
        ...

    def note_waiting(self, context: Context, calls: TurnSteps) -> None:
        """Update whether a turn only waits."""
        ...

    def look(self) -> None:
        """Look into a shared ledger for what people have said elsewhere."""
        ...


class RunningStep:
    """One step, from its claim until its task has ended."""

    __slots__ = (
        "agent",
        "backoff",
        "call",
        "calling",
        "elsewhere",
        "has_started",
        "late",
        "pausing",
        "slot",
        "source",
        "task",
        "token",
        "unwanted",
        "waiters",
    )

    def __init__(self, agent: str, token: str, call: StepCall, slot: Slot | None) -> None:
        self.agent = agent
        self.token = token
        self.call = call
        self.slot = slot
        """The thread that is reserved for the first call of a plain function."""
        self.task: asyncio.Task[Known]
        self.waiters: dict[asyncio.Future[None], tuple[Context, TurnSteps]] = {}
        self.source: StepSource | None = None
        """What the latest call of its function streams."""
        self.has_started = False
        """Whoever has started its task has returned from that."""
        self.calling = False
        """Its function runs."""
        self.pausing = False
        """It is between two attempts."""
        self.backoff: asyncio.Future[None] | None = None
        """Setting its result ends that pause."""
        self.elsewhere = False
        """Its agent has moved to another participant, so its function is not called here again."""
        self.late = False
        """An attempt of its turn has failed because it took too long, so it may hang."""
        self.unwanted = False
        """It is repeatable, and is stopped if its turn goes on."""


class RunningSteps:
    """The records of one participant."""

    def __init__(self, ledger: LedgerClient, runner: Runner) -> None:
        self._ledger = ledger
        self._runner = runner
        self.by_token: dict[str, RunningStep] = {}
        self.hanging: dict[RunningStep, None] = {}
        """Steps that no turn can join any more: they are being stopped, or their call was repeated beside them."""

    def __iter__(self) -> Iterator[RunningStep]:
        return iter([*self.by_token.values(), *self.hanging])

    def start(self, step: RunningStep, work: Work) -> None:
        """Give a step its task. Its first waiter is there already, since the task may begin at once."""
        self.by_token[step.token] = step
        step.task = asyncio.get_running_loop().create_task(self._run(step, work), name=f"step {step.call.name}")
        begin_if_idle(step.task)
        step.has_started = True

    async def _run(self, step: RunningStep, work: Work) -> Known:
        try:
            return await work(step)
        except Exception:
            # If its turn has ended, nobody takes the error. The ledger then has the step as in doubt.
            cast("asyncio.Task[Known]", asyncio.current_task()).add_done_callback(asyncio.Task.exception)
            raise
        finally:
            self._over(step)

    def _over(self, step: RunningStep) -> None:
        if step.slot is not None:
            step.slot.release()
        if self.by_token.get(step.token) is step:
            del self.by_token[step.token]
        elif step in self.hanging:
            del self.hanging[step]
        for ended in step.waiters:
            if not ended.done() and not ended.get_loop().is_closed():
                ended.set_result(None)

    def join(self, step: RunningStep, context: Context, calls: TurnSteps) -> asyncio.Future[None]:
        """Let a turn wait for a step, until `leave`. `asyncio.shield` would take one more round of the loop."""
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        step.waiters[ended] = context, calls
        if step.source is not None:
            step.source.unheard = False
        if step.pausing:
            calls.waiting += 1
            self._runner.note_waiting(context, calls)
        return ended

    def leave(self, step: RunningStep, ended: asyncio.Future[None]) -> None:
        """The step has ended, or the turn has given it up."""
        _, calls = step.waiters.pop(ended)
        if step.pausing:
            calls.waiting -= 1
        if step.source is not None:
            step.source.unheard = not step.waiters

    async def pause(self, step: RunningStep, ns: int) -> None:
        """Pause between two attempts of a step. Turns that await it count as waiting meanwhile."""
        if ns <= 0:
            await asyncio.sleep(0)
            return
        self._note_pause(step, pausing=True)
        step.backoff = asyncio.get_running_loop().create_future()
        try:
            await self._ledger.sleep(ns, step.backoff)
        finally:
            step.backoff = None
            self._note_pause(step, pausing=False)

    def _note_pause(self, step: RunningStep, *, pausing: bool) -> None:
        step.pausing = pausing
        for context, calls in step.waiters.values():
            calls.waiting += 1 if pausing else -1
            self._runner.note_waiting(context, calls)

    def cancel(self, step: RunningStep) -> None:
        """Cancel a step's task. A function in a thread runs on, and its result is dropped."""
        # A task that is cancelled before its first step runs none of its code.
        step.task.add_done_callback(lambda _: self._over(step))
        step.task.cancel()

    def let_go(self, step: RunningStep) -> None:
        """A turn that comes to this step is not to wait for this call of it."""
        if self.by_token.get(step.token) is step:
            del self.by_token[step.token]
            self.hanging[step] = None

    def stop(self, step: RunningStep) -> None:
        """End a step that may be repeated or has taken steps, unless an open turn waits for it."""
        if self.by_token.get(step.token) is step and all(context.closed for context, _ in step.waiters.values()):
            step.task.add_done_callback(lambda _: self.abandon(step.token, repeatable=step.call.idempotent))
            self.cancel(step)
            self.let_go(step)

    def abandon(self, token: str, *, repeatable: bool) -> None:
        """No turn comes to this step again. If it has a claim without an end, or is left with one, see to that."""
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
            # It is in doubt, and stays in sight until somebody settles it.
            await ledger.ask(lambda: spare((token,), ledger.fence()))

    def stay(self, agents: Container[str]) -> None:
        """Only these agents stay here in the next incarnation. Others may soon run at another participant.

        If a call for one of the others is under way, it goes on, since it cannot be taken back. Its end is recorded,
        unless the new host has taken the step over. No further call is made here for such an agent. If a step is
        claimed and its function does not run, the step is dropped here: the new host finds out what became of the
        claim.
        """
        for step in self:
            step.elsewhere = step.agent not in agents
            if step.elsewhere and not step.calling:
                self.cancel(step)

    async def either(self, hanging: RunningStep, again: Coroutine[Any, Any, Known]) -> Known:
        """Wait for a call that may hang, or for its repetition, whichever ends first. The old call is not cancelled."""
        old, made = hanging.task, asyncio.get_running_loop().create_task(again)
        try:
            await asyncio.wait({old, made}, return_when=asyncio.FIRST_COMPLETED)
            if old.done() and not old.cancelled() and old.exception() is None:
                return old.result()
            return await made
        finally:
            made.cancel()
