"""The event trace of a run: a rolling digest of all events, the most recent ones as text, and an optional full log.

Equal digests show that two runs were identical. Each line has: virtual time in ms, component, event kind, details.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, TextIO

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

LAST_EVENTS: Final = 50
_BLOCK: Final = 512
_encode: Final = msgspec.msgpack.Encoder(enc_hook=bytes).encode
"""A mark may be a ``ctx.message_id``, which is of a subclass of bytes."""


class Trace:
    """The events of one run. Recording is cheap, because events are formatted only when they are read."""

    def __init__(self, file: TextIO | None = None) -> None:
        self.file = file
        self._digested = 0
        """Number of events already included in the digest."""
        self._before: list[tuple[int, str, str, Any]] = []
        """The most recent events that are already in the digest."""
        self._hasher = blake2b(digest_size=16)
        self._waiting: list[tuple[int, str, str, bytes]] = []
        self._details: list[Any] = []
        """Details of the events in `_waiting`."""

    @property
    def count(self) -> int:
        """Number of events so far."""
        return self._digested + len(self._waiting)

    def note(self, now: int, who: str, what: str, detail: Any = "", mark: bytes = b"") -> None:  # noqa: ANN401 - anything with a repr
        """Record one event. All arguments except `detail` are part of the digest.

        Args:
            now: The virtual time.
            who: The component's name.
            what: The kind of event.
            detail: Human-readable details. It is formatted lazily, so it must not change afterwards.
            mark: Bytes that distinguish this event from others of its kind.
        """
        waiting = self._waiting
        waiting.append((now, who, what, mark))
        self._details.append(detail)
        if len(waiting) >= _BLOCK:
            self._flush()
        if self.file is not None:
            self.file.write(_line(now, who, what, detail) + "\n")

    def digest(self) -> str:
        """Digest over all events so far."""
        self._flush()
        return self._hasher.hexdigest()

    def last(self) -> Iterable[str]:
        """The last events, oldest first."""
        return [_line(*note) for note in [*self._before, *self._newest()][-LAST_EVENTS:]]

    def _newest(self) -> list[tuple[int, str, str, Any]]:
        notes = zip(self._waiting[-LAST_EVENTS:], self._details[-LAST_EVENTS:], strict=True)
        return [(now, who, what, detail) for (now, who, what, _), detail in notes]

    def _flush(self) -> None:
        """Hash the buffered events as one msgpack array. Hashing them individually would double their cost."""
        self._hasher.update(_encode(self._waiting))
        self._digested += len(self._waiting)
        self._before = [*self._before, *self._newest()][-LAST_EVENTS:]
        self._waiting.clear()
        self._details.clear()


def _line(now: int, who: str, what: str, detail: Any) -> str:  # noqa: ANN401 - anything with a repr
    text = detail if isinstance(detail, str) else repr(detail)
    if len(text) > 300:
        text = text[:297] + "..."
    return f"{now / 1e6:12.3f} {who:<10} {what:<22} {text}"
