"""The event queue. Time is virtual, in integer nanoseconds, and a seed always gives the same order of events.

* An event is a function with arguments at an instant. For two events at the same instant the components that scheduled them draw
  the order, then the serial number decides. So every order of simultaneous events comes up in some seed.
* A `Process` can crash, sleep and wake. Events of a dead process are dropped; events of a sleeping one wait, in order. A process
  has a time of its own, which is never behind the world's, because work takes time.
* There are no threads, no real clocks and no calls of the operating system. An exception ends the run.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.prng import Prng
    from simulations.world.trace import Trace

US: Final = 1_000
MS: Final = 1_000_000
SECOND: Final = 1_000_000_000


class StepsExhausted(Exception):
    """The run took more events than allowed: something loops for ever."""


class World:
    """Virtual time, the queue and the trace."""

    def __init__(self, trace: Trace, *, steps_max: int) -> None:
        self.now = 0
        """Nanoseconds since the world began."""
        self.steps = 0
        """Events carried out."""
        self.trace = trace
        self.steps_max = steps_max
        self._queue: list[tuple[int, int, int, Callable[..., Any], tuple[Any, ...]]] = []
        self._serial = 0

    def at(self, when: int, random: Prng, action: Callable[..., Any], *arguments: Any) -> None:  # noqa: ANN401 - the action's own
        """Schedule `action(*arguments)`.

        Args:
            when: Instant; one in the past counts as now.
            random: Generator of the component that schedules. It orders events of the same instant.
            action: Function.
            arguments: Arguments of the function.
        """
        self._serial = serial = self._serial + 1
        now = self.now
        if when < now:
            when = now
        heappush(self._queue, (when, random.tie(), serial, action, arguments))

    def after(self, delay: int, random: Prng, action: Callable[..., Any], *arguments: Any) -> None:  # noqa: ANN401 - the action's own
        """Schedule as `at`, so many nanoseconds from now."""
        self._serial = serial = self._serial + 1
        now = self.now
        heappush(self._queue, (now + delay if delay > 0 else now, random.tie(), serial, action, arguments))

    def leap(self, to: int) -> None:
        """Go on at a later instant, as if all machines had slept. What was due until then comes at once, in its order."""
        self.now, self._queue[:] = to, sorted(self._queue)  # a sorted list is a heap
        overdue = [event for event in self._queue if event[0] < to]
        self._queue[: len(overdue)] = [(to, place, *event[2:]) for place, event in enumerate(overdue, -len(overdue))]

    def run(self, end: int, until: Callable[[], bool] | None = None) -> bool:
        """Carry out events.

        Args:
            end: Stop at this instant.
            until: Condition at which to stop; checked after each event.

        Returns:
            Whether `until` held; without it, True.

        Raises:
            StepsExhausted: `steps_max` is passed.
        """
        queue = self._queue
        pop = heappop
        steps_max = self.steps_max
        while queue and queue[0][0] <= end:
            if until is not None and until():
                return True
            self.now, _, _, action, arguments = pop(queue)
            self.steps = steps = self.steps + 1
            if steps > steps_max:
                raise StepsExhausted(f"{steps} events; at most {steps_max} are run")
            action(*arguments)
        self.now = max(self.now, end) if until is None else self.now
        return until is None or until()


class Timer:
    """A scheduled call that can be cancelled."""

    __slots__ = ("_callback", "_process", "cancelled")

    def __init__(self, process: Process, callback: Callable[[], None]) -> None:
        self._process = process
        self._callback = callback
        self.cancelled = False

    def cancel(self) -> None:
        """Cancel the call."""
        self.cancelled = True

    def fire(self) -> None:
        """Call, unless it was cancelled."""
        if self.cancelled:
            return
        process = self._process
        if process.asleep is None and process.alive:
            now = process.world.now
            if process.now < now:
                process.now = now
            self._callback()
        else:
            process.enter(self._ring)

    def _ring(self) -> None:
        if not self.cancelled:
            self._callback()


class Process:
    """One life of a process. It dies once, and may sleep and wake before that."""

    def __init__(self, world: World, random: Prng, name: str) -> None:
        self.world = world
        self.random = random
        self.name = name
        self.place = name
        """The machine on which it runs."""
        self.alive = True
        self.now = world.now
        """The process's own time: the world's, plus the time that its work has taken."""
        self.asleep: list[tuple[Callable[..., None], tuple[Any, ...]]] | None = None
        """Events that wait until the process wakes; None: it is awake."""

    def enter(self, action: Callable[..., None], *arguments: Any) -> None:  # noqa: ANN401 - the action's own
        """Run an action of the process now. If it is dead the action is dropped; if it sleeps the action waits."""
        if not self.alive:
            return
        if self.asleep is not None:
            self.asleep.append((action, arguments))
            return
        now = self.world.now
        if self.now < now:
            self.now = now
        action(*arguments)

    def call_at(self, at: int, callback: Callable[[], None]) -> Timer:
        """A timer of this process."""
        timer = Timer(self, callback)
        self.world.at(at, self.random, timer.fire)
        return timer

    def later(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:  # noqa: ANN401 - the action's own
        """Schedule an action after a while of the process's own time."""
        self.world.at(self.now + delay, self.random, self.enter, action, *arguments)

    def suspend(self) -> None:
        """Sleep, as after SIGSTOP: all events wait."""
        if self.alive and self.asleep is None:
            self.asleep = []

    def resume(self) -> None:
        """Wake, as after SIGCONT."""
        waiting, self.asleep = self.asleep, None
        for action, arguments in waiting or ():
            self.enter(action, *arguments)

    def is_gone(self) -> bool:
        """Whether the process has died meanwhile. A method, because a type checker assumes that an attribute has not changed."""
        return not self.alive

    def die(self) -> None:
        """Die, as after SIGKILL."""
        self.alive = False
        self.asleep = None
