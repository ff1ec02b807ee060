"""The task factory that wraps every task a turn starts, directly or through `gather`, a task group or a library.

asyncio stops the event loop when a task raises `SystemExit`, before any awaiter sees it. Only a task factory can
prevent that. The factory also registers the task for replay, and tracks it if the turn's message is suspected of
crashing the process. The application's own factory keeps working, and tasks outside turns are left alone.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, ClassVar
from weakref import WeakSet

from participant.agents.context import Context
from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.rules import IN_STEP
from participant.runtime.execution.replay.inherited_context import stop_inheritance
from participant.runtime.execution.replay.loop_hooks import (
    in_own_lane,
    patch_process,
    restore_method,
    unwatch_timers,
    watch_timers,
)
from participant.runtime.shared.user_code.default_pool import restore_default_pool, split_default_pool
from participant.runtime.shared.user_code.exits import EXITS, contained
from participant.runtime.shared.user_code.watch import WATCH, Watch
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol.errors import LocalProtocolError
from protocol.system.open_files import reserve_for_imports


class LoopGuard:
    """One participant's use of the asyncio hooks: the task factory, the timer hooks and the turns' thread pool.

    A loop's hooks are removed when its last guard is released, and the process-wide ones when no loop has a guard.
    A task that an interrupted turn has left running keeps the latter, since they stop it from calling a tool.
    """

    _lock: ClassVar = threading.RLock()
    _active: ClassVar[WeakSet[LoopGuard]] = WeakSet()
    """Weak, so that a participant that is never closed does not keep its loop alive."""
    _left_running: ClassVar[WeakSet[asyncio.Task[Any]]] = WeakSet()
    _process_patches: ClassVar[ExitStack | None] = None

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None

    def install(self) -> None:
        """Install any missing hooks on the running loop. Cheap enough to call for every turn."""
        loop = asyncio.get_running_loop()
        is_first_call = self.loop is None
        if is_first_call:
            with self._lock:
                self.loop = loop
                self._active.add(self)
                if LoopGuard._process_patches is None:
                    LoopGuard._process_patches = patch_process()
                    LoopGuard._process_patches.enter_context(reserve_for_imports())
                    stop_inheritance()
        watch_timers(loop)
        if is_first_call or type(loop.get_task_factory()) is not _Factory:
            _install_factory(loop)
            split_default_pool(loop)

    def release(self) -> None:
        """Remove the hooks that no other participant needs. Idempotent."""
        loop = self.loop
        if loop is None:
            return
        with self._lock:
            self.loop = None
            self._active.discard(self)
            if not any(guard.loop is loop for guard in self._active):
                _remove_factory(loop)
                unwatch_timers(loop)
                restore_default_pool(loop)
                for task in filter(_continues_interrupted_turn, asyncio.all_tasks(loop)):
                    self._left_running.add(task)
                    task.add_done_callback(lambda _: LoopGuard.unpatch_process_if_unused())
            self.unpatch_process_if_unused()

    @classmethod
    def unpatch_process_if_unused(cls) -> None:
        """Remove the process-wide hooks, unless a loop that is still open needs them."""
        with cls._lock:
            loops = [guard.loop for guard in cls._active]
            loops += [task.get_loop() for task in cls._left_running if not task.done()]
            in_use = any(loop is not None and not loop.is_closed() for loop in loops)
            if cls._process_patches is not None and not in_use:
                cls._process_patches.close()
                cls._process_patches = None


def _install_factory(loop: asyncio.AbstractEventLoop) -> None:
    current = loop.set_task_factory
    installer = current if isinstance(current, _Installer) else _Installer(current)
    with suppress(AttributeError):  # on a loop that takes no attributes, each turn reinstalls the factory
        loop.set_task_factory = installer  # type: ignore[method-assign]
    installer(loop.get_task_factory())


def _remove_factory(loop: asyncio.AbstractEventLoop) -> None:
    installer: object = loop.set_task_factory
    if isinstance(installer, _Installer):
        restore_method(loop, "set_task_factory", installer.original)
    factory: object = loop.get_task_factory()
    if isinstance(factory, _Factory):
        factory.outermost = False  # a library may still hold it, and chain to it later
        loop.set_task_factory(factory.wrapped)


def agent_of(task: asyncio.Task[Any]) -> str:
    """The agent whose turn started a task, or "" for any other task. Safe to call from any thread."""
    turn: Context | None = getattr(task, "cleancut_turn", None)
    return "" if turn is None else turn.self_id


def _continues_interrupted_turn(task: asyncio.Task[Any]) -> bool:
    turn: Context | None = getattr(task, "cleancut_turn", None)
    return turn is not None and not turn.outlived


class _Installer:
    """Wraps ``set_task_factory`` to keep our factory outermost. Tracing libraries set theirs at any time."""

    def __init__(self, real: Callable[..., None]) -> None:
        self.original = real
        self._newest: _Factory | None = None

    def __call__(self, factory: Any) -> None:  # noqa: ANN401 - asyncio's own
        ours = factory if type(factory) is _Factory else _Factory(factory)
        if factory is not None and not callable(factory):
            self.original(factory)  # it raises
        # The new factory may chain to our previous one, which must not register the same task again.
        if self._newest is not None:
            self._newest.outermost = False
        ours.outermost = True
        self._newest = ours
        self.original(ours)


class _Factory:
    def __init__(self, before: Callable[..., Any] | None) -> None:
        self.wrapped = before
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
            task.cleancut_turn = turn
        return task

    def _make(self, loop: asyncio.AbstractEventLoop, coroutine: Any, options: dict[str, Any], task: Any = None) -> Any:  # noqa: ANN401 - as above
        if self.wrapped is not None:
            return self.wrapped(loop, coroutine, **options)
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
            _warn_if_outlived(error)
            raise

    def throw(self, *error: Any) -> object:  # noqa: ANN401 - in either of its forms
        turn = TURN_CONTEXT.get()
        if isinstance(turn, Context) and turn.calls is not None:
            turn.calls.interruptions += 1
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
            _warn_if_outlived(error)
            raise


def _warn_if_outlived(error: LocalProtocolError) -> None:
    """Warn about the error of a task that outlived its turn. Nothing awaits it, so the error would go unnoticed."""
    turn = TURN_CONTEXT.get()
    if isinstance(turn, Context) and turn.outlived and not IN_STEP.get():
        kind = turn.self_id.partition("/")[0]
        warn_once(
            f"a task started by a handler of kind {kind} was refused after the end of its turn: "
            f"{str(error).removeprefix(f'agent {turn.self_id}: ')}. Await the task in the handler"
        )
