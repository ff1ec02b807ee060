"""Decides from the ids in a request whether its message is appended, replaces others, or is refused. No I/O.

A history that lacks the newest messages comes from an edit, or from a page that is out of date. The two look the same.
So messages are replaced only if the page is known to have seen them, or if its user has named the message to replace.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from cleancut.chat.errors import RequestError
from protocol.calls import CHAT_PREFIX

if TYPE_CHECKING:
    from collections.abc import Collection

    from cleancut.chat.exchanges import Exchange

OUT_OF_DATE: Final = "This chat has newer messages than the page has sent. Reload the page."


@dataclass(frozen=True, kw_only=True)
class PageHistory:
    """What a request says about its page."""

    earlier: Collection[str] | None = None
    """The ids of the messages before the new one. None if the page sends no history."""
    seen: Collection[str] | None = None
    """The ids of all messages that the page has ever shown, if it reports them."""
    mark: str = ""
    """Identifies the page, if possible. It is part of the token of each message that the page has sent."""
    names_message: bool = False
    """The request explicitly replaces its message, as opposed to "the last one"."""
    can_catch_up: bool = False
    """The protocol can send the page what it has missed."""

    def _has_seen(self, exchange: Exchange) -> bool:
        if self.seen is not None:
            return exchange.id in self.seen
        return bool(self.mark) and exchange.input.startswith(CHAT_PREFIX + self.mark)

    def check_may_drop(self, later: list[Exchange], *, is_edit: bool) -> None:
        """Raise `RequestError` unless a known message may be replaced, although these exchanges follow it."""
        is_deliberate = self.seen is None and (is_edit or self.names_message)
        if not is_deliberate and not all(map(self._has_seen, later)):
            raise RequestError(409, OUT_OF_DATE)

    def replaced_by_new(self, exchanges: list[Exchange]) -> Exchange | None:
        """The exchange that a message with a new id replaces, or None to append it. Raises `RequestError`."""
        if self.earlier is None:
            return None
        known = [index for index, exchange in enumerate(exchanges) if exchange.id in self.earlier]
        later = exchanges[max(known, default=-1) + 1 :]
        missing = [exchange for exchange in later if exchange.input.startswith(CHAT_PREFIX)]
        if not missing:
            return None
        if all(map(self._has_seen, missing)):
            return missing[0]
        if any(map(self._has_seen, missing)) or (known and not self.can_catch_up):
            raise RequestError(409, OUT_OF_DATE)
        return None
