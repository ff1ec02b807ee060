"""Implements ``ctx.wait_task``: a turn waits for the end of another task, as a program does.

The outcome and the deadline are recorded in the turn's replay history, so a turn that runs again sees the same. It
still waits again for a recorded status, because a rollback may have brought the task's work back.

The exception is an attempt that fails without having acted on a failed task or a timeout. The next one waits again with
a new deadline, so that it sees a task that has been repaired (`participant.agents.replay.attempt`).

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

import asyncio
import contextvars
import re
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.agents.calls.errors import CallDeadlock
from participant.agents.replay.binding import Sort
from participant.agents.steps.errors import decode_error
from participant.runtime.execution.replay.run import run_of
from protocol.control.alerts import PROGRAM_MISTAKE, Alert
from protocol.control.tasks import TaskStatus
from protocol.envelope import Envelope, task_of
from protocol.errors import Refused, SnapshotError

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterable, Iterator

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.cluster.tasks.requests import TaskRequests
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.shared.core import Core

_KEY: Final = "task"
_GENERATED_TOKEN: Final = re.compile("[0-9a-f]{32}")
_STALLED_MINUTES: Final = 5


class TaskWaits:
    """The turns of one participant that wait for tasks."""

    def __init__(self, core: Core, requests: TaskRequests, calls: CallRunner) -> None:
        self._core = core
        self._requests = requests
        self._calls = calls
        self._waiting: dict[str, dict[asyncio.Future[TaskStatus], AgentHost]] = {}
        self._timed: set[asyncio.Future[TaskStatus]] = set()
        """The waits with a timeout, which ends any cycle that they are part of."""
        self._alert_at: dict[asyncio.Future[TaskStatus], int] = {}
        """The instant from which each wait without a timeout may raise an alert."""

    def wait(self, context: Context, token: str, timeout_ns: int | None) -> Coroutine[Any, Any, TaskStatus]:
        """Return an awaitable for the final status of a task."""
        run = run_of(context)
        lane = context.current_lane()

        def start() -> Coroutine[Any, Any, TaskStatus]:
            if run.exact is not None:
                run.exact.request(Sort.WAIT, f"the wait for task {token}", seconds=(timeout_ns or 0) / 1e9)
            # For replay this is a durable sleep: it has no effect, and ends at some later time.
            operation = run.matching.begin_other(("sleep", lane.name, lane.count("sleep"), token.encode()))
            return run.executor.execute(operation, partial(self._recorded_wait, context, operation, token, timeout_ns))

        if run.restarted is None:
            return start()
        return run.restarted.guard_other(run, has_record=lambda: False, start=start)

    async def _recorded_wait(
        self, context: Context, operation: Operation, token: str, timeout_ns: int | None
    ) -> TaskStatus:
        run = run_of(context)
        run.attempt.task_waits[operation.position] = operation.number
        if (error := run.records.error_of(operation)) is not None:
            operation.error = error
            raise decode_error(error)
        key = msgspec.msgpack.encode((_KEY, operation.position))
        now = self._calls.time_of_day()
        began = run.time(operation.position, now)
        if run.history.failures:
            _, lane, ordinal, _ = operation.position
            began = run.time(("now", lane, ordinal, f"wait after {run.history.failures} failures".encode()), now)
        await run.store.persist(durable=True)
        earlier = run.history.reads.get(key)
        recorded = earlier is not None and (
            operation.position in run.history.ahead or msgspec.json.decode(earlier, type=TaskStatus).state != "failed"
        )
        left_ns = None if timeout_ns is None or recorded else max(0, timeout_ns - max(0, now - began))
        # Only the history shows that a finished task has existed. It is needed for names, which can be misspelled.
        has_history = context.host.history is not None
        exists = earlier is not None or not has_history or _GENERATED_TOKEN.fullmatch(token) is not None
        status = await self._until_finished(context, token, left_ns, exists=exists)
        run.cancel_if_over()
        if not recorded:
            run.history.replace_read(key, msgspec.json.encode(status))
        run.record_reply(operation.position, run.history.reads[key])
        status = msgspec.json.decode(run.history.reads[key], type=TaskStatus)
        run.attempt.saw_failed_task |= status.state == "failed"
        return status

    async def _until_finished(self, context: Context, token: str, left_ns: int | None, *, exists: bool) -> TaskStatus:
        future: asyncio.Future[TaskStatus] = asyncio.get_running_loop().create_future()
        clock = self._core.clock
        timer = None
        if left_ns is not None:
            self._timed.add(future)
            timeout = TimeoutError(f"task {token!r} has not finished in time, and continues")
            timer = clock.call_at(clock.now() + left_ns, partial(_fail, future, timeout))
        else:
            self._alert_at[future] = clock.now() + _STALLED_MINUTES * 60 * 1_000_000_000
        asking = self._core.tasks.spawn(
            self._ask(future, token, exists=exists),
            name="wait for a task",
            context=contextvars.Context(),
        )
        waiting = self._waiting.setdefault(token, {})
        waiting[future] = context.host
        run_of(context).calls.futures.append(future)  # the end of the turn cancels these
        self._calls.task_waits[future] = context
        self._core.wake()
        try:
            return await future
        finally:
            asking.cancel()
            self._alert_at.pop(future, None)
            if timer is not None:
                timer.cancel()
                self._timed.remove(future)
            del self._calls.task_waits[future]
            del waiting[future]
            if not waiting:
                del self._waiting[token]

    async def _ask(self, future: asyncio.Future[TaskStatus], token: str, *, exists: bool) -> None:
        try:
            status = await self._requests.send(token, "wait", None, exists=exists)
        except SnapshotError as error:
            # Any other error means that the participant is ending. The turn is then abandoned, and must not fail.
            if isinstance(error, Refused) and error.code in {"no-task", "internal"}:
                _fail(future, error)
        else:
            if not future.done():
                future.set_result(status)

    async def check_now(self) -> None:
        """Return once the waits for tasks that have finished by now have ended. For `testing.Cluster`."""

        async def check(token: str) -> None:
            with suppress(Refused):  # an unknown task ends its waits, too
                if not (await self._requests.send(token, "status", None)).finished:
                    return
            if token in self._waiting:
                await asyncio.wait(self._waiting[token])

        await asyncio.gather(*map(check, self._waiting))

    def alerts(self) -> Iterator[Alert]:
        """Report the oldest long wait without a timeout. `break_deadlocks` sees no cycle through a call or a peer."""
        oldest = next(iter(self._alert_at), None)
        if oldest is not None and self._alert_at[oldest] <= self._core.clock.now():
            agent = self._calls.task_waits[oldest].self_id
            yield Alert(
                kind=PROGRAM_MISTAKE,
                agent=agent,
                detail=f"it has waited over {_STALLED_MINUTES} minutes for a task, which may be waiting for it. "
                "If so, cancel its turn. Give ctx.wait_task a timeout=",
            )

    def break_deadlocks(self, tokens: Iterable[str]) -> None:
        """Fail each wait for a task that needs the waiting agent, which handles nothing else meanwhile."""
        for token in tokens:
            for future, host in self._waiting.get(token, {}).items():
                if future.done():
                    continue
                message = self._blocked_message(token, host, follow_waits=future not in self._timed)
                if message is not None:
                    problem = (
                        f"{host.id} waits for task {token!r}, which needs the {message.type} that waits for {host.id}"
                    )
                    _fail(future, CallDeadlock(f"{problem}. Send that message to another agent, or with task=True"))

    def _blocked_message(self, token: str, waiter: AgentHost, *, follow_waits: bool) -> Envelope | None:
        """Find a message for `waiter` that the task needs, directly or through other agents here that wait."""
        queued = {task_of(message): message for message, _ in waiter.unhandled()}
        if token in queued or not follow_waits:
            return queued.get(token)
        # Follow the waits backwards: a task is blocked if it has a message for an agent that waits for a blocked task.
        blocked = list(queued)
        for task in blocked:
            for future, other in self._waiting.get(task, {}).items():
                if future.done() or future in self._timed:
                    continue
                for message, _ in other.unhandled():
                    if task_of(message) not in queued:
                        queued[task_of(message)] = queued[task]
                        blocked.append(task_of(message))
        return queued.get(token)


def _fail(future: asyncio.Future[TaskStatus], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
