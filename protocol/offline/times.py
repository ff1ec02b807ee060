"""Epochs by time: ``14:01``, ``yesterday 23:30``, ``2h ago``, ``2026-03-01 14:01Z``."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime, time, timedelta
from typing import TYPE_CHECKING, Final

from protocol.epochs.stored import read_outline
from protocol.errors import ConfigError, ObjectMissing
from protocol.offline.verify import committed_epochs
from protocol.settings import read_duration_ms

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from protocol.ports import ObjectStore

_OF_DAY: Final = re.compile(r"(?:(TODAY|YESTERDAY) +)?(\d\d?)(:\d\d.*)")


def read_time(name: str, text: str, now: datetime) -> datetime:
    """A time with its zone, which is this machine's unless the text has one. A time of day alone is the last one that has passed.

    Raises:
        ConfigError: It is no time.
    """
    words = re.sub(r" *(UTC|Z)$", "+00:00", text.strip().upper())
    with suppress(ValueError, OverflowError, OSError, ConfigError):
        if words == "NOW" or words.endswith(" AGO"):
            ago = 0 if words == "NOW" else read_duration_ms(name, words.removesuffix(" AGO"))
            return (now - timedelta(milliseconds=ago)).astimezone()
        if found := _OF_DAY.fullmatch(words):
            clock = time.fromisoformat(found[2].zfill(2) + found[3])
            today = now.astimezone(clock.tzinfo).date()
            first, second = (_zoned(datetime.combine(today - timedelta(days), clock)) for days in (0, 1))
            return first if found[1] == "TODAY" or (not found[1] and first <= now) else second
        if re.match(r"\d{4}-", words):
            return _zoned(datetime.fromisoformat(words))
    examples = '"14:01", "yesterday 23:30", "2h ago", "2026-03-01 14:01" or "2026-03-01T14:01:30Z"'
    raise ConfigError(name, f"{text[:60]!a} is no time: give one such as {examples}")


def _zoned(when: datetime) -> datetime:
    return when if when.tzinfo else when.astimezone()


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
    # Not a binary search: a new leader's clock may be behind, so times need not grow with numbers.
    for epoch, started_at in epochs:
        began = datetime.fromtimestamp(started_at / 1e9, when.tzinfo)
        if began <= when:
            return epoch, began
        oldest = f"the oldest that is kept is epoch {epoch}, of {in_words(began)}"
    raise ConfigError("at", f"there is no epoch before {in_words(when)}: {oldest}")
