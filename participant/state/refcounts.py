"""The only use of CPython's reference counts, which show whether user code still holds a state value.

Absolute counts differ between Python versions, so callers compare them with `UNSHARED`, which is measured at import.
"""

from __future__ import annotations

import sys
from typing import Any, Final


def reference_counts(objects: list[Any]) -> list[int]:
    """Return the reference count of each object in the list."""
    return [*map(sys.getrefcount, objects)]


UNSHARED: Final = reference_counts([[]])[0]
"""The count of an object that only the list passed to `reference_counts` refers to."""
