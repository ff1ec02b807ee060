"""The task factory that wraps every task a turn starts, directly or through `gather`, a task group or a library.

asyncio stops the event loop when a task raises `SystemExit`, before any awaiter sees it. Only a task factory can
prevent that. The factory also registers the task for replay, and tracks it if the turn's message is suspected of
crashing the process. The application's own factory keeps working, and tasks outside turns are left alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from participant.agents.context import Context
from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.rules import IN_STEP
from participant.runtime.execution.replay.loop_hooks import in_own_lane, watch_timers
from participant.runtime.shared.user_code.default_pool import split_default_pool
from participant.runtime.shared.user_code.exits import EXITS, contained
from participant.runtime.shared.user_code.watch import WATCH
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol.errors import LocalProtocolError

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from participant.runtime.shared.user_code.watch import Watch


def guard_tasks() -> None:
    """Guard the tasks that turns start on the running loop from now on. A second call costs next to nothing."""
    loop = asyncio.get_running_loop()
    watch_timers(loop)
    if type(loop.get_task_factory()) is not _Factory:
        if not isinstance(loop.set_task_factory, _Installer):
            with suppress(AttributeError):  # a loop that takes no attributes gets ours back with each turn
                loop.set_task_factory = _Installer(loop.set_task_factory)  # type: ignore[method-assign]
        install = loop.set_task_factory
        (install if isinstance(install, _Installer) else _Installer(install))(loop.get_task_factory())
        split_default_pool(loop)


def agent_of(task: asyncio.Task[Any]) -> str:
    """The agent whose turn started a task, or "" for any other task. Safe to call from any thread."""
    return getattr(task, "cleancut_agent", "")


class _Installer:
    """Wraps ``set_task_factory`` to keep our factory outermost. Tracing libraries set theirs at any time."""

    def __init__(self, real: Callable[..., None]) -> None:
        self._real = real
        self._newest: _Factory | None = None

    def __call__(self, factory: Any) -> None:  # noqa: ANN401 - asyncio's own
        ours = factory if type(factory) is _Factory else _Factory(factory)
        if factory is not None and not callable(factory):
            self._real(factory)  # it raises
        # The new factory may chain to our previous one, which must not register the same task again.
        if self._newest is not None:
            self._newest.outermost = False
        ours.outermost = True
        self._newest = ours
        self._real(ours)


class _Factory:
    def __init__(self, before: Callable[..., Any] | None) -> None:
        self._before = before
        self.outermost = True

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:  # noqa: ANN401 - asyncio's own
        context = options.get("context")
        turn = TURN_CONTEXT.get() if context is None else context.get(TURN_CONTEXT)
        if turn is None or not self.outermost:
            return self._make(loop, coroutine, options)
        if LANE.get() is NO_LANE and not IN_STEP.get() and WATCH.get() is None:
            # The participant's own task for a step handles exits itself.
            task = self._make(loop, coroutine, options)
        else:
            if asyncio.iscoroutine(coroutine):
                coroutine = _Guarded(coroutine, WATCH.get() if context is None else context.get(WATCH))
            task = in_own_lane(partial(self._make, loop, coroutine, options), context)
        if isinstance(turn, Context):
            task.cleancut_agent = turn.self_id
        return task

    def _make(self, loop: asyncio.AbstractEventLoop, coroutine: Any, options: dict[str, Any], task: Any = None) -> Any:  # noqa: ANN401 - as above
        if self._before is not None:
            return self._before(loop, coroutine, **options)
        if task is None:
            return asyncio.Task(coroutine, loop=loop, **options)
        task.__init__(coroutine, loop=loop, **options)
        return task


class _Guarded(Coroutine[Any, Any, Any]):
    """A coroutine proxy. An ``async def`` wrapper would not forward a cancellation that arrives before it starts."""

    __slots__ = ("_inner", "_watch")

    def __init__(self, inner: Any, watch: Watch | None) -> None:  # noqa: ANN401 - whatever asyncio takes for a coroutine
        self._inner = inner
        self._watch = watch

    def send(self, value: object) -> object:
        if self._watch is not None:
            return self._resume(self._inner.send, value)
        # `_resume`, inlined because this runs after every await.
        try:
            return self._inner.send(value)
        except EXITS as error:
            raise contained(error) from error
        except LocalProtocolError as error:
            _say_if_too_late(error)
            raise

    def throw(self, *error: Any) -> object:  # noqa: ANN401 - in either of its forms
        return self._resume(self._inner.throw, *error)

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, None, Any]:
        return self._inner.__await__()  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> object:
        # Debuggers, anyio and the task's `repr` look at `cr_frame` and the like.
        return getattr(self._inner, name)

    def _resume(self, method: Callable[..., object], *arguments: object) -> object:
        try:
            return method(*arguments) if self._watch is None else self._watch.run(method, *arguments)
        except EXITS as error:
            raise contained(error) from error
        except LocalProtocolError as error:
            _say_if_too_late(error)
            raise


def _say_if_too_late(error: LocalProtocolError) -> None:
    """Warn about the error of a task that outlived its turn. Nothing awaits it, so the error would go unnoticed."""
    turn = TURN_CONTEXT.get()
    if isinstance(turn, Context) and turn.outlived and not IN_STEP.get():
        kind = turn.self_id.partition("/")[0]
        warn_once(
            f"a task started by a handler of kind {kind} was refused after the end of its turn: "
            f"{str(error).removeprefix(f'agent {turn.self_id}: ')}. Await the task in the handler"
        )
