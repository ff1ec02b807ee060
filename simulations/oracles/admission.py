"""I85: however large the backlog is, a process runs at most ``max_steps`` steps, and starts only a few more turns.

The counts come from the agents' own code, not from the product's.
"""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    from simulations.cluster.participant import ParticipantProcess

_TURNS_PER_STEP: Final = 8
"""Open turns exceed ``max_steps`` by those that queue for a slot, those that were admitted while their agents were
loading, and the interrupted turns of another host."""


class AdmissionOracle:
    """Counts what runs in each process. `expect` records a violation unless its first argument is true."""

    def __init__(self, max_steps: int, expect: Callable[[bool, str, str], None]) -> None:
        self._max_steps = max_steps
        self._expect = expect
        self._open: Counter[tuple[str, str]] = Counter()

    def step(self, process: ParticipantProcess) -> AbstractContextManager[None]:
        """Wrap a step's function."""
        return self._count(process, "steps", self._max_steps)

    def turn(self, process: ParticipantProcess) -> AbstractContextManager[None]:
        """Wrap the part of a handler that waits for a step."""
        return self._count(process, "turns", _TURNS_PER_STEP * self._max_steps)

    @contextmanager
    def _count(self, process: ParticipantProcess, name: str, bound: int) -> Iterator[None]:
        key = process.boot_id, name
        self._open[key] += 1
        problem = f"{process.name} runs {self._open[key]} {name} at once with max_steps={self._max_steps}"
        self._expect(self._open[key] <= bound, problem, "I85")
        try:
            yield
        finally:
            self._open[key] -= 1
