"""The thresholds at which a participant requests an epoch, under the ``event`` and ``adaptive`` policies."""

from __future__ import annotations

import msgspec


class Triggers(msgspec.Struct, frozen=True, kw_only=True):
    """Thresholds of work since the last epoch at which a participant requests a new one. 0 disables a threshold."""

    output_wait_ns: int = 0
    turns: int = 0
    bytes: int = 0
    """Total size of the messages that its agents have received."""
