"""What a participant that logs its turns says about its next restart."""

from __future__ import annotations

import msgspec


class Restart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the next process would have to do if this one died now."""

    ms: int = 0
    """Estimated time to load the state and read the logs."""
    replay_bytes: int = 0
    """Of the log of turns."""
    answered: int = 0
    """Calls that were answered, and that only its log has. A takeover in place of the restart would undo them."""
