"""The trace of a run: a rolling digest over all events, the last events in words, and all of them in a file if wanted.

Columns of a trace line: virtual time in ms, who, what, details.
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
    """The notes of one run. A note is cheap, because it is put into words only when it is read."""

    def __init__(self, file: TextIO | None = None) -> None:
        self.file = file
        self._digested = 0
        """Number of notes that are in the digest already."""
        self._before: list[tuple[int, str, str, Any]] = []
        """The last notes that are in the digest."""
        self._hasher = blake2b(digest_size=16)
        self._waiting: list[tuple[int, str, str, bytes]] = []
        self._details: list[Any] = []
        """Details of the notes in `_waiting`."""

    @property
    def count(self) -> int:
        """Number of notes so far."""
        return self._digested + len(self._waiting)

    def note(self, now: int, who: str, what: str, detail: Any = "", mark: bytes = b"") -> None:  # noqa: ANN401 - anything with a repr
        """Note one event.

        Args:
            now: Instant.
            who: Component.
            what: Kind of event.
            detail: Details for people. The object must not change afterwards.
            mark: Bytes that distinguish this event from others of its kind. They are part of the digest, as are the first three.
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
        """Add notes to the digest in blocks, each as one msgpack array: one at a time would double the cost of a note."""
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
