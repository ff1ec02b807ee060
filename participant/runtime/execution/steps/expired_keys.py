"""Detects an input that reuses an expired idempotency key while the steps of its first use are still recorded.

Message ids derive from the key, and step ids from message ids. The second input would therefore get the results of the
first: a new payment would not be made, and the caller would get the old receipt. Its steps cannot get new ids either,
since nothing durable tells the two uses apart on replay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.calls.errors import repairable
from participant.effects.entries import Entry, plain_name
from protocol import checks
from protocol.limits import KEYS_KEPT_SECONDS

if TYPE_CHECKING:
    from participant.agents.context import Context


class ExpiredKeys:
    """Checks the ledger entries that the first run of a turn finds. `keep_seconds` is the setting ``keep_tokens``."""

    def __init__(self, keep_seconds: float | None) -> None:
        self._lifetime_ns = (keep_seconds or KEYS_KEPT_SECONDS) * 1e9

    def check(self, context: Context, entry: Entry, now_ns: int) -> None:
        """Raise `Rejected` if a turn with this one's id made the entry, and committed, over a key's lifetime ago."""
        is_earlier_use = entry.spent and entry.ended and entry.message_id == context.turn_id
        if not (is_earlier_use and context.origin and now_ns - entry.claimed_at >= self._lifetime_ns):
            return
        step = plain_name(entry.name)
        raise repairable(
            checks.EXPIRED_TOKEN.describe(
                f"token {context.origin!a} was used for an earlier input, whose step {step} is still recorded. "
                "The token has expired, so its reply is gone. If this is a new request, send it with a new token"
            )
        )
