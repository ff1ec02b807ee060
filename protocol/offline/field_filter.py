"""Decides whether an agent's saved field meets a condition, without its class. No I/O.

A condition is a value, a list of values of which one must match, or a dict of operators: ``{">": 0, "<=": 100}``.
Both sides are converted to the declared type (`protocol.offline.field_values`). A condition that can never match is
refused, because the empty result would look right.
"""

from __future__ import annotations

import datetime
import operator
import re
import unicodedata
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

import msgspec

from protocol.errors import ConfigError
from protocol.offline.field_paths import FieldPath, members_of
from protocol.offline.field_values import (
    ANY,
    UnreadableField,
    agrees,
    converted,
    equal,
    expected,
    is_text_for_a_number,
    members_for,
    require_comparable,
    require_not_renamed,
    scalar,
    without_marks,
)
from protocol.values.field_types import CLASS_KEY, VALUE_KEY, FieldType, TypeName

_ORDERINGS: Final = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
OPERATORS: Final = frozenset({"=", "!=", *_ORDERINGS})
_HOW_TO_COMPARE: Final = 'to compare, write {"FIELD": {">": 0}}, with any of <, <=, >, >=, != and ='
_FOREIGN_OPERATORS: Final = frozenset({"$gt", "$gte", "$lt", "$lte", "$ne", "$eq", "$in", "$nin", "==", "<>"})
_SECOND_CONDITION: Final = re.compile(r"(?:\b(?:and|or)\s|[&,;])\s*[\w.]{1,200}\s*(?:[<>=]|!=)", re.IGNORECASE)
_BEGINS_AS_NUMBER: Final = re.compile(r"\W*\d")
_QUOTE_TEXT: Final = ". If text is meant, put it in quotes"
_OPERATOR_IN_PATH: Final = re.compile(r"\s[<>!=]{1,2}\Z|\A\w+([<>!=]{1,2}|__(gt|gte|lt|lte|ne))\Z")
ORDERED_TYPES: Final[tuple[TypeName, ...]] = ("number", "datetime", "date", "time", "duration", "text")
"""If a bound fits several of the types at its path, the first of these counts."""
_WORDS: Final = {"true": True, "false": False, "null": None, "none": None}
_QUOTED: Final = re.compile("['\u2018\u201c](.*)['\u2019\u201d]")
"""Single quotes, and the curly ones of text that is pasted from a document. Double quotes are read as JSON."""


class PartialRecord(ConfigError):
    """An agent has the parts that a condition names, but not the defaults of those that it leaves out."""


class Condition:
    """What is wanted at a path, as JSON. With `text`, the values are strings that a person has typed."""

    def __init__(self, path: FieldPath, wanted: Any, *, text: bool = False) -> None:  # noqa: ANN401 - JSON
        if all(declared.name == "opaque" for declared in path.types):
            raise ConfigError(path.text, "protobuf and Avro values cannot be compared; copy the part into a field")
        self.path = path
        self.has_operators = _has_operators(wanted, path)
        operands = wanted if self.has_operators else {"=": wanted}
        self._allowed = _Values(path, operands["="], text=text) if "=" in operands else None
        self._excluded = _Values(path, operands["!="], text=text) if "!=" in operands else None
        self._bounds = [_Bound(path, sign, operands[sign], text=text) for sign in _ORDERINGS if sign in operands]
        _require_nonempty_range(path, self._bounds)
        # `!=` would hide such a mistake behind a long result.
        if self._excluded and self._excluded.hints:
            remedy = "Put the value in quotes if it is meant as it is"
            raise ConfigError(path.text, f"{self._excluded.hints[0]}. {remedy}")
        self.hints = self._allowed.hints if self._allowed else []
        """What a person may have meant, in case nothing matches."""
        self.cost = 1 + len(path.steps) + sum(values.cost for values in (self._allowed, self._excluded) if values)
        """Roughly the number of operations for one agent."""

    def holds(self, field: object) -> bool:
        """Whether a field's decoded value matches. Raises `UnreadableField` and `PartialRecord`."""
        part, declared = self.path.locate(field, check_names=True)
        for name in declared.fields:
            require_not_renamed(part, name, declared)
        saved = without_marks(part)
        try:
            value = converted(saved, declared)
        except ValueError:
            raise UnreadableField(f"its saved {self.path.text} is not {expected(declared)}") from None
        if not all(bound.admits(saved, declared) for bound in self._bounds):
            return False
        if self._excluded and self._excluded.has(value, declared):
            return False
        return self._allowed is None or self._allowed.has(value, declared)


def parse_condition(path: str, wanted: object, kind: str, fields: Mapping[str, FieldType], *, text: bool) -> Condition:
    """Parse one entry of ``where``. Raises `ConfigError`."""
    if _OPERATOR_IN_PATH.search(path) and path not in fields:
        raise ConfigError("where", f"{path[-80:]!r} is no field; {_HOW_TO_COMPARE}")
    return Condition(FieldPath(path, kind, fields), wanted, text=text)


def _has_operators(wanted: object, path: FieldPath) -> bool:
    """Whether a condition is a dict of operators. In a list, such a dict is an ordinary value."""
    if not isinstance(wanted, dict) or not wanted:
        return False
    is_map = all(declared.name == "map" for declared in path.types)
    if wanted.keys() <= OPERATORS:
        return not is_map or wanted.keys().isdisjoint(_ORDERINGS)
    if not is_map and wanted.keys() <= OPERATORS | _FOREIGN_OPERATORS:
        unknown = min(wanted.keys() - OPERATORS)
        raise ConfigError(path.text, f"there is no operator {unknown}; {_HOW_TO_COMPARE}")
    return False


class _Values:
    """The values of ``=`` or ``!=``."""

    def __init__(self, path: FieldPath, wanted: object, *, text: bool) -> None:
        self._path = path
        self._text = text
        self._hashed: set[object] = set()
        """So that a long list of ids costs no more than one."""
        self._others: list[object] = []
        self._partial: list[object] = []
        """The records among them that leave parts out."""
        self.hints: list[str] = []
        collection = next((declared.name for declared in path.types if declared.name in {"list", "set"}), None)
        if wanted == [] and collection:
            raise ConfigError(path.text, f"[] offers no value to match; for an empty {collection}, write [[]]")
        for given in wanted if isinstance(wanted, list) else [wanted]:
            self._add(given)
        self.cost = len(self._others) + len(self._partial)

    def has(self, value: object, declared: FieldType) -> bool:
        """Whether a converted value is one of them. Raises `UnreadableField` and `PartialRecord`."""
        if _is_hashed(value):
            return value in self._hashed
        if isinstance(value, datetime.datetime):
            # Where no type is declared, a wanted time is still text.
            return any(equal(value, wanted) for wanted in (*self._others, *self._hashed))
        if any(equal(value, wanted) for wanted in self._others):
            return True
        is_untyped = declared.name == "any" and not declared.members
        if is_untyped and isinstance(value, dict | list):
            # It may be in a union that is not described, and then has the name of its class.
            return without_marks(value, frozenset({CLASS_KEY})) in self._others
        if any(agrees(value, wanted) for wanted in self._partial):
            remedy = f"To match some parts, give each its own path, as in {self._path.text}.PART. Or give all parts"
            raise PartialRecord(self._path.text, f"the record leaves out parts in which agents differ. {remedy}")
        return False

    def _add(self, given: object) -> None:
        is_typed = self._text and isinstance(given, str)
        # Every reading is tried, so this is no `any()` over a generator.
        accepted = [
            self._add_reading(reading, declared)
            for declared in self._path.types
            for reading in (_typed_readings(str(given), declared) if is_typed else [given])
        ]
        if not any(accepted):
            raise ConfigError(self._path.text, self._mismatch(given))
        if is_typed:
            self.hints += _hints(str(given).strip(), self._path)

    def _add_reading(self, reading: object, declared: FieldType) -> bool:
        """Add a value as one of the path's types, and return whether it has that type."""
        if len(self._path.types) > 1 and not self._text and is_text_for_a_number(reading, declared):
            return False
        accepted = False
        for single in self._as_each_member(reading, declared):
            with suppress(ValueError, UnreadableField):
                partial = converted(single, declared, wanted=True)
                value = converted(single, declared)
                if _is_hashed(value):
                    self._hashed.add(value)
                else:
                    self._others.append(value)
                if partial != value:
                    self._partial.append(partial)
                accepted = True
        return accepted

    def _as_each_member(self, reading: object, declared: FieldType) -> list[object]:
        """Return a value once for each member of a union that it may be, with that member's name."""
        if not declared.members or reading is None:
            return [reading]
        fitting = members_for(reading, declared)
        classes = [name for name, member, bare in fitting if member.is_class and _has_only_own_keys(bare, member)]
        if len(classes) > 1:
            remedy = f'add "{CLASS_KEY}": "{classes[0]}", or in Python search by the agents\' class'
            raise ConfigError(self._path.text, f"the value may be {' or '.join(classes)}; {remedy}")
        return [{CLASS_KEY: name, VALUE_KEY: bare} for name, _, bare in fitting]

    def _mismatch(self, given: object) -> str:
        problem = f"expected {' or '.join(dict.fromkeys(map(expected, self._path.types)))}, not {repr(given)[:80]}"
        if any(declared.name in {"list", "set"} for declared in self._path.types):
            example = '["a", "b"]' if self._text else '[["a", "b"]]'
            return f"{problem}. Write it as {example}; to look for one item, use `cleancut epoch export` and SQL"
        if any(member.fields for declared in self._path.types for member in declared.members.values()):
            return f"{problem}. To match one part, write its path: {self._path.text}.PART"
        return problem


class _Bound:
    """One of ``<``, ``<=``, ``>`` and ``>=``. None, NaN and the other members of a union meet none of them."""

    def __init__(self, path: FieldPath, sign: str, given: object, *, text: bool) -> None:
        self._path = path
        self.sign = sign
        members = members_of(path.types)
        names = set(map(ordered_as, members))
        ordered = [name for name in ORDERED_TYPES if name in names or "any" in names]
        if not ordered:
            raise ConfigError(path.text, f"its values have no order, so {sign} cannot compare them; use = or !=")
        bound = _unquoted(given) if text and isinstance(given, str) else given
        self._is_bare = text and isinstance(given, str) and bound == given.strip()
        """A person has typed it without quotes, and so may not mean text."""
        self._is_guessed = len(ordered) > 1
        """The path's type does not say that the bound is text."""
        is_string_in_union = not text and "text" in names and not any(member.is_decimal for member in members)
        for name in ordered:
            if name == "number" and is_string_in_union and isinstance(bound, str):
                continue
            with suppress(ValueError):
                self.type_name = name
                self.value = scalar(bound, name)
                if name != "number" or isinstance(self.value, Decimal):
                    break
        else:
            wanted = " or ".join(expected(FieldType(name)) for name in ordered)
            raise ConfigError(path.text, f"{sign} expects {wanted}, not {repr(given)[:80]}")
        if self.type_name == "text" and self._is_bare:
            if _SECOND_CONDITION.search(str(bound)):
                remedy = "give each condition on its own, as with a second --where"
                raise ConfigError(path.text, f"{repr(bound)[:80]} would be read as one value; {remedy}")
            if self._is_guessed and _BEGINS_AS_NUMBER.match(str(bound)):
                raise self._not_text()

    def _not_text(self) -> ConfigError:
        problem = f"{self.sign} would compare {repr(self.value)[:80]} as text, in which 9 comes after 10"
        forms = "Write a number as 9.95, and a time as 2030-01-31T09:00:00Z"
        if not self._is_guessed:
            forms = "This path is declared as text; to compare numbers or times, give it that type"
        return ConfigError(self._path.text, f"{problem}. {forms}" + (_QUOTE_TEXT if self._is_bare else ""))

    def _require_order_of_text(self, saved: str) -> None:
        """Refuse to compare a saved number or time as text, where that may not be meant."""
        bound = str(self.value)
        if not (self._is_bare or (self._is_guessed and _BEGINS_AS_NUMBER.match(bound))):
            return
        for name in ("number", "datetime"):
            if (value := _read_as(saved, name)) is None:
                continue
            compare = _ORDERINGS[self.sign]
            if (wanted := _read_as(bound, name)) is not None:
                with suppress(TypeError):  # only one of the times has a zone
                    if compare(value, wanted) != compare(saved, bound):
                        raise self._not_text()
            # The beginning of a time, such as 2030-02, sorts as the times do.
            elif not _shape(saved).startswith(_shape(bound)) and (self._is_guessed or _BEGINS_AS_NUMBER.match(bound)):
                raise self._not_text()

    def admits(self, saved: object, declared: FieldType) -> bool:
        """Whether a decoded value is on the right side. Raises `UnreadableField`."""
        if declared.members:
            _, declared, saved = next(iter(members_for(saved, declared)), ("", ANY, saved))
        if saved is None or ordered_as(declared) not in {self.type_name, "any"}:
            return False
        try:
            value = scalar(saved, self.type_name)
        except ValueError:
            wanted = expected(FieldType(self.type_name))
            raise UnreadableField(f"its {self._path.text} is not {wanted}, so {self.sign} cannot compare it") from None
        if isinstance(value, str) and self.type_name == "text":
            self._require_order_of_text(value)
        is_nan = self.type_name == "number" and not isinstance(value, Decimal)
        return not is_nan and self.admits_converted(value)

    def admits_converted(self, value: Any) -> bool:  # noqa: ANN401 - of the bound's type
        """As `admits`, for a value of the bound's own type."""
        require_comparable(value, self.value)
        compare = _ORDERINGS[self.sign]
        if isinstance(value, str):
            return bool(compare(unicodedata.normalize("NFC", value), unicodedata.normalize("NFC", self.value)))
        return bool(compare(value, self.value))


def _read_as(text: str, name: str) -> Any:  # noqa: ANN401 - of that type
    """Return the number or the time that a text stands for, or None."""
    try:
        value = scalar(text, name)
    except ValueError:
        return None
    return value if isinstance(value, Decimal | datetime.datetime) else None


def _shape(text: str) -> str:
    return re.sub(r"\d", "0", text)


def ordered_as(declared: FieldType) -> str:
    """An enum has an order only if its values are numbers. That of the alphabet would surprise."""
    is_numbered = declared.name == "enum" and all(isinstance(value, int) for value in declared.choices.values())
    return "number" if is_numbered else declared.name


def _require_nonempty_range(path: FieldPath, bounds: list[_Bound]) -> None:
    for lower in (bound for bound in bounds if ">" in bound.sign):
        for upper in (bound for bound in bounds if "<" in bound.sign):
            try:
                has_one_type = lower.type_name == upper.type_name
                overlap = has_one_type and lower.admits_converted(upper.value) and upper.admits_converted(lower.value)
            except UnreadableField as error:
                raise ConfigError(path.text, str(error)) from None
            if not overlap:
                problem = f"no value is {lower.sign} {lower.value!s:.40} and {upper.sign} {upper.value!s:.40}"
                raise ConfigError(path.text, f"{problem}. All conditions must hold, so search once for each range")


def _is_hashed(value: object) -> bool:
    """A bool is not, because it would equal a number."""
    return type(value) in {str, Decimal, int, float}


def _has_only_own_keys(value: object, member: FieldType) -> bool:
    try:
        converted(value, member, wanted=True)
    except ValueError:
        return False
    return True


def _hints(typed: str, path: FieldPath) -> list[str]:
    """Return what else a typed value may stand for. It is read as text, which it may well be."""
    if typed.lower() == "none" and all(declared.name == "text" for declared in path.types):
        return [f"{typed} is read as a word; for no value, write null"]
    is_bare = not typed.startswith(("[", "{", '"', "'", "\u2018", "\u201c"))
    if is_bare and _SECOND_CONDITION.search(typed):
        return [f"{typed[:80]!r} is read as one value; give each condition on its own, as with a second --where"]
    if "," in typed and is_bare and any(member.name in {"text", "any"} for member in members_of(path.types)):
        values = msgspec.json.encode([value.strip() for value in typed.split(",")]).decode()
        return [f"{typed[:80]!r} is read as one value; for several, write {values[:160]}"]
    return []


def _unquoted(text: str) -> str:
    bare = text.strip()
    quoted = _QUOTED.fullmatch(bare) or re.fullmatch('"(.*)"', bare)
    return quoted[1] if quoted else bare


def _typed_readings(text: str, declared: FieldType) -> list[object]:
    """Return all that a typed string may mean: also without spaces and quotes around it, and in both Unicode forms."""
    bare = text.strip()
    if quoted := _QUOTED.fullmatch(bare):
        bare = quoted[1]
    spellings = dict.fromkeys((text, bare, unicodedata.normalize("NFC", bare), unicodedata.normalize("NFD", bare)))
    types = [declared, *(member for member in declared.members.values() if member.choices)]
    return [reading for spelling in spellings for single in types for reading in _readings(spelling, single)]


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
    except ValueError, msgspec.MsgspecError, RecursionError:
        return [text]
    if isinstance(parsed, list) and declared.name not in {"list", "set"}:
        return [text, parsed, *parsed]
    if isinstance(parsed, float) and any(member.name == "number" for member in members_of([declared])):
        return [text, Decimal(text)]  # the float may be rounded
    return [text, parsed]
