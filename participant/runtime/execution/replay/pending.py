"""Detects a missing ``await`` in code such as ``if ctx.ask(...):``, where the coroutine would always count as "yes".

The truth test itself cannot raise, because ``if pending: await pending`` is valid. It is recorded instead, and until
the tested coroutine is awaited or closed, the turn fails if it tries to:

* commit, or reject its message;
* run any step, question or call, if the tested coroutine is no longer referenced and so can never be awaited;
* run one that the testing task, or a child of it, created after the test.

A failure stands even if the handler catches the error.

`participant.runtime.execution.replay.unawaited` deals with a coroutine that is neither tested nor awaited.
"""

from __future__ import annotations

import asyncio
import inspect
import weakref
from collections.abc import Coroutine
from contextvars import ContextVar
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

from participant.agents.steps.rules import TruthTest, TurnSteps
from participant.runtime.execution.replay.unawaited import Unawaited, describe_operation
from protocol import checks

if TYPE_CHECKING:
    from collections.abc import Generator

    from participant.agents.context import Context
    from participant.agents.steps.rules import Call

_TASK_TESTS: Final[ContextVar[tuple[TruthTest, ...]]] = ContextVar("cleancut truth tests", default=())
"""The tests that may have influenced the running task."""
_START_ITERATIONS: Final = 8
"""Loop iterations in which a tested coroutine can still start, as in ``gather(other, wait_for(tested, 5))``."""


class PendingResult(Coroutine[Any, Any, Any]):
    """What ``ctx.step``, ``ctx.ask`` and ``ctx.call`` return: a coroutine proxy that records truth tests.

    Args:
        context: The context of the turn, or of the enclosing step.
        coroutine: Runs the operation.
        operation: The step or question, or a description, for the error message.
    """

    __slots__ = ("__weakref__", "_context", "_coroutine", "_earlier_tests", "_operation")

    def __init__(self, context: Context, coroutine: Coroutine[Any, Any, Any], operation: Call | str) -> None:
        self._context = context
        self._coroutine = coroutine
        self._operation = operation
        calls = context.calls = context.calls or TurnSteps()
        history = None if context.run is None else context.run.sequencer.history
        events_seen = 0 if history is None else history.at
        calls.unawaited[coroutine] = Unawaited(context, coroutine, operation, events_seen, calls.interruptions)
        self._earlier_tests: tuple[TruthTest, ...] | None = _TASK_TESTS.get() if calls.truth_tests else ()
        """The tests that preceded this operation in its task. None once it is awaited."""

    def __del__(self) -> None:
        if self._earlier_tests is None:
            return
        calls = self._context.calls
        if calls is not None:
            unawaited = calls.unawaited.get(self._coroutine)
            was_tested = any(test.coroutine is self._coroutine for test in calls.truth_tests)
            if unawaited is not None and not was_tested and not self._context.closed:
                unawaited.report(calls)
            calls.unawaited.pop(self._coroutine, None)
            if was_tested:
                return  # the open coroutine fails the turn
        self._coroutine.close()  # Python's own warning would name one of our functions

    def __bool__(self) -> bool:
        context = self._context
        if self._earlier_tests is not None and not context.closed:
            calls = context.calls = context.calls or TurnSteps()
            test = TruthTest(self._coroutine, weakref.ref(self), describe_operation(self._operation))
            calls.truth_tests = (*_others_open(calls.truth_tests, test), test)
            _TASK_TESTS.set((*_others_open(_TASK_TESTS.get(), test), test))
        return True

    def __await__(self) -> Generator[Any, None, Any]:
        calls = self._context.calls
        if calls is not None:
            if self._coroutine in calls.unawaited:
                del calls.unawaited[self._coroutine]
            if calls.truth_tests or calls.never_awaited:
                self._add_guard(calls)
        self._earlier_tests = None
        return self._coroutine.__await__()

    def send(self, value: object) -> object:
        if self._earlier_tests is not None:
            self.__await__()
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> object:  # noqa: ANN401 - in either of its forms
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # Programs use `inspect.iscoroutine(result)` to decide whether to await a callback's result.
        return CoroutineType

    def __getattr__(self, name: str) -> object:
        # Debuggers, anyio and a task's `repr` read `cr_frame` and the like.
        return getattr(self._coroutine, name)

    def __repr__(self) -> str:
        return f"<coroutine {describe_operation(self._operation)}>"

    def _add_guard(self, calls: TurnSteps) -> None:
        if self._earlier_tests is None or inspect.getcoroutinestate(self._coroutine) != inspect.CORO_CREATED:
            return
        if calls.broken is None:  # otherwise the tests must stay, so that later operations are refused too
            calls.truth_tests = tuple(test for test in calls.truth_tests if test.coroutine is not self._coroutine)
        earlier = [test.coroutine for test in self._earlier_tests]
        self._coroutine = _guarded(self._context, calls, self._coroutine, earlier)


async def _guarded(
    context: Context, calls: TurnSteps, coroutine: Coroutine[Any, Any, Any], earlier: list[Any]
) -> object:
    """Run an operation, unless it may depend on a truth test. `earlier` has the coroutines tested before it."""
    suspects: list[TruthTest] = []
    try:
        for _ in range(_START_ITERATIONS):
            open_tests = (test for test in calls.truth_tests if test.is_open)
            suspects = [test for test in open_tests if test.coroutine in earlier or test.proxy() is None]
            if not suspects:
                break
            await asyncio.sleep(0)
        else:
            if not _is_waived(context, suspects):
                calls.fail_if_not_awaited(context.self_id)
        if calls.broken is not None:
            raise calls.broken
        return await coroutine
    finally:
        coroutine.close()


def _is_waived(context: Context, suspects: list[TruthTest]) -> bool:
    """An earlier release let the turn continue while it could still await the tested coroutines."""
    if any(test.proxy() is None for test in suspects):
        return False
    mistake = (
        f"agent {context.self_id}: {suspects[0].description} was used as a condition without `await`, and counted as "
        "true. Await it first, or test `is not None`"
    )
    return context.waives(checks.MISSING_AWAIT, mistake)


def _others_open(tests: tuple[TruthTest, ...], new: TruthTest) -> list[TruthTest]:
    return [test for test in tests if test.is_open and test.coroutine is not new.coroutine]
