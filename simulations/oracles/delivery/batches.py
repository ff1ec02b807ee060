"""The oracle of batches.

I150: after wrong settings are corrected and one retry, every accepted item is done once.
I96: if the operator has cancelled a failed task first, that retry starts none of its side effects.
I151: each turn has the task, labels and priority that its program implies.
"""

from __future__ import annotations

from collections import defaultdict

from simulations.world.violations import Violation


class BatchOracle:
    """The outside world of one run. Violations are deferred, because the product would catch them in a handler."""

    def __init__(self) -> None:
        self.corrected = False
        self.step_ids: defaultdict[str, set[str]] = defaultdict(set)
        """The ids under which each side effect was requested. Each id takes effect once."""
        self.cancelled_effects: set[str] | None = None
        """After a cancellation: the side effects of that task which had not happened."""
        self._violations: list[Violation] = []

    def check_inherited(self, item: str, actual: object, expected: object) -> None:
        """Check the task, labels and priority of a turn."""
        if actual != expected:
            self._violations.append(Violation("I151", f"{item} runs with {actual} instead of {expected}"))

    def cancelled(self, effects: list[str]) -> None:
        """Record that the task with these side effects was cancelled."""
        self.cancelled_effects = {effect for effect in effects if not self.step_ids[effect]}

    def check_done(self, states: list[str], effects: list[str]) -> None:
        """Check the tasks' final states, and all side effects that the program has."""
        self.raise_deferred()
        if self.cancelled_effects is not None:
            if late := sorted(effect for effect in self.cancelled_effects if self.step_ids[effect]):
                raise Violation("I96", f"'{late[0]}' has happened after its failed task was cancelled")
            return
        for effect in effects:
            if len(self.step_ids[effect]) != 1:
                raise Violation("I150", f"after the retry, '{effect}' has happened {len(self.step_ids[effect])} times")
        if set(states) != {"done"}:
            raise Violation("I150", f"after the retry, the tasks are {states}")

    def raise_deferred(self) -> None:
        """Raise the first violation, if there is one."""
        if self._violations:
            raise self._violations[0]
