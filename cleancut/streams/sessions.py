"""A queue whose broker keeps a *session* for it, as in MQTT: filters, and a bounded number of waiting messages.

The session outlives deploys, so its filters are in the reader's state, and those that the code no longer has are
removed. The broker drops messages without notice when it loses a session, or when too many wait. Both raise an alert.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

from cleancut.streams.driver import log

if TYPE_CHECKING:
    from participant.sources import SourceHost

_PAUSE_SECONDS: Final = 1.0
"""Shorter pauses are routine under load."""
_ALERT_SECONDS: Final = 3600.0
"""Nobody can tell whether messages were dropped, so the alert stays for as long as that of other lost input."""
_LOST: Final = (
    "the broker has lost the session, and with it all messages since the last connection. "
    "Let it keep sessions on disk: in mosquitto, set persistence true"
)
_LIMIT: Final = "Raise its limit for a session: in mosquitto, max_queued_messages"
_PAUSED: Final = f"reading is paused, and the broker drops messages if too many wait. {_LIMIT}"
_WAS_FULL: Final = f"messages had to wait in the broker, and it may have dropped some. {_LIMIT}"


@runtime_checkable
class Session(Protocol):
    """What a `Queue` also implements if its broker keeps a session with filters for it."""

    filters: Sequence[str]
    """The filters that the code wants."""
    is_resumed: bool
    """Whether the broker still had the session when this connection was made."""

    async def subscribe(self, filters: Sequence[str], obsolete: Sequence[str]) -> None:
        """Add `filters`, which are ordered from the oldest, and remove `obsolete`. Called before `receive`."""
        ...

    def is_full(self) -> bool:
        """Whether so many records are unacknowledged that the broker has to keep further ones."""
        ...


class SessionWatch:
    """Says why the broker may have dropped messages of a source."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._is_paused = False
        self._loss = ""
        self._cancel_check: Callable[[], None] | None = None
        self._cancel_expiry: Callable[[], None] | None = None

    @property
    def risk(self) -> str:
        """The text of the alert ``records-at-risk``, or "" if there is none."""
        return self._loss or (_PAUSED if self._is_paused else "")

    def session_lost(self, host: SourceHost) -> None:
        self._note_loss(host, _LOST)

    def busy(self, host: SourceHost, session: Session) -> None:
        """Called when the driver stops receiving. Unless `receiving` follows soon, that is a pause."""

        def check() -> None:
            if session.is_full():
                self._note_loss(host, _WAS_FULL)
            elif not self._is_paused:
                log.warning("source %s: %s", self._source, _PAUSED)
            self._is_paused = True
            self._cancel_check = host.call_later(_PAUSE_SECONDS, check)

        if session.is_full():
            self._note_loss(host, _WAS_FULL)  # a burst needs no pause to fill the broker's queue
        self._cancel_check = host.call_later(_PAUSE_SECONDS, check)

    def receiving(self) -> None:
        self._is_paused = False
        if self._cancel_check is not None:
            self._cancel_check()
            self._cancel_check = None

    def _note_loss(self, host: SourceHost, loss: str) -> None:
        if loss != self._loss:
            log.warning("source %s: %s", self._source, loss)
        self._loss = loss
        if self._cancel_expiry is not None:
            self._cancel_expiry()
        self._cancel_expiry = host.call_later(_ALERT_SECONDS, self._expire)

    def _expire(self) -> None:
        self._loss = ""
