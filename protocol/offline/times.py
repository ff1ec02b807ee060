"""Parses times such as ``14:01``, ``2h ago`` or ``2026-03-01 14:01Z``, and finds the newest epoch before one."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

from protocol.epochs.stored import read_outline
from protocol.errors import ConfigError, ObjectMissing
from protocol.offline.verify import committed_epochs
from protocol.settings import bare, read_duration_ms, warn_ambiguous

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
    """Parse a time, by default in the local zone. A time of day alone means its most recent occurrence.

    A time with whole seconds means the end of that second, so that a time printed by the CLI selects its own epoch.

    Raises:
        ConfigError: The text is not a valid time.
    """
    cleaned = " ".join(bare(text).split())
    cleaned = _PAGE_DAY.sub(lambda day: f"{day[3]}-{_MONTHS.index(day[2].lower()) + 1}-{day[1]}", cleaned)
    quoted = f"{text[:60]!a}"
    with suppress(ValueError, OverflowError, OSError):
        if cleaned.lower() == "now":
            return now.astimezone()
        if cleaned.lower().endswith(" ago"):
            with suppress(ConfigError):
                return (now - timedelta(milliseconds=read_duration_ms(name, cleaned[:-4]))).astimezone()
        elif re.fullmatch(r"[0-9]{13}", cleaned):  # milliseconds, as in the documents of the API
            return (
                datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=int(cleaned), microseconds=999)
            ).astimezone()
        elif (match := _TIME.fullmatch(cleaned)) and (match["day"] or match["mark"] == ":" or match["half"]):
            return _moment(name, quoted, match, now)
    examples = '"14:01", "yesterday 23:30", "2h ago", "2026-03-01 14:01" or "2026-03-01T14:01:30Z"'
    try:
        when = _parse_iso_fallback(text, now)
    except ValueError, OverflowError, OSError:
        raise ConfigError(name, f"{quoted} is no time: specify one such as {examples}") from None
    warn_ambiguous(f"{name}: {quoted} is read as {in_words(when)}; a clear form is one such as {examples}")
    return when


def _parse_iso_fallback(text: str, now: datetime) -> datetime:
    """Scripts rely on the odd forms that `fromisoformat` takes, such as any character between date and time."""
    cleaned = re.sub(r" *(UTC|Z)$", "+00:00", text.strip().upper())
    if match := _OF_DAY.fullmatch(cleaned):
        clock = time.fromisoformat(match[2].zfill(2) + match[3])
        when = datetime.combine(_day(match[1] or "", clock, now.astimezone(clock.tzinfo)), clock)
    else:
        when = datetime.fromisoformat(cleaned if re.match(r"\d{4}-", cleaned) else "")
    return when if when.tzinfo else when.astimezone()


def _day(word: str, clock: time, now: datetime) -> date:
    if word[:1].isdigit():
        return date(*map(int, word.split("-")))
    in_future = not word and clock.replace(microsecond=0, tzinfo=None) > now.time()
    return now.date() - timedelta(word.lower() == "yesterday" or in_future)


def _moment(name: str, quoted: str, match: re.Match[str], now: datetime) -> datetime:
    hour = int(match["hour"] or 0)
    word = match["zone"] or ""
    if match["half"]:
        hour = (hour % 12 if 1 <= hour <= 12 else 24) + 12 * (match["half"].lower() == "p")
    micro = int((match["fraction"] or ("999999" if match["second"] else "")).ljust(6, "0")[:6])
    clock = time(hour, int(match["minute"] or 0), int(match["second"] or 0), micro)
    zone = _zone(word)
    shown = datetime.combine(_day(match["day"] or "", clock, now.astimezone(zone)), clock)
    # At a daylight saving transition, a local time can be ambiguous or nonexistent.
    both = dict.fromkeys(shown.replace(fold=fold, tzinfo=zone).astimezone(UTC) for fold in (0, 1))
    moments = [moment.astimezone(zone) for moment in both]
    named = [moment for moment in moments if zone or word.upper() in {"", str(moment.tzname()).upper()}]
    if not named:
        raise ConfigError(
            name,
            f"{quoted} has a zone that is not this machine's at that time, which is {moments[0].tzname()}: "
            "give UTC, an offset such as +01:00, or a name such as Europe/Berlin",
        )
    when = named[0].astimezone(timezone(named[0].utcoffset() or timedelta(), str(named[0].tzname())))
    if when.replace(tzinfo=None) != shown:
        warn_ambiguous(f"{name}: {quoted} is read as {in_words(when)}, since the clocks have skipped that time")
    elif len(named) > 1:
        warn_ambiguous(f"{name}: {quoted} came twice, and is read as the first; for the second, add {named[1]:%z}")
    return when


def _zone(word: str) -> tzinfo | None:
    """Parse a zone; None means local. Abbreviations such as IST are ambiguous, so they can only name the local zone."""
    if "/" in word and word.strip("[]")[0].isalpha():
        with suppress(KeyError):
            return ZoneInfo(word.strip("[]"))
    elif word and (match := _OFFSET.fullmatch(word)):
        offset = timedelta(hours=int(match[2] or 0), minutes=int(match[3] or 0))
        return timezone(-offset if match[1] == "-" else offset)
    if word and not word.isalpha():
        raise ValueError(word)
    return None


def in_words(when: datetime) -> str:
    """Format a time, for example as ``2026-03-01 14:01:00 CET``."""
    return f"{when:%Y-%m-%d %H:%M:%S %Z}"


def epoch_start_times(store: ObjectStore) -> Iterator[tuple[int, int]]:
    """A store's epochs, the newest first, each with the wall clock at its start in nanoseconds."""
    for epoch in reversed(committed_epochs(store)):
        with suppress(ObjectMissing):  # retention has just removed it
            yield epoch, read_outline(store, epoch).started_at


def epoch_at(epochs: Iterable[tuple[int, int]], when: datetime) -> tuple[int, datetime]:
    """Return the first epoch from `epoch_start_times` that started by `when`, and its start time in that zone.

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
