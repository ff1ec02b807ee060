"""Warns of state that the function of a step changes. A finished step does not run again, so a restart loses the change.

An assignment is seen when it is made. A change in place, such as ``self.notes.append(...)`` or the same on an argument, is
seen by comparing the turn's working copies from time to time. The handler may change them, too, while steps run. So a
change counts only if the handler has not run since the last look. Looks are taken when a step begins or ends, and before
and after the handler is given the end of another one.

An agent with its own ``capture`` has no working copies. The attributes that this method names are compared instead, since
it must not be called within a turn. These and arrays cost more, and are watched only in some calls of each step.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextvars import ContextVar
from functools import lru_cache, partial
from types import CodeType
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import msgspec

from participant.state.long.watch import NEAR_MAX, Watch, is_sampled, quick_watch
from participant.state.warn_once import warn_once

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable, Iterator

    from participant.state.fields import AgentState
    from participant.state.history import Cell

T = TypeVar("T")

STEP_WATCH: Final[ContextVar[StepWatch | None]] = ContextVar("cleancut step watch", default=None)
"""Of the step in which the running code was started."""


class HandlerAtRest(Protocol):
    """The tasks of a turn's handler."""

    looks: Looks | None
    """Set while steps are watched. It must look whenever the handler has come to rest."""

    def rest(self) -> object:
        """Two results are equal only if no code of the handler has run in between. None: it may be running."""
        ...

    def waits_outside(self) -> bool:
        """Whether the handler waits for a thread or a socket of its own."""
        ...


class _Seen(msgspec.Struct):
    """A working copy, or an attribute that ``capture`` reads."""

    name: str
    about: object
    make: Callable[[], Watch]
    watch: Watch
    step: str = ""
    """The last one that is known to have got it."""


class Looks:
    """Compares what one turn has of its agent's state, as long as one of its steps runs."""

    __slots__ = ("_handler", "_rest", "_state", "seen", "steps")

    def __init__(self, state: AgentState, handler: HandlerAtRest) -> None:
        self._state = state
        self._handler = handler
        self._rest = handler.rest()
        self.seen: dict[object, _Seen] = {}
        self.steps: dict[StepWatch, None] = {}

    def add(self, key: object, name: str, about: object, make: Callable[[], Watch]) -> None:
        """Compare one more thing from now on."""
        if key not in self.seen and len(self.seen) < NEAR_MAX:
            self.seen[key] = _Seen(name, about, make, make())

    def after_handler(self) -> None:
        """Take what the handler has changed as it is, so that later changes can be told from it."""
        if self._handler.rest() != self._rest:
            self.look()

    def look(self) -> None:
        """Warn of what has changed while the handler rested. The thread of a step may call this, too."""
        before, now = self._rest, self._handler.rest()
        changed = []
        for each in tuple(self.seen.values()):
            if not each.watch.unchanged():
                each.watch = each.make()
                changed.append(each)
        self._rest = now
        if not changed or now is None or not before == now == self._handler.rest() or not self._state.in_turn():
            return
        for each in changed:
            if each.step or not self._handler.waits_outside():
                names = sorted({step.name for step in tuple(self.steps)})[:3]
                _warn(each.step or " or ".join(names), self._state, each.name, each.about)


class StepWatch:
    """Watches an agent's state during one call of a step's function."""

    __slots__ = ("_handler", "_looks", "_over", "_state", "_thorough", "name")

    def __init__(self, state: AgentState, name: str, handler: HandlerAtRest) -> None:
        self._state = state
        self.name = name
        self._handler = handler
        self._looks: Looks | None = None
        """None: the turn has no working copy, as far as this step knows."""
        self._thorough = self._over = False

    def read(self, cell: Cell, value: object) -> None:
        """The step has got a working copy."""
        if cell.state is self._state and not self._over:
            looks = self._looks or self._join()
            looks.after_handler()
            self._add(looks, cell, value)
            if (seen := looks.seen.get(id(value))) is not None:
                seen.step = self.name

    def wrote(self, cell: Cell) -> None:
        """The step has assigned to a field."""
        if cell.state is self._state:  # else it has made another agent, whose ``__init__`` sets first values
            _warn(self.name, self._state, cell.name, cell.spec)

    async def around(self, call: Callable[[], Awaitable[T]], arguments: Iterable[object]) -> T:
        """Make the call, and await it."""
        outside = STEP_WATCH.set(self)
        try:
            if self._state.touched:
                self._begin(arguments)
            return await call()
        finally:
            self._over = True
            if (looks := self._looks) is not None:
                looks.look()
                looks.steps.pop(self, None)
                if not looks.steps:
                    # The commit must find no reference to a working copy, or it takes that for a kept one.
                    self._handler.looks = None
                    looks.seen.clear()
            STEP_WATCH.reset(outside)

    def _begin(self, arguments: Iterable[object]) -> None:
        if self._handler.looks is not None:
            self._handler.looks.after_handler()
        # The step may have any working copy in a closure.
        for cell in self._state.touched[:NEAR_MAX]:
            for value in cell.working_copies():
                self._add(self._looks or self._join(), cell, value)
        if (whole := self._state.cells.get("capture")) is not None and whole.shape == "whole":
            looks, agent = self._looks or self._join(), whole.agent
            for name in _captured(agent.__class__).intersection(vars(agent)) if self._thorough else ():
                looks.add(name, name, type(agent), partial(_watch_attribute, agent, name))
        if self._looks is not None:
            for argument in arguments:
                if (seen := self._looks.seen.get(id(argument))) is not None:
                    seen.step = self.name

    def _add(self, looks: Looks, cell: Cell, value: object) -> None:
        if id(value) not in looks.seen:
            looks.add(id(value), cell.name, cell.spec, partial(quick_watch, value, with_arrays=self._thorough))

    def _join(self) -> Looks:
        looks = self._looks = self._handler.looks = self._handler.looks or Looks(self._state, self._handler)
        looks.steps[self] = None
        self._thorough = is_sampled(next(_calls_of(self._state.agent_id.partition("/")[0], self.name)))
        return looks


@lru_cache(1024)
def _calls_of(_kind: str, _step: str) -> Iterator[int]:
    return itertools.count(1)


def _watch_attribute(agent: object, name: str) -> Watch:
    attributes = vars(agent)
    value = attributes.get(name)
    watch = quick_watch(value, with_arrays=True)
    watch.also.append(lambda: attributes.get(name) is value)
    return watch


@lru_cache(1024)
def _captured(cls: Any) -> frozenset[str]:  # noqa: ANN401 - an agent's class
    """Names that ``capture`` uses, itself or through other methods and properties of its class."""
    names, waiting = set[str](), [getattr(cls.capture, "__code__", None)]
    while waiting:
        if isinstance(code := waiting.pop(), CodeType):
            members = [getattr(cls, name, None) for name in set(code.co_names) - names]
            names.update(code.co_names)
            waiting += (*code.co_consts, *(getattr(getattr(each, "fget", each), "__code__", None) for each in members))
    return frozenset(names)


def _warn(step: str, state: AgentState, field: str, about: object) -> None:
    warn_once(
        f"step {step} has changed self.{field} of an agent {state.agent_id.partition('/')[0]}. A finished step does not run "
        "again, so the change is lost if its turn runs again. Return the value from the step, and change the state in the "
        "handler",
        about,
    )
