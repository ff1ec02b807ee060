"""Orders the matches of a search by the value at a path, in bounded memory. No I/O.

Each match gets a *rank*: a string that sorts as the match does. So ranks from a coordinator, and from a client that has
run an agent's migration, can be merged. The cursor of a page is the rank of its first match.

Rules:
    * Values are ordered as ``<`` compares them in a condition. Equal ones are ordered by the agents' ids.
    * None, NaN and the members of a union that have no order come last, in both directions.
    * Values of different types are grouped by type, and so are times with and without a zone.
"""

from __future__ import annotations

import datetime
import re
import unicodedata
from bisect import insort
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from operator import itemgetter
from typing import Any, Final

from protocol.errors import ConfigError
from protocol.limits import MIB
from protocol.offline.field_filter import ORDERED_TYPES, ordered_as
from protocol.offline.field_paths import FieldPath, members_of
from protocol.offline.field_values import ANY, UnreadableField, expected, members_for, scalar, without_marks
from protocol.values.field_types import FieldType

TEXT_CHARS_MAX: Final = 200
"""Only the beginning of a text counts, because a rank is part of an address."""
_RANKED_BYTES_MAX: Final = 4 * MIB
_RANK: Final = re.compile(r"[0-9a-f]+:.+/.+", re.DOTALL)
_LAST: Final = b"\xff"
_INVERTED: Final = bytes(range(255, -1, -1))
_MICROSECOND: Final = datetime.timedelta(microseconds=1)


def is_rank(cursor: str) -> bool:
    """Whether a cursor is that of an ordered search."""
    return _RANK.fullmatch(cursor) is not None


class Order:
    """An ``order_by``: a path, with ``-`` in front for the largest value first. Raises `ConfigError`."""

    def __init__(self, order_by: str, kind: str, fields: Mapping[str, FieldType]) -> None:
        self._is_descending = order_by.startswith("-")
        self.path = FieldPath(order_by.removeprefix("-"), kind, fields)
        if {*map(ordered_as, members_of(self.path.types))}.isdisjoint({*ORDERED_TYPES, "any"}):
            raise ConfigError("order_by", f"{self.path.text} has no order; name a number, a text, a date or a time")

    def rank(self, field: object, agent: str) -> str:
        """Return an agent's rank, given the decoded value of the path's field. Raises `UnreadableField`."""
        group, key = self._key(field)
        return f"{group.hex()}{(key.translate(_INVERTED) if self._is_descending else key).hex()}:{agent}"

    def _key(self, field: object) -> tuple[bytes, bytes]:
        part, declared = self.path.locate(field, check_names=True)
        saved = without_marks(part)
        if declared.members:
            _, declared, saved = next(iter(members_for(saved, declared)), ("", FieldType("opaque"), saved))
        type_name = ordered_as(declared)
        if saved is None or type_name not in {*ORDERED_TYPES, ANY.name}:
            return _LAST, b""
        for group, name in enumerate(ORDERED_TYPES):
            if type_name in {name, ANY.name}:
                with suppress(ValueError):
                    value = scalar(saved, name)
                    if name == "number" and not isinstance(value, Decimal):
                        return _LAST, b""
                    return bytes([2 * group + (getattr(value, "tzinfo", None) is not None)]), _sortable(value)
        raise UnreadableField(f"its {self.path.text} is not {_wanted(declared)}, so it has no place in the order")


def _wanted(declared: FieldType) -> str:
    return "a number, a text, a date or a time" if declared.name == ANY.name else expected(declared)


def _sortable(value: Any) -> bytes:  # noqa: ANN401 - of an ordered type
    """Encode a value so that bytes sort as values do. None is the beginning of another, so they can be inverted."""
    if isinstance(value, str):
        text = unicodedata.normalize("NFC", value[: 2 * TEXT_CHARS_MAX])[:TEXT_CHARS_MAX]
        return text.encode(errors="surrogatepass").replace(b"\0", b"\0\xff") + b"\0\0"
    if isinstance(value, datetime.time):
        value = datetime.datetime.combine(datetime.date.min, value)
    if isinstance(value, datetime.datetime):
        value = value.replace(tzinfo=None) - datetime.datetime.min - (value.utcoffset() or datetime.timedelta())  # noqa: DTZ901 - only a distance
    if isinstance(value, datetime.timedelta):
        value = value // _MICROSECOND
    return _sortable_number(Decimal(value.toordinal() if isinstance(value, datetime.date) else value))


def _sortable_number(number: Decimal) -> bytes:
    if not number:
        return b"\x02"
    if number.is_infinite():
        return b"\x04" if number > 0 else b"\x00"
    digits = "".join(map(str, number.as_tuple().digits)).rstrip("0")
    magnitude = (number.adjusted() + 2**63).to_bytes(8) + digits.encode() + b"\0"
    return b"\x03" + magnitude if number > 0 else b"\x01" + magnitude.translate(_INVERTED)


class Ranking[Row]:
    """Keeps the first rows from a rank on: at most `limit`, and fewer if they take more than `bytes_max`."""

    def __init__(self, limit: int, start: str, bytes_max: int = _RANKED_BYTES_MAX) -> None:
        self._limit = limit
        self._bytes_max = bytes_max
        self._start = start
        self._entries: list[tuple[str, int, Row]] = []
        self._bytes = 0
        self.cutoff = ""
        """The first rank that was left out, if there is one. The next page starts there."""

    def _wants(self, rank: str) -> bool:
        return rank >= self._start and (not self.cutoff or rank < self.cutoff)

    def add(self, rank: str, row: Row, size: int) -> None:
        """Offer a row of about `size` bytes."""
        if not self._wants(rank):
            return
        insort(self._entries, (rank, size, row), key=itemgetter(0))
        self._bytes += size
        while len(self._entries) > self._limit or (self._bytes > self._bytes_max and len(self._entries) > 1):
            self.cut_at(self._entries[-1][0])

    def cut_at(self, rank: str) -> None:
        """Note that a row with this rank was left out, as by another ranking. Later ones would leave a gap."""
        if not rank or not self._wants(rank):
            return
        self.cutoff = rank
        while self._entries and self._entries[-1][0] >= rank:
            self._bytes -= self._entries.pop()[1]

    def rows(self) -> list[Row]:
        """Return the rows in order."""
        return [row for _, _, row in self._entries]
