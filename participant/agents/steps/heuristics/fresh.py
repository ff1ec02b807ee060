"""Finds the *fresh* values in a text: clock readings, today's date and UUIDs. No I/O.

A handler computes these again in each run, so they do not say which call it is making. They are found in text, because
a program may hold one as an object, as a number or inside a prompt.

A time or a date is fresh only if the clock has shown it since the handler started. Any other is data, such as the due
date of an invoice.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from enum import Flag, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from blake3 import blake3

from participant.agents.steps.identity import Variables

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_PARTS_MAX: Final = 16
"""Further variables share these digests, so that a record stays small."""
_DEADLINE_SECONDS: Final = 300
"""A time with a fraction of a second is fresh if it is this close, which covers ``time.time() + timeout``."""
_ROUNDING_SECONDS: Final = 2
_DAY_SECONDS: Final = 86_400
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_MONTH: Final = rf"(?:{'|'.join(_MONTHS)})[a-z]{{0,6}}"
_HEX: Final = "[0-9a-fA-F]"
_TIME: Final = r"\d\d?:\d\d(?::\d\d(?:\.\d{1,9})?)?(?: ?[AP]M)?(?:Z|[+-]\d\d:?\d\d)?"
_DATE: Final = (
    r"\d{4}[-/]\d\d[-/]\d\d|\d\d?[-./]\d\d?[-./]\d{4}|20\d\d[01]\d[0-3]\d"
    rf"|{_MONTH} {{1,2}}\d\d?,? \d{{4}}|\d\d? {_MONTH},? \d{{4}}"
)
_VARIABLE: Final = (
    rf"(?=[0-9a-fA-Z])(?<![0-9A-Za-z])(?:(?P<uuid>{_HEX}{{8}}(?:-{_HEX}{{4}}){{3}}-{_HEX}{{12}}"
    # Without hyphens, only the version and the variant distinguish a UUID from a checksum.
    rf"|{_HEX}{{12}}[147]{_HEX}{{3}}[89abAB]{_HEX}{{15}})"
    rf"|(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)[a-z]{{0,6}},? )?(?P<date>{_DATE})(?:(?:T|,? (?:at )?)(?P<at>{_TIME}))?"
    rf"|(?P<time>{_TIME})"
    r"|(?P<number>\d{10,19}(?:\.\d{1,20})?|\d{1,9}\.\d{5,20})"
    r")(?![0-9A-Za-z])"
)
MAY_BE_FRESH: Final = re.compile(r"\d(?:[\da-fA-F]{3}|:\d)")
"""A quick test that each text with a fresh value passes."""


class Fresh(Flag):
    """The kinds of fresh values."""

    DATE = auto()
    CLOCK = auto()
    UUID = auto()


class Now(NamedTuple):
    """The clocks that a handler can read, in seconds."""

    wall: float
    monotonic: float = 0.0
    utc_offset: int = 0
    elapsed: float = 0.0
    """The time since the handler started."""

    def days(self) -> tuple[date, date]:
        """The first and the last date that the handler can have taken for today's, in local time or in UTC."""
        first = self.wall - self.elapsed - _ROUNDING_SECONDS + min(self.utc_offset, 0)
        last = self.wall + max(self.utc_offset, 0)
        return datetime.fromtimestamp(first, UTC).date(), datetime.fromtimestamp(last, UTC).date()

    def covers(self, age: float, tolerance: float) -> bool:
        """Whether the handler was running this many seconds ago."""
        return -tolerance <= age <= self.elapsed + tolerance


def find_variables(text: str, now: Now, kinds: Fresh, extra: Iterable[tuple[str, str]] = ()) -> Variables | None:
    """Split a text into a template and its variables. Returns None if nothing in it may differ in another run.

    Args:
        text: The canonical form of some values.
        now: The clocks.
        kinds: The kinds of fresh values that do not count.
        extra: More variables, each with two descriptions of which one must stay the same.
    """
    parts = list(extra)
    dates = []

    def take(match: re.Match[str]) -> str:
        kind = _kind_if_fresh(match, now)
        if kind is None or kind not in kinds:
            parts.append((match[0], match[0]))
        elif kind is Fresh.DATE:
            dates.append(match["date"])
            parts.append((match[0], f"today {match['at']}"))
        else:
            parts.append((match[0], str(kind)))
        return "\0"

    template = re.sub(_VARIABLE, take, text)
    if all(literal == masked for literal, masked in parts):
        return None
    groups = []
    for first in range(min(len(parts), _PARTS_MAX)):
        literals, masks = zip(*parts[first::_PARTS_MAX], strict=True)
        groups.append((_digest(literals), _digest(masks)))
    return Variables(_digest((template, len(parts))), tuple(groups), _digest(now.days()), _digest(dates))


def has_variable(text: str) -> bool:
    """Whether a part of a text has the form of a fresh value. This needs no clock, so it is the same in each run."""
    return re.search(_VARIABLE, text) is not None


def split_variables(text: str) -> tuple[str, tuple[str, ...]]:
    """Take out of a text whatever may be a date or a clock reading. This needs no clock, so it can be cached."""
    variables = []

    def take(match: re.Match[str]) -> str:
        if match["uuid"]:
            return match[0]
        variables.append(match[0])
        return "\0"

    return re.sub(_VARIABLE, take, text), tuple(variables)


def _digest(value: object) -> bytes:
    return blake3(ascii(value).encode()).digest(length=8)


def _kind_if_fresh(match: re.Match[str], now: Now) -> Fresh | None:
    if match["uuid"]:
        return Fresh.UUID
    if match["number"]:
        return Fresh.CLOCK if _is_clock_number(match["number"], now) else None
    first, last = now.days()
    if match["time"]:
        return Fresh.CLOCK if _is_clock_time(match["time"], {first, last}, now) else None
    days = set(_possible_dates(match["date"]))
    if match["at"] and _is_clock_time(match["at"], days, now):
        return Fresh.CLOCK
    return Fresh.DATE if any(first <= day <= last for day in days) else None


def _is_clock_number(text: str, now: Now) -> bool:
    number = float(text)
    if "." not in text:
        ages = [now.wall - number / unit for unit in (1, 1e3, 1e6, 1e9)]
        return any(now.covers(age, _ROUNDING_SECONDS) for age in (*ages, now.monotonic - number / 1e9))
    if any(now.covers(now.wall - number / unit, _DEADLINE_SECONDS) for unit in (1, 1e3)):
        return True
    # The monotonic clock shows small numbers, so a wider tolerance would take prices for its readings.
    return now.covers(now.monotonic - number, _ROUNDING_SECONDS)


def _is_clock_time(text: str, days: Iterable[date], now: Now) -> bool:
    """Whether a time of day is current on one of these days. Without a zone, it may be local time or UTC."""
    clock, *zone = re.split("(?=[Z+-])", text)
    hour, minute, *seconds = map(float, clock.rstrip(" APM").split(":"))
    if clock.endswith("M"):
        hour = hour % 12 + 12 * clock.endswith("PM")
    if "." in clock:
        tolerance = _DEADLINE_SECONDS
    elif seconds:
        tolerance = _ROUNDING_SECONDS
    else:
        seconds = [30]
        tolerance = 30 + _ROUNDING_SECONDS
    offsets = [_offset_seconds(zone[0])] if zone else [0, now.utc_offset]
    since_midnight = timedelta(hours=hour, minutes=minute, seconds=seconds[0]).total_seconds()
    midnights = [(day - date(1970, 1, 1)).days * _DAY_SECONDS - offset for day in days for offset in offsets]
    return any(now.covers(now.wall - midnight - since_midnight, tolerance) for midnight in midnights)


def _offset_seconds(zone: str) -> int:
    if zone == "Z":
        return 0
    return int(zone[:3]) * 3600 + int(zone[0] + zone[-2:]) * 60


def _possible_dates(text: str) -> Iterator[date]:
    """The dates that a text can mean: ``01/02/2030`` has two."""
    numbers = re.findall(r"\d+", text)
    if month := re.search(_MONTH, text):
        readings = [[numbers[1], _MONTHS.index(month[0][:3]) + 1, numbers[0]]]
    elif text.isdigit():
        readings = [[text[:4], text[4:6], text[6:]]]
    elif text[:4].isdigit():
        readings = [numbers]
    else:
        first, second, year = numbers
        readings = [[year, first, second], [year, second, first]]
    for reading in readings:
        with suppress(ValueError):
            yield date(*map(int, reading))
