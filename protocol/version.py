"""The version of this build, without the cost of reading installed packages' metadata.

Hatchling reads it from here (`[tool.hatch.version]`). Formats and protocols carry versions of their own.
"""

from __future__ import annotations

from typing import Final

__version__: Final = "0.8.0"

UNKNOWN_REQUEST_CODES: Final = frozenset({"unknown-key", "not-found", "method-not-allowed"})
"""How a coordinator refuses a key or a route that it lacks. Our clients send only those of their own version."""
OLDER_COORDINATOR: Final = (
    f"the coordinator probably runs a version of Cleancut before {__version__}, which lacks this; upgrade it first. "
    "With database=, that is the worker that leads"
)
