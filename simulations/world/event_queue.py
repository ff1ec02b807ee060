"""The event queue. Time is virtual, in integer nanoseconds, and a seed always gives the same order of events.

* An event is a function call scheduled for an instant. Ties are broken by a random number from the scheduling
  component's stream, then by serial number. Every order of simultaneous events therefore occurs for some seed.
* A `Process` can crash, be suspended and resume. Events of a dead process are dropped, and those of a suspended one are
  queued in order. Each process has its own clock, which can run ahead of the world's because work takes time.
* There are no threads, real clocks or system calls. An exception ends the run.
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
    """The run exceeded its event limit, which suggests an infinite loop."""


class World:
    """Virtual time, the queue and the trace."""

    def __init__(self, trace: Trace, *, steps_max: int) -> None:
        self.now = 0
        """Nanoseconds since the world began."""
        self.steps = 0
        """Number of events executed so far."""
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
        """Like `at`, but `delay` nanoseconds from now."""
        self._serial = serial = self._serial + 1
        now = self.now
        heappush(self._queue, (now + delay if delay > 0 else now, random.tie(), serial, action, arguments))

    def leap(self, to: int) -> None:
        """Jump forward in time, as if all machines had been suspended. Overdue events then run at once, in order."""
        self.now, self._queue[:] = to, sorted(self._queue)  # a sorted list is a heap
        overdue = [event for event in self._queue if event[0] < to]
        self._queue[: len(overdue)] = [
            (to, position, *event[2:]) for position, event in enumerate(overdue, -len(overdue))
        ]

    def run(self, end: int, until: Callable[[], bool] | None = None) -> bool:
        """Execute events in time order.

        Args:
            end: Stop at this instant.
            until: Condition at which to stop; checked after each event.

        Returns:
            Whether `until` held; without it, True.

        Raises:
            StepsExhausted: More than `steps_max` events have run.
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
        """Run the callback, unless the timer was cancelled."""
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
    """One process instance, from start to exit. It can be suspended and resumed; a restart is a new instance."""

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
        """Schedule `callback` in this process at time `at`, and return a cancellable timer."""
        timer = Timer(self, callback)
        self.world.at(at, self.random, timer.fire)
        return timer

    def later(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:  # noqa: ANN401 - the action's own
        """Schedule an action `delay` nanoseconds after the process's own time."""
        self.world.at(self.now + delay, self.random, self.enter, action, *arguments)

    def suspend(self) -> None:
        """Sleep, as after SIGSTOP: all events wait."""
        if self.alive and self.asleep is None:
            self.asleep = []

    def resume(self) -> None:
        """Wake, as after SIGCONT."""
        waiting = self.asleep
        self.asleep = None
        for action, arguments in waiting or ():
            self.enter(action, *arguments)

    def is_gone(self) -> bool:
        """Whether the process is dead. Unlike `alive`, type checkers do not narrow this after an earlier check."""
        return not self.alive

    def die(self) -> None:
        """Die, as after SIGKILL."""
        self.alive = False
        self.asleep = None
