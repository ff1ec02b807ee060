"""Encodes times in msgpack without losing their time zones.

msgpack itself has only instants: nine o'clock in Berlin would come back as eight o'clock UTC. So some times are written
as an extension with the code `CODE`, which holds wall clock and zone: those in a zone other than UTC, and those in the
second run of an hour that a change of clocks repeats. Times without a zone and instants in UTC have msgpack's own form.

A zone is a `datetime.timezone` or a `zoneinfo.ZoneInfo`. A fixed offset from another library becomes the equal
`datetime.timezone`, and a zone of pytz or dateutil the `zoneinfo.ZoneInfo` of its name. Other zones are refused,
because they could not be read back.
"""

from __future__ import annotations

import contextlib
import datetime
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from zoneinfo import ZoneInfo

import msgspec

if TYPE_CHECKING:
    Moment: TypeAlias = datetime.datetime | datetime.time

CODE: Final = 90
"""Code of the msgpack extension."""
MICROSECOND: Final = datetime.timedelta(microseconds=1)


class UnknownZone(ValueError):
    """A time zone that this machine's database does not have."""


class _StoredTime(msgspec.Struct, array_like=True, frozen=True):
    clock: str
    """ISO 8601, without a zone; with a ``T`` if there is a date."""
    fold: int
    zone: str
    """Key in the time zone database; empty: a fixed offset, or no zone."""
    offset: int | None
    """Microseconds east of UTC; None: no zone."""
    name: str | None
    """Name of a fixed offset, if it has one."""


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(_StoredTime).decode


def written(moment: Moment) -> Moment | msgspec.msgpack.Ext:
    """Return a time's msgpack extension, or the time itself if msgpack encodes it losslessly.

    Raises:
        TypeError: Its zone could not be read back.
    """
    moment = with_zone_info(moment)
    zone = moment.tzinfo
    fixed = None if zone is None else _fixed(zone)
    if not moment.fold and (zone is None or (fixed is not None and _is_native(moment, *fixed))):
        return moment
    clock = moment.replace(tzinfo=None, fold=0).isoformat()
    if isinstance(zone, ZoneInfo):
        offset = moment.utcoffset()
        stored = _StoredTime(clock, moment.fold, zone.key, None if offset is None else offset // MICROSECOND, None)
    elif fixed is not None:
        stored = _StoredTime(clock, moment.fold, "", fixed[0] // MICROSECOND, fixed[1])
    else:
        stored = _StoredTime(clock, moment.fold, "", None, None)
    return msgspec.msgpack.Ext(CODE, _encode(stored))


def read(code: int, data: memoryview) -> Any:  # noqa: ANN401 - a time, or what is none of ours
    """Decode an extension.

    Raises:
        UnknownZone: This machine has no such zone.
        ValueError: The data is not a time.
    """
    if code != CODE:
        return msgspec.msgpack.Ext(code, bytes(data))
    stored = _decode(data)
    if stored.zone:
        try:
            return _moment(stored, ZoneInfo(stored.zone))
        except (KeyError, OSError) as error:
            raise UnknownZone(f"this machine knows no time zone {stored.zone!a} (install tzdata): {error}") from None
    return _moment(stored, _offset_zone(stored))


def read_anywhere(code: int, data: memoryview) -> Any:  # noqa: ANN401 - as `read`
    """Decode an extension for display. An unknown zone is replaced by its UTC offset at that time."""
    try:
        return read(code, data)
    except UnknownZone:
        stored = _decode(data)
        return _moment(stored, _offset_zone(stored))


def _moment(stored: _StoredTime, zone: datetime.tzinfo | None) -> Moment:
    kind = datetime.datetime if "T" in stored.clock else datetime.time
    return kind.fromisoformat(stored.clock).replace(tzinfo=zone, fold=stored.fold)


def _offset_zone(stored: _StoredTime) -> datetime.timezone | None:
    if stored.offset is None:
        return None
    offset = stored.offset * MICROSECOND
    if stored.name is not None:
        return datetime.timezone(offset, stored.name)
    return datetime.timezone(offset) if offset else datetime.UTC


def with_zone_info(moment: Moment) -> Moment:
    """The same time with a `ZoneInfo`, if pytz or dateutil made its zone of the same database; else the time itself."""
    zone = moment.tzinfo
    # pytz says the name; dateutil has only the file that it read.
    key = getattr(zone, "zone", None) or str(getattr(zone, "_filename", "")).rpartition("zoneinfo/")[2]
    if zone is None or not key or not isinstance(moment, datetime.datetime):
        return moment
    if zone.utcoffset(None) is not None:
        return moment  # a fixed offset
    with contextlib.suppress(KeyError, ValueError, OSError):  # this machine has no such zone
        for fold in (0, 1):
            other = moment.replace(tzinfo=ZoneInfo(str(key)), fold=fold)
            if other.utcoffset() == moment.utcoffset():
                return other
    return moment


def same_zone(one: datetime.tzinfo | None, other: datetime.tzinfo | None) -> bool:
    """Whether two zones are the same, whichever library made them."""
    if one is other:
        return True
    if one is None or other is None:
        return False
    if isinstance(one, ZoneInfo):
        return isinstance(other, ZoneInfo) and one.key == other.key
    return not isinstance(other, ZoneInfo) and _fixed(one) == _fixed(other)


def _fixed(zone: datetime.tzinfo) -> tuple[datetime.timedelta, str | None] | None:
    """Offset and name of a zone with a fixed offset; None for a `ZoneInfo`.

    Raises:
        TypeError: The zone is neither.
    """
    if isinstance(zone, ZoneInfo):
        if zone.key is None:
            raise TypeError(
                "a ZoneInfo that was read from a file has no key, so it cannot be restored; use ZoneInfo(key)"
            )
        return None
    offset = zone.utcoffset(None)
    if offset is None:
        raise TypeError(f"a time zone of type {type(zone).__module__}.{type(zone).__qualname__}; use zoneinfo.ZoneInfo")
    name = zone.tzname(None)
    return offset, None if name in _own_names(offset) else name


def _own_names(offset: datetime.timedelta) -> tuple[str | None, ...]:
    """Return the default names that libraries give to an unnamed zone with this offset."""
    plain = datetime.timezone(offset).tzname(None)
    return (None, plain, plain.removeprefix("UTC"))


def _is_native(moment: Moment, offset: datetime.timedelta, name: str | None) -> bool:
    """Whether msgspec encodes it losslessly: a UTC datetime, or a time of day with a whole-minute offset."""
    if name is not None:
        return False
    return not offset if isinstance(moment, datetime.datetime) else not offset % datetime.timedelta(minutes=1)
