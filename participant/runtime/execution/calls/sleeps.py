"""Durable sleeps (``ctx.sleep``), and the other waits of a turn that end at a deadline.

A sleep's deadline is durable before the wait begins, so a restart does not extend it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from participant.agents.context import Context
from participant.agents.replay.binding import Sort
from participant.runtime.execution.calls.call_environment import CallClock
from participant.runtime.execution.replay.run import HandlerRun, run_of

if TYPE_CHECKING:
    from collections.abc import Collection, Coroutine

    from participant.agents.replay.lanes import Lane


class Sleeps:
    """The pending sleeps and receives of one participant's turns."""

    def __init__(self, clock: CallClock) -> None:
        self._clock = clock
        self._sleeps: dict[Context, dict[asyncio.Future[None], int | None]] = {}
        """The waits of each context, with their deadlines in driver time."""

    def sleep(self, context: Context, ns: int) -> Coroutine[Any, Any, None]:
        """Sleep durably: the deadline is recorded, so a rerun sleeps only for the remaining time."""
        run = run_of(context)
        lane = context.current_lane()
        if run.restarted is None:
            return self._sleep(run, lane, ns)
        # A sleep has only a number, which cannot show that a record is its own.
        return run.restarted.guard_other(run, has_record=lambda: False, start=partial(self._sleep, run, lane, ns))

    def _sleep(self, run: HandlerRun, lane: Lane, ns: int) -> Coroutine[Any, Any, None]:
        context = run.context
        line = None if run.exact is None else run.exact.request(Sort.WAIT, "ctx.sleep", seconds=ns / 1e9)
        number = lane.count("sleep")
        while run.workflow is not None and run.workflow.guard.passes_over(("sleep", lane.name, number, b"")):
            number = lane.count("sleep")
        operation = run.matching.begin_other(("sleep", lane.name, number, b""))

        async def until_deadline() -> None:
            has_expired = operation.position in run.history.ahead
            if run.workflow is not None:
                await run.workflow.guard.before_wait(operation, operation.position, ns, has_expired=has_expired)
            if has_expired:
                return  # it finished in an earlier run, regardless of this host's clock
            latest = self._clock.time_of_day() + ns
            deadline = run.time(operation.position, latest)
            if run.workflow is not None:
                deadline = run.workflow.timeouts.deadlines.of_sleep(operation.position, ns, deadline, latest)
            await run.store.persist(durable=True)
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            remaining_ns = min(ns, max(0, deadline - self._clock.time_of_day()))
            await self.wait_until(context, future, self._clock.now() + remaining_ns)

        if line is not None and run.exact is not None:
            return run.executor.execute(operation, run.exact.in_order(line, operation, until_deadline))
        return run.executor.execute(operation, until_deadline)

    async def wait_until(self, context: Context, future: asyncio.Future[None], deadline: int | None) -> None:
        """Await a future, and resolve it at the deadline. The turn counts as waiting meanwhile."""
        timer = None
        if deadline is not None:
            timer = self._clock.call_at(deadline, lambda: None if future.done() else future.set_result(None))
        sleeps = self._sleeps.setdefault(context, {})
        sleeps[future] = deadline
        try:
            await future
        finally:
            del sleeps[future]
            if timer is not None:
                timer.cancel()

    def is_sleeping(self, agent: str) -> bool:
        """Whether an agent's turn is in ``ctx.sleep``, or in a ``receive`` with a timeout."""
        waits = (pending for context, pending in self._sleeps.items() if context.self_id == agent)
        return any(deadline is not None for pending in waits for deadline in pending.values())

    def deadlines(self, context: Context) -> list[int | None]:
        """Return the deadlines of a context's pending sleeps and receives."""
        return [end for future, end in self._sleeps.get(context, {}).items() if not future.done()]

    def turns_waiting(self) -> list[Context]:
        """Return the turns that have waits, none of which has ended."""
        return [context for context, sleeps in self._sleeps.items() if _all_pending(sleeps) and not context.within]

    def cancel(self, context: Context) -> None:
        """Cancel the waits of a turn that is over."""
        for sleep in self._sleeps.pop(context, ()):
            sleep.cancel()


def _all_pending(waits: Collection[asyncio.Future[None]]) -> bool:
    return bool(waits) and not any(wait.done() for wait in waits)
