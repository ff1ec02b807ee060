"""Warns of state that the function of a step changes. A finished step does not run again, so a restart loses the change.

An assignment is seen when it is made. A change in place, such as ``self.notes.append(...)`` or the same on an argument, is
seen by comparing the turn's working copies before and after the step's code has run. The handler may change them, too,
while the step waits. So an ``async def`` is compared around each stretch between two waits. Threads and tasks of a step
run between these stretches, and are compared only if the turn has no other step meanwhile.
"""

from __future__ import annotations

import types
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeVar

from participant.state.long.watch import NEAR_MAX, Watch, quick_watch
from participant.state.warn_once import warn_once

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Generator, Iterable

    from participant.state.fields import AgentState
    from participant.state.history import Cell

T = TypeVar("T")

STEP_WATCH: Final[ContextVar[StepWatch | None]] = ContextVar("cleancut step watch", default=None)
"""Of the step in which the running code was started."""


class StepWatch:
    """Watches an agent's state during one call of a step's function.

    Args:
        state: The agent's.
        step: The step's name.
        alone: Whether the turn has had no other step or question since this one began.
        in_thread: The function is a plain one.
    """

    __slots__ = ("_alone", "_in_thread", "_seen", "_state", "_step", "_used")

    def __init__(self, state: AgentState, step: str, alone: Callable[[], bool], *, in_thread: bool) -> None:
        self._state = state
        self._step = step
        self._alone = alone
        self._in_thread = in_thread
        self._seen: dict[int, tuple[Cell, object, Watch]] = {}
        """Working copies by their ids."""
        self._used: set[int] = set()
        """Those that a thread or a task of the step may have changed since the last stretch."""

    def read(self, cell: Cell, value: object) -> None:
        """The step has got a working copy."""
        self._see(cell, value)
        self._used.add(id(value))

    def _see(self, cell: Cell, value: object) -> None:
        if id(value) not in self._seen and len(self._seen) < NEAR_MAX and cell.state is self._state:
            self._seen[id(value)] = cell, value, quick_watch(value)

    def wrote(self, cell: Cell) -> None:
        """The step has changed a field."""
        if cell.state is not self._state:
            return  # the step has made another agent, whose ``__init__`` sets first values
        warn_once(
            f"step {self._step} has changed self.{cell.name} of an agent {self._state.agent_id.partition('/')[0]}. A finished "
            "step does not run again, so the change is lost if its turn runs again. Return the value from the step, and "
            "change the state in the handler",
            cell.spec,
        )

    async def around(self, call: Callable[[], Awaitable[T]], arguments: Iterable[object]) -> T:
        """Make the call, and await it."""
        outside = STEP_WATCH.set(self)
        try:
            # The step may have any of them in a closure.
            for cell in self._state.touched[:NEAR_MAX]:
                for value in cell.working_copies():
                    self._see(cell, value)
            self._used.update(map(id, arguments))
            result: T = await self._in_stretches(call().__await__())
            return result
        finally:
            self._seen = {}
            STEP_WATCH.reset(outside)

    @types.coroutine
    def _in_stretches(self, call: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        given: Any = None
        advance: Callable[[Any], Any] = call.send
        while True:
            try:
                waits_for = advance(given)
            except StopIteration as end:
                return end.value
            finally:
                given = None
                self._compare(self._seen)
            try:
                given, advance = (yield waits_for), call.send
            except BaseException as error:  # noqa: BLE001 - it is for the call, as a cancellation is
                given, advance = error, call.throw
            self._compare(self._used if self._alone() else ())

    def _compare(self, its_own: Container[int]) -> None:
        """Warn of changes of the working copies with these ids. The others were the handler's."""
        for at, (cell, value, watch) in tuple(self._seen.items()):
            if not watch.unchanged():
                self._seen[at] = cell, value, quick_watch(value)
                if at in its_own and self._state.in_turn():
                    self.wrote(cell)
        if not self._in_thread:
            self._used.clear()
