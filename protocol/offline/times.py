"""Epochs by time: ``14:01``, ``yesterday 23:30``, ``2h ago``, ``2026-03-01 14:01Z``."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

from protocol.epochs.stored import read_outline
from protocol.errors import ConfigError, ObjectMissing
from protocol.offline.verify import committed_epochs
from protocol.settings import bare, read_duration_ms, warn_of_reading

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from protocol.ports import ObjectStore

_TIME: Final = re.compile(
    r"""(?: (?P<day> today | yesterday | \d{4}-\d\d?-\d\d? ) (?: ,?\s+ | T | _ | (?=Z?$) ) )?
    (?: (?P<hour>\d\d?)
        (?: (?P<mark>[:.]|(?<=\d\d)) (?P<minute>\d\d) (?: (?P=mark) (?P<second>\d\d) (?: [.,] (?P<fraction>\d+) )? )? )?
        (?: \s* (?P<half>[ap]) \.?m\b\.? )?
    )?
    \s* (?P<zone> [-+a-z\[] \S* )?""",
    re.IGNORECASE | re.VERBOSE | re.ASCII,
)
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_PAGE_DAY: Final = re.compile(rf"^(\d\d?) ({'|'.join(_MONTHS)})[a-z]* (\d{{4}})", re.IGNORECASE | re.ASCII)
"""As the web page shows it: ``1 Sept 2026``."""
_OF_DAY: Final = re.compile(r"(?:(TODAY|YESTERDAY) +)?(\d\d?)(:\d\d.*)")
_OFFSET: Final = re.compile(r"(?:UTC|GMT)?(?:([+-])(0?\d|1[0-4])(?::?([0-5]\d))?)?(?:\[.+\])?|Z", re.IGNORECASE)


def read_time(name: str, text: str, now: datetime) -> datetime:
    """A time with its zone, which is this machine's unless the text has one. A time of day alone is the last one that has passed.

    One with whole seconds is the end of that second. Commands print times so, and such a time must name its own epoch.

    Raises:
        ConfigError: It is no time.
    """
    words = " ".join(bare(text).split())
    words = _PAGE_DAY.sub(lambda day: f"{day[3]}-{_MONTHS.index(day[2].lower()) + 1}-{day[1]}", words)
    what = f"{text[:60]!a}"
    with suppress(ValueError, OverflowError, OSError):
        if words.lower() == "now":
            return now.astimezone()
        if words.lower().endswith(" ago"):
            with suppress(ConfigError):
                return (now - timedelta(milliseconds=read_duration_ms(name, words[:-4]))).astimezone()
        elif re.fullmatch(r"[0-9]{13}", words):  # milliseconds, as in the documents of the API
            return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=int(words), microseconds=999)).astimezone()
        elif (found := _TIME.fullmatch(words)) and (found["day"] or found["mark"] == ":" or found["half"]):
            return _moment(name, what, found, now)
    examples = '"14:01", "yesterday 23:30", "2h ago", "2026-03-01 14:01" or "2026-03-01T14:01:30Z"'
    try:
        when = _as_python_reads(text, now)
    except (ValueError, OverflowError, OSError):
        raise ConfigError(name, f"{what} is no time: give one such as {examples}") from None
    warn_of_reading(f"{name}: {what} is read as {in_words(when)}; a clear form is one such as {examples}")
    return when


def _as_python_reads(text: str, now: datetime) -> datetime:
    """Scripts rely on the odd forms that `fromisoformat` takes, such as any character between date and time."""
    words = re.sub(r" *(UTC|Z)$", "+00:00", text.strip().upper())
    if found := _OF_DAY.fullmatch(words):
        clock = time.fromisoformat(found[2].zfill(2) + found[3])
        when = datetime.combine(_day(found[1] or "", clock, now.astimezone(clock.tzinfo)), clock)
    else:
        when = datetime.fromisoformat(words if re.match(r"\d{4}-", words) else "")
    return when if when.tzinfo else when.astimezone()


def _day(word: str, clock: time, now: datetime) -> date:
    if word[:1].isdigit():
        return date(*map(int, word.split("-")))
    to_come = not word and clock.replace(microsecond=0, tzinfo=None) > now.time()
    return now.date() - timedelta(word.lower() == "yesterday" or to_come)


def _moment(name: str, what: str, found: re.Match[str], now: datetime) -> datetime:
    hour, word = int(found["hour"] or 0), found["zone"] or ""
    if found["half"]:
        hour = (hour % 12 if 1 <= hour <= 12 else 24) + 12 * (found["half"].lower() == "p")
    micro = int((found["fraction"] or ("999999" if found["second"] else "")).ljust(6, "0")[:6])
    clock, zone = time(hour, int(found["minute"] or 0), int(found["second"] or 0), micro), _zone(word)
    shown = datetime.combine(_day(found["day"] or "", clock, now.astimezone(zone)), clock)
    # Where the clocks change, a reading belongs to two moments or to none.
    both = dict.fromkeys(shown.replace(fold=fold, tzinfo=zone).astimezone(UTC) for fold in (0, 1))
    moments = [each.astimezone(zone) for each in both]
    named = [each for each in moments if zone or word.upper() in {"", str(each.tzname()).upper()}]
    if not named:
        raise ConfigError(
            name,
            f"{what} has a zone that is not this machine's at that time, which is {moments[0].tzname()}: "
            "give UTC, an offset such as +01:00, or a name such as Europe/Berlin",
        )
    when = named[0].astimezone(timezone(named[0].utcoffset() or timedelta(), str(named[0].tzname())))
    if when.replace(tzinfo=None) != shown:
        warn_of_reading(f"{name}: {what} is read as {in_words(when)}, since the clocks have skipped that time")
    elif len(named) > 1:
        warn_of_reading(f"{name}: {what} came twice, and is read as the first; for the second, add {named[1]:%z}")
    return when


def _zone(word: str) -> tzinfo | None:
    """None: this machine's. An abbreviation counts only as a name of that, since several zones share one such as IST."""
    if "/" in word and word.strip("[]")[0].isalpha():
        with suppress(KeyError):
            return ZoneInfo(word.strip("[]"))
    elif word and (found := _OFFSET.fullmatch(word)):
        offset = timedelta(hours=int(found[2] or 0), minutes=int(found[3] or 0))
        return timezone(-offset if found[1] == "-" else offset)
    if word and not word.isalpha():
        raise ValueError(word)
    return None


def in_words(when: datetime) -> str:
    """Such as ``2026-03-01 14:01:00 CET``."""
    return f"{when:%Y-%m-%d %H:%M:%S %Z}"


def beginnings(store: ObjectStore) -> Iterator[tuple[int, int]]:
    """A store's epochs, the newest first, each with the wall clock at its start in nanoseconds."""
    for epoch in reversed(committed_epochs(store)):
        with suppress(ObjectMissing):  # retention has just removed it
            yield epoch, read_outline(store, epoch).started_at


def epoch_at(epochs: Iterable[tuple[int, int]], when: datetime) -> tuple[int, datetime]:
    """The first of these `beginnings` that is no later than a time, and its own time in the same zone.

    Raises:
        ConfigError: There is none.
    """
    oldest = "none is kept"
    zone = None if when.tzname() == when.astimezone().tzname() else when.tzinfo  # summer time may begin in between
    # Not a binary search: a new leader's clock may be behind, so times need not grow with numbers.
    for epoch, started_at in epochs:
        began = datetime.fromtimestamp(started_at / 1e9, UTC).astimezone(zone)
        if began <= when:
            return epoch, began
        oldest = f"the oldest that is kept is epoch {epoch}, of {in_words(began)}"
    raise ConfigError("at", f"there is no epoch before {in_words(when)}: {oldest}")
