"""Collects the results of a run. A failed check does not stop the run."""

import os
import sys

from compat.support.documents import first_difference


class Report:
    """Counts checks, and prints each failure as it occurs."""

    def __init__(self) -> None:
        self.passed = 0
        self.failed = 0

    def check(self, condition: object, description: str, detail: object = "") -> bool:
        """Record one check, and return whether it passed."""
        if condition:
            self.passed += 1
        else:
            self.failed += 1
            suffix = f": {detail}" if detail != "" else ""
            print(f"FAILED {description}{suffix}"[:2000], flush=True)
        return bool(condition)

    def equal(self, actual: object, expected: object, description: str) -> bool:
        """Check that two values are equal."""
        return self.check(actual == expected, description, f"got {actual!r}, expected {expected!r}")

    def contains(self, actual: object, expected: object, description: str) -> bool:
        """Check that a JSON document has everything expected. It may have additional keys."""
        problem = first_difference(actual, expected)
        return self.check(not problem, description, problem)

    def skip(self, name: str, reason: str) -> None:
        """Report a missing prerequisite. In CI that is a failure, so that coverage cannot shrink unnoticed."""
        if os.environ.get("CI") == "true":
            self.check(condition=False, description=name, detail=reason)
        else:
            print(f"SKIPPED {name}: {reason}", flush=True)

    def fail(self, description: str, detail: object) -> None:
        """Record a failure."""
        self.check(condition=False, description=description, detail=detail)

    def finish(self) -> None:
        """Print the totals and exit. A run that checked nothing fails."""
        print(f"{self.passed} passed, {self.failed} failed", flush=True)
        sys.exit(1 if self.failed or not self.passed else 0)
