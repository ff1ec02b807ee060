"""Exponential backoff for the leader's store operations."""

from __future__ import annotations

from protocol.ids import Instant
from protocol.limits import STORE_RETRY_NS, STORE_RETRY_NS_MAX


class Retry:
    """The retry state of one operation.

    Attributes:
        under_way: Whether an attempt is in progress.
        at: The earliest instant for the next attempt.
    """

    __slots__ = ("_pause_ns", "at", "under_way")

    def __init__(self) -> None:
        self.under_way = False
        self.at = Instant(0)
        self._pause_ns = STORE_RETRY_NS

    def failed(self, now: Instant) -> None:
        """Schedule the next attempt, and double the delay."""
        self.under_way = False
        self.at = Instant(now + self._pause_ns)
        self._pause_ns = min(2 * self._pause_ns, STORE_RETRY_NS_MAX)
