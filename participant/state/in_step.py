"""Finds a step's function that changes agent state. A finished step is not re-run, so a restart loses the change.

An assignment raises at once. In-place changes, such as ``self.notes.append(...)``, are detected by checking the turn's
working copies (its decoded mutable values). The handler may also change these while steps run, so a change is
attributed to a step only if the handler was idle since the last check. Checks happen when a step starts or ends, and
before and after the handler receives another step's outcome.

An in-place change is found only afterwards, when the step may have paid. So the step finishes, and its turn fails
(`participant.agents.hosting.running`). Each check compares all that the turn has obtained from the program's own fields
(`participant.state.contents`). Built-in fields are only sampled.

An agent with its own ``capture`` has no working copies, and that method must not be called during a turn, so the
attributes that it references are checked instead.

The plain data in a step's arguments is watched in the same way (`ArgumentWatch`), since a replay lacks its changes too.

A step keeps running when its turn fails or is rolled back, and the next run gets its result. So it stays watched: both
the discarded working copies, and the private copies that it reads from then on.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import ContextVar
from functools import lru_cache, partial
from types import CodeType
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

import msgspec

from participant.state.contents import ContentWatch, content_watch
from participant.state.long.watch import NEAR_MAX, Watch, is_sampled, quick_watch
from participant.state.warn_once import warn_once
from protocol.errors import LocalProtocolError

if TYPE_CHECKING:
    from participant.state.fields import AgentState
    from participant.state.history import Cell


STEP_WATCH: Final[ContextVar[StepWatch | None]] = ContextVar("cleancut step watch", default=None)
"""The watcher of the step that started the running code."""

_CAUSE_AND_REMEDY: Final = (
    "A finished step does not run again, so the change is lost if its turn runs again. Return the value from the "
    "step, and change the state in the handler"
)


class Detection(msgspec.Struct):
    """What this module keeps for each handler."""

    detector: ChangeDetector | None = None
    """Set while steps are watched. The handler's scheduler must run a check whenever the handler becomes idle."""


class HandlerActivity(Protocol):
    """The tasks of a turn's handler."""

    detection: Detection

    def idle_marker(self) -> object:
        """Return a marker that stays equal as long as no handler code runs, or None if it may be running now."""
        ...

    def waits_outside(self) -> bool:
        """Whether the handler waits for a thread or a socket of its own."""
        ...

    def any_waits_for_io(self) -> bool:
        """The same, but a thread that is itself in a call does not count."""
        ...


class _Watched(msgspec.Struct):
    """A working copy, all those of one field, or an attribute that ``capture`` reads."""

    name: str
    about: object
    """Identifies the field or class, so that each is warned about only once."""
    make: Callable[[], Watch | ContentWatch]
    watch: Watch | ContentWatch
    step: str = ""
    """The last step known to have received this object."""


class ChangeDetector:
    """Detects in-place changes to a turn's working copies while any of its steps runs."""

    __slots__ = ("_handler", "_idle_marker", "_outlives_turn", "_state", "arguments", "seen", "steps")

    def __init__(self, state: AgentState, handler: HandlerActivity) -> None:
        self._state = state
        self._handler = handler
        self._idle_marker = handler.idle_marker()
        self._outlives_turn = False
        self.seen: dict[object, _Watched] = {}
        self.steps: dict[StepWatch, None] = {}
        self.arguments: dict[ArgumentWatch, None] = {}

    def add(
        self, key: object, name: str, about: object, make: Callable[[], Watch | ContentWatch], *, always: bool = False
    ) -> None:
        """Start watching an object, up to a limit unless `always` is set."""
        if key not in self.seen and (always or len(self.seen) < NEAR_MAX):
            self.seen[key] = _Watched(name, about, make, make())

    def add_entries(self, cell: Cell, values: list[object]) -> None:
        """Watch these entries of a keyed field. They share one watch, since a turn may have read thousands."""
        watched = self.seen.get(cell.spec)
        if watched is None:
            watch = content_watch(cell)
            watched = self.seen.setdefault(cell.spec, _Watched(cell.name, cell.spec, watch.renewed, watch))
        cast("ContentWatch", watched.watch).add(values)

    def release_if_unused(self) -> None:
        """Drop all references once no step runs, or the commit would mistake them for ones that the user retained."""
        if not self.steps:
            self.seen.clear()
            if not self.arguments:
                self._handler.detection.detector = None

    def distrust_baselines(self) -> None:
        """Blame no step at the next check, since a baseline may lack a change by the handler."""
        self._idle_marker = None

    def after_handler(self) -> None:
        """Accept the handler's changes as the new baseline."""
        if self._handler.idle_marker() != self._idle_marker:
            self.check()

    def outlive_turn(self) -> None:
        """Keep watching the working copies of a turn that has ended without a commit."""
        self._outlives_turn = True
        for cell in tuple(self._state.touched):
            cell.stop_sharing()
        # Captured attributes are restored, and then belong to the next turn.
        self.seen = {key: seen for key, seen in tuple(self.seen.items()) if isinstance(seen.watch, ContentWatch)}
        self.check()

    def check(self) -> None:
        """Report changes made while the handler was idle. May also be called from a step's thread."""
        before = self._idle_marker
        now = self._handler.idle_marker()
        changed = []
        for watched in tuple(self.seen.values()):
            if not watched.watch.unchanged():
                watched.watch = watched.make()
                if self._handler.idle_marker() != now:
                    self.distrust_baselines()
                changed.append(watched)
        changed_arguments = [(watch, name) for watch in tuple(self.arguments) for name in watch.take_changes()]
        self._idle_marker = now
        # The marker is read again because the handler may have resumed while a step's thread was comparing.
        if not (changed or changed_arguments) or now is None or not before == now == self._handler.idle_marker():
            return
        if not (self._outlives_turn or self._state.in_turn()):
            return
        for watched in changed:
            if watched.step or not self._handler.waits_outside():
                names = sorted({step.name for step in tuple(self.steps)})[:3]
                _warn(watched.step or " or ".join(names), self._state, watched.name, watched.about)
                for step in tuple(self.steps):
                    step.on_change(watched.step or " or ".join(names), watched.name)
        if changed_arguments and not self._handler.any_waits_for_io():
            for watch, name in changed_arguments:
                watch.on_change(name)


class ArgumentWatch:
    """Watches the plain data in the arguments of one call of a step's function.

    Args:
        arguments: The mutable ones, by name.
        on_change: Gets the name of an argument that has changed while the code that awaits the step was idle.
    """

    __slots__ = ("_arguments", "_watches", "on_change")

    def __init__(self, arguments: dict[str, object], on_change: Callable[[str], None]) -> None:
        self._arguments = arguments
        self._watches: dict[str, ContentWatch] = {}
        self.on_change = on_change

    def take_changes(self) -> list[str]:
        """Return the names of the arguments that have changed since the last call."""
        changed = [name for name, watch in self._watches.items() if not watch.unchanged()]
        for name in changed:
            self._watches[name].renewed()
        return changed

    async def around[T](
        self, call: Callable[[], Awaitable[T]], state: AgentState, handler: HandlerActivity, *, is_large: bool
    ) -> T:
        """Run the step's function. Each check reads all watched arguments, so only a few steps are watched at once."""
        detector = handler.detection.detector or ChangeDetector(state, handler)
        if len(detector.arguments) >= (1 if is_large else NEAR_MAX):
            return await call()
        handler.detection.detector = detector
        detector.after_handler()
        self._watches = {name: ContentWatch([value]) for name, value in self._arguments.items()}
        detector.arguments[self] = None
        try:
            return await call()
        finally:
            detector.check()
            del detector.arguments[self]
            detector.release_if_unused()


class StepWatch:
    """Watches an agent's state during one call of a step's function.

    `on_change` gets the names of the step and the field for each in-place change. With `only_warns`, an assignment
    does not raise, because an earlier release has begun the turn.
    """

    __slots__ = (
        "_copies",
        "_detector",
        "_finished",
        "_handler",
        "_only_warns",
        "_sampled",
        "_state",
        "name",
        "on_change",
    )

    def __init__(
        self,
        state: AgentState,
        name: str,
        handler: HandlerActivity,
        on_change: Callable[[str, str], None],
        *,
        only_warns: bool = False,
    ) -> None:
        self._only_warns = only_warns
        self.on_change = on_change
        self._state = state
        self.name = name
        self._handler = handler
        self._detector: ChangeDetector | None = None
        """None: the turn has no working copy, as far as this step knows."""
        self._sampled = self._finished = False
        self._copies: tuple[tuple[str, ContentWatch], ...] = ()
        """The latest values that the step has read after its turn, with their fields' names."""

    @property
    def refuses_changes(self) -> bool:
        """Whether a change raises. A task that outlives the step may work for the handler, so it is only warned."""
        return not (self._finished or self._only_warns)

    def read(self, cell: Cell, value: object) -> None:
        """Record that the step has read a working copy."""
        if cell.state is self._state and not self._finished:
            detector = self._detector or self._join_detector()
            detector.after_handler()
            marker = self._handler.idle_marker()
            self._add(detector, cell, value)
            if self._handler.idle_marker() != marker:
                detector.distrust_baselines()  # the handler ran while this step's thread took the baseline
                detector.after_handler()
            if (seen := detector.seen.get(id(value))) is not None:
                seen.step = self.name

    def read_copy(self, cell: Cell, value: object) -> None:
        """Record that the step has read a private copy, because its turn is over."""
        if cell.state is self._state and cell.is_fully_checked and not self._finished:
            if len(self._copies) >= NEAR_MAX:  # each read makes another copy, and a step may poll for hours
                self._check_copies()
            self._copies += ((cell.name, content_watch(cell, value)),)

    def _check_copies(self) -> None:
        for field, watch in self._copies:
            if not watch.unchanged():
                self.on_change(self.name, field)
        self._copies = ()

    def wrote(self, cell: Cell) -> None:
        """The step is about to assign to a field. Raise or warn."""
        if cell.state is not self._state:  # the step is constructing another agent
            return
        if self.refuses_changes:
            # Failing the turn later would not help: its retry would skip the finished step, and lose the change.
            raise LocalProtocolError(
                f"agent {self._state.agent_id}: step {self.name} cannot change self.{cell.name}. {_CAUSE_AND_REMEDY}"
            )
        _warn(self.name, self._state, cell.name, cell.spec)

    async def around[T](self, call: Callable[[], Awaitable[T]], arguments: Iterable[object]) -> T:
        """Run the step's function with this watcher active."""
        reset_token = STEP_WATCH.set(self)
        try:
            if self._state.touched:
                self._begin(arguments)
            return await call()
        finally:
            self._finished = True
            if self._copies:
                self._check_copies()
            if (detector := self._detector) is not None:
                detector.check()
                detector.steps.pop(self, None)
                detector.release_if_unused()
            STEP_WATCH.reset(reset_token)

    def _begin(self, arguments: Iterable[object]) -> None:
        if self._handler.detection.detector is not None:
            self._handler.detection.detector.after_handler()
        # The step may have any working copy in a closure.
        argument_ids = set(map(id, arguments))
        for cell in self._state.touched[:]:
            values = cell.working_copies()
            if values and _shares_a_watch(cell):
                (self._detector or self._join_detector()).add_entries(cell, values)
                values = [value for value in values if id(value) in argument_ids]
            for value in values:
                self._add(self._detector or self._join_detector(), cell, value)
        if (whole := self._state.cells.get("capture")) is not None and whole.shape == "whole":
            detector = self._detector or self._join_detector()
            agent = whole.agent
            for name in _captured(agent.__class__).intersection(vars(agent)):
                detector.add(name, name, type(agent), partial(_watch_attribute, agent, name, whole), always=True)
        if self._detector is not None:
            for argument_id in argument_ids:
                if (seen := self._detector.seen.get(argument_id)) is not None:
                    seen.step = self.name

    def _add(self, detector: ChangeDetector, cell: Cell, value: object) -> None:
        if id(value) in detector.seen:
            return
        if _shares_a_watch(cell):
            detector.add_entries(cell, [value])
            # A watch of its own shows which step has received the entry.
            detector.add(id(value), cell.name, cell.spec, partial(content_watch, cell, value))
        elif cell.is_fully_checked:
            detector.add(id(value), cell.name, cell.spec, partial(content_watch, cell, value), always=True)
        else:
            detector.add(id(value), cell.name, cell.spec, partial(quick_watch, value, with_arrays=self._sampled))

    def _join_detector(self) -> ChangeDetector:
        """Register with the detector that all running steps of the turn share."""
        detector = self._handler.detection.detector or ChangeDetector(self._state, self._handler)
        self._detector = self._handler.detection.detector = detector
        detector.steps[self] = None
        self._sampled = is_sampled(next(_call_counter(self._state.agent_id.partition("/")[0], self.name)))
        return detector


@lru_cache(1024)
def _call_counter(_kind: str, _step: str) -> Iterator[int]:
    return itertools.count(1)


def _shares_a_watch(cell: Cell) -> bool:
    return cell.is_fully_checked and getattr(cell, "shape", "") == "keyed"


def _watch_attribute(agent: object, name: str, cell: Cell) -> Watch:
    attributes = vars(agent)
    value = attributes.get(name)
    watch = quick_watch(value, with_arrays=True)
    watch.also.append(lambda: attributes.get(name) is value)
    if cell.is_fully_checked:
        # Plain objects further down are not entered, since they may be clients that ``capture`` does not save.
        watch.also.append(ContentWatch([getattr(value, "__dict__", None), value], may_cycle=True).unchanged)
    return watch


@lru_cache(1024)
def _captured(cls: Any) -> frozenset[str]:  # noqa: ANN401 - an agent's class
    """Names that ``capture`` uses, itself or through other methods and properties of its class."""
    names = set[str]()
    waiting = [getattr(cls.capture, "__code__", None)]
    while waiting:
        if isinstance(code := waiting.pop(), CodeType):
            members = [getattr(cls, name, None) for name in set(code.co_names) - names]
            names.update(code.co_names)
            waiting += (
                *code.co_consts,
                *(getattr(getattr(member, "fget", member), "__code__", None) for member in members),
            )
    return frozenset(names)


def describe_change(step: str, agent: str, field: str) -> str:
    """The cause and the remedy of a change that a step has made."""
    return f"step {step} has changed self.{field} of an agent {agent.partition('/')[0]}. {_CAUSE_AND_REMEDY}"


def _warn(step: str, state: AgentState, field: str, about: object) -> None:
    warn_once(describe_change(step, state.agent_id, field), about)
