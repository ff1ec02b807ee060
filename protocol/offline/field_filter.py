"""Compares an agent's saved fields with wanted values, without its class. No I/O.

A *path* is a field's name, followed by attributes, keys or positions: ``address.city``. Both sides of a comparison are
converted to the type that is declared there, so ``9.9`` equals ``Decimal("9.90")``. A path or a value that can never
match is refused, because the empty result would look right.
"""

from __future__ import annotations

import datetime
import re
import unicodedata
from contextlib import suppress
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

import msgspec

from protocol.epochs.contents import decode_value
from protocol.errors import ConfigError
from protocol.values.field_types import FieldType

if TYPE_CHECKING:
    from collections.abc import Mapping

_ANY: Final = FieldType()
_SCALARS: Final[dict[str, tuple[type, str]]] = {
    "bool": (bool, "true or false"),
    "number": (Decimal, "a number"),
    "text": (str, "text"),
    "bytes": (bytes, "bytes, in base64"),
    "date": (datetime.date, "a date such as 2030-01-31"),
    "datetime": (datetime.datetime, "a time such as 2030-01-31T09:00:00Z"),
    "time": (datetime.time, "a time of day such as 09:00:00"),
    "duration": (datetime.timedelta, "a duration such as P30D or PT90S"),
}
_WORDS: Final = {"true": True, "false": False, "null": None, "none": None}
_UUID: Final = re.compile(r"[0-9a-f]{32}")
_QUOTED: Final = re.compile("['\u2018\u201c](.*)['\u2019\u201d]")
"""Single quotes, and the curly ones of text that is pasted from a document. Double quotes are read as JSON."""
_ZONE_NAME: Final = re.compile(r"\[[^\[]*\]\Z")
_ENCODER_MARKS: Final = frozenset({"__unset__", "__private__", "__values__", "__subclass__"})
"""Keys that the encoder adds to a pydantic model."""


class UnreadableField(Exception):
    """An agent's value is not known. The text says why."""


class FieldPath:
    """A path in the declared fields of a kind. Raises `ConfigError` if there is no such path."""

    def __init__(self, text: str, kind: str, fields: Mapping[str, FieldType]) -> None:
        self.text = text
        self.root, *names = text.split(".")
        self.type = _field_of(kind, fields, self.root)
        if self.type.name == "keyed":
            raise ConfigError(self.root, "only `value` fields can be searched; `cleancut epoch export` has keyed ones")
        self.steps: list[tuple[str, FieldType]] = []
        for depth, name in enumerate(names):
            self.type = _part_of(".".join((self.root, *names[:depth])), self.type, name)
            self.steps.append((name, self.type))

    def follow(self, value: object) -> object:
        """Return the part of a field's decoded value. It is None if the path leads through None or a missing key."""
        for name, declared in self.steps:
            if value is None:
                break
            value = _part_in(value, name, declared)
        return value


class Condition:
    """Requires one of some JSON values at a path. With `text`, they are strings that a person has typed."""

    def __init__(self, path: FieldPath, wanted: object, *, text: bool = False) -> None:
        if path.type.name == "opaque":
            raise ConfigError(path.text, "protobuf and Avro values cannot be compared; copy the part into a field")
        self.path = path
        self._wanted: list[object] = []
        if wanted == [] and path.type.name in {"list", "set"}:
            raise ConfigError(path.text, f"[] offers no value to match; for an empty {path.type.name}, write [[]]")
        for given in wanted if isinstance(wanted, list) else [wanted]:
            accepted = []
            for reading in _typed_readings(given, path.type) if text and isinstance(given, str) else [given]:
                if _has_unknown_keys(reading, path.type):
                    continue
                with suppress(ValueError, UnreadableField):
                    accepted.append(_converted(reading, path.type))
            if not accepted:
                problem = f"expected {_expected(path.type)}, not {repr(given)[:80]}"
                if path.type.name in {"list", "set"}:
                    example = '["a", "b"]' if text else '[["a", "b"]]'
                    problem += f". Write it as {example}; to look for one item, use `cleancut epoch export` and SQL"
                raise ConfigError(path.text, problem)
            self._wanted += accepted
        self._hashed = {value for value in self._wanted if isinstance(value, str | Decimal)}
        """So that a long list of ids costs no more than one."""

    def holds(self, field: object) -> bool:
        """Whether a field's decoded value matches. Raises `UnreadableField`."""
        declared = self.path.type
        try:
            value = _converted(without_marks(self.path.follow(field)), declared)
        except ValueError:
            raise UnreadableField(f"its saved {self.path.text} is not {_expected(declared)}") from None
        if isinstance(value, str | Decimal):
            return value in self._hashed
        return any(_equal(value, wanted) for wanted in self._wanted)


def default_of(path: str, declared: FieldType) -> bytes:
    """Return the encoded default of a field that an agent has not saved. Raises `UnreadableField`."""
    if declared.default is None:
        raise UnreadableField(f"it has not saved {path}, and only its class knows the default")
    return declared.default


def item_of(container: object, name: str) -> object:
    """Return the item with a key or position that is given as text. Raises `LookupError`."""
    if isinstance(container, dict):
        if name in container:
            return container[name]
        return {str(getattr(key, "value", key)): item for key, item in container.items()}[name]
    if isinstance(container, list | tuple) and _is_position(name):
        return container[int(name)]
    raise LookupError(name)


def without_marks(value: object) -> object:
    """Return a decoded value with only the user's keys."""
    if isinstance(value, dict):
        return {key: without_marks(item) for key, item in value.items() if key not in _ENCODER_MARKS}
    return list(map(without_marks, value)) if isinstance(value, list) else value


def searchable(fields: Mapping[str, FieldType]) -> list[str]:
    """Return the names with which a path can start."""
    return sorted(name for name, declared in fields.items() if declared.name != "keyed")


def _is_position(name: str) -> bool:
    return re.fullmatch(r"-?[0-9]{1,9}", name) is not None


def _field_of(owner: str, fields: Mapping[str, FieldType], name: str) -> FieldType:
    if name not in fields:
        raise ConfigError(
            "field", f"{owner} has no field {name[:80]!r}; it has {', '.join(searchable(fields)) or 'none'}"
        )
    return fields[name]


def _part_of(owner: str, declared: FieldType, name: str) -> FieldType:
    if declared.name == "record":
        return _field_of(owner, declared.fields, name)
    is_list_item = declared.name == "list" and _is_position(name)
    if is_list_item or declared.name in {"map", "any"}:
        return declared.item or _ANY
    raise ConfigError("field", f"{owner} is of type {declared.name}, so it has no field {name[:80]!r}")


def _typed_readings(text: str, declared: FieldType) -> list[object]:
    """Return all that a typed string may mean: also without spaces and quotes around it, and in both Unicode forms."""
    bare = text.strip()
    if quoted := _QUOTED.fullmatch(bare):
        bare = quoted[1]
    spellings = dict.fromkeys((text, bare, unicodedata.normalize("NFC", bare), unicodedata.normalize("NFD", bare)))
    return [reading for spelling in spellings for reading in _readings(spelling, declared)]


def _readings(text: str, declared: FieldType) -> list[object]:
    """Return the values that one spelling may stand for."""
    if text in declared.choices.values():
        return [text]
    if text in declared.choices:
        return [declared.choices[text]]
    # For a text field, "none" is an ordinary word.
    if text.lower() in _WORDS and declared.name != "text":
        return [text, _WORDS[text.lower()]]
    try:
        parsed = msgspec.json.decode(text)
    except (ValueError, msgspec.MsgspecError, RecursionError):
        return [text]
    if isinstance(parsed, list) and declared.name not in {"list", "set"}:
        return [text, parsed, *parsed]
    is_rounded = declared.name == "number" and isinstance(parsed, float)
    return [text] if is_rounded else [text, parsed]


def _has_unknown_keys(wanted: object, declared: FieldType) -> bool:
    """Whether a wanted record has a misspelled field, which would otherwise stand for that field's default."""
    if declared.name != "record" or not isinstance(wanted, dict):
        return False
    known = {part.saved_as or name for name, part in declared.fields.items()}
    return not wanted.keys() <= known | {"type"}  # the tag of a Struct


def _converted(value: Any, declared: FieldType) -> object:  # noqa: ANN401 - plain data
    """Return a value in the form in which it is compared. Raises `ValueError` if it has another type."""
    if value is None or declared.name == "any":
        return value
    if declared.name in _SCALARS:
        return _scalar(value, _SCALARS[declared.name][0])
    if declared.name == "uuid" and _UUID.fullmatch(digits := str(value).lower().replace("-", "")):
        return digits
    if declared.name == "enum" and value in declared.choices.values():
        return value
    if declared.name in {"list", "set"} and isinstance(value, list):
        items = [_converted(item, declared.item or _ANY) for item in value]
        return sorted(items, key=str) if declared.name == "set" else items
    if declared.name == "map" and isinstance(value, dict):
        return {str(key): _converted(item, declared.item or _ANY) for key, item in value.items()}
    if declared.name == "record" and isinstance(value, dict | list):
        return {name: _converted(_part_in(value, name, part), part) for name, part in declared.fields.items()}
    raise ValueError(declared.name)


def _part_in(container: object, name: str, declared: FieldType) -> object:
    try:
        return item_of(container, name if declared.saved_as is None else str(declared.saved_as))
    except LookupError:
        return decode_value(default_of(name, declared), name)


def _scalar(value: object, cls: type) -> object:
    if cls is datetime.datetime and isinstance(value, str):
        value = _ZONE_NAME.sub("", value)
    try:
        converted: object = msgspec.convert(value, cls)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    is_nan = isinstance(converted, Decimal) and converted.is_nan()
    return "NaN" if is_nan else converted


def _expected(declared: FieldType) -> str:
    if declared.name in _SCALARS:
        return _SCALARS[declared.name][1]
    if declared.name == "enum":
        return f"one of {', '.join(map(repr, declared.choices.values()))}"
    if declared.name == "record":
        return f"a whole record, or a path to one of its fields ({', '.join(declared.fields)})"
    return "a UUID" if declared.name == "uuid" else f"a whole {declared.name}"


def _equal(saved: object, wanted: object) -> bool:
    if not isinstance(saved, datetime.datetime):
        return saved == wanted and isinstance(saved, bool) == isinstance(wanted, bool)
    with suppress(ValueError):
        wanted = _scalar(wanted, datetime.datetime)
    if not isinstance(wanted, datetime.datetime):
        return False
    if (saved.tzinfo is None) != (wanted.tzinfo is None):
        raise UnreadableField("a time with a zone cannot be compared with one without; a final Z means UTC")
    # `==` is never true across zones in the hour that a change of clocks repeats.
    return not saved - wanted
