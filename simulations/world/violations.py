"""The exceptions that the simulator's oracles raise. Each names the invariant that a run has broken."""

from __future__ import annotations


class Violation(Exception):
    """An invariant does not hold.

    Attributes:
        invariant: Its name in `docs/design/invariants.md`, such as ``I1``.
        text: What was found.
    """

    kind = "safety"

    def __init__(self, invariant: str, text: str) -> None:
        self.invariant = invariant
        self.text = text
        super().__init__(f"{invariant}: {text}")


class LivenessViolation(Violation):
    """The cluster failed to make required progress after all faults had ended."""

    kind = "liveness"
