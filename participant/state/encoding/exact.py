"""Checks that a value survives encoding and decoding unchanged (a round trip). No I/O.

The fast path, `fast_check_for`, checks every value that is set or sent. It accepts a value only if each part has
exactly the type that decoding would produce. Other values are encoded, decoded and compared with `difference`, by both
type and content. ``==`` is too lax: it equates True with 1, a Counter with a dict, and 9:00 in Berlin with 8:00 in
London.
"""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import struct
import uuid  # noqa: TID251 - the type's name only; ids are minted by drivers
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import msgspec
import msgspec.inspect as shape

from participant.state.encoding.message_id import PrintedId
from participant.state.encoding.protobuf import is_protobuf, protobuf_out
from protocol.limits import NESTING_MAX
from protocol.values import arrays
from protocol.values.moments import same_zone, with_zone_info

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    FastCheck: TypeAlias = Callable[[Any], bool]

NONE: Final = type(None)
SCALARS: Final = frozenset({NONE, bool, int, float, str, bytes})
_CONTAINERS: Final = frozenset({list, dict})
FLOAT_EXACT: Final = 1 << 53
"""Integers up to this magnitude are exactly representable as floats."""

LEAVES: Final[dict[type, type]] = {
    shape.NoneType: NONE,
    shape.BoolType: bool,
    shape.IntType: int,
    shape.FloatType: float,
    shape.StrType: str,
    shape.BytesType: bytes,
    shape.ByteArrayType: bytearray,
    shape.DateTimeType: datetime.datetime,
    shape.DateType: datetime.date,
    shape.TimeType: datetime.time,
    shape.TimeDeltaType: datetime.timedelta,
    shape.UUIDType: uuid.UUID,
    shape.DecimalType: decimal.Decimal,
}
"""The Python class for each of msgspec's leaf type descriptions."""
_VALUE_DEPENDENT: Final = (shape.FloatType, shape.DateTimeType, shape.TimeType)
"""Leaf types that need more than a type check: some values do not round-trip, or other types may substitute."""


class Choice(shape.UnionType):
    """A union whose members msgspec does not tell apart (`participant.state.encoding.choices`)."""


def class_of_option(info: shape.Type) -> type | None:
    """The class of a union's member if its instances are written with its name: a record's or a pydantic model's."""
    if isinstance(info, shape.StructType | shape.DataclassType | shape.NamedTupleType):
        return record_class(info)  # type: ignore[no-any-return]
    return info.cls if isinstance(info, shape.CustomType) and hasattr(info.cls, "model_fields") else None


# --- fast path --------------------------------------------------------------------------------------------------------


def fast_check_for(info: shape.Type) -> FastCheck:
    """Return a predicate that is true only for values of this type that are certain to round-trip.

    The predicate may raise for a value of another type, which counts as False. It runs for every message, so its source
    is generated for the type, as `dataclasses` does.
    """
    return _Source().function(info)


class _Source:
    """Generates single-expression predicates for a type and its nested types."""

    def __init__(self) -> None:
        self._names: dict[str, Any] = {}
        """The global namespace of the generated code."""
        self._functions: dict[int, str] = {}
        """Function names by the ``id`` of their type description, to support recursive types."""

    def function(self, info: shape.Type) -> FastCheck:
        """The function for a type."""
        return self._names[self._function(info)]  # type: ignore[no-any-return]

    def _function(self, info: shape.Type) -> str:
        known = self._functions.get(id(info))
        if known is None:
            known = self._functions[id(info)] = f"sure{len(self._functions)}"
            source = f"def {known}(v): return {self._of(info, 'v')}"
            exec(source, self._names)  # noqa: S102 - built only from fixed text and field names
        return known

    def _name(self, value: Any) -> str:  # noqa: ANN401 - any value
        name = f"n{len(self._names)}"
        self._names[name] = value
        return name

    def _of(self, info: shape.Type, part: str) -> str:  # noqa: C901 - a flat match
        exact = exact_types(info)
        if exact is not None:
            return self._is_of(exact, part)
        match info:
            case shape.Metadata():
                return self._of(info.type, part)
            case shape.AnyType():
                return f"{self._name(is_plain)}({part})"
            case shape.FloatType() if not _constrained(info):
                return f"(type({part}) is float or {self._name(_is_float)}({part}))"
            case shape.DateTimeType(tz=None):
                return f"{self._name(_is_native_moment)}({part})"
            case shape.TimeType(tz=None):
                return f"(type({part}) is {self._name(datetime.time)} and {part}.tzinfo is None and not {part}.fold)"
            case shape.LiteralType():
                options = frozenset((type(option), option) for option in info.values)
                return f"((type({part}), {part}) in {self._name(options)})"
            case Choice():
                # Plain data is checked against the members when it is written.
                records = "".join(f" or {self._of(option, part)}" for option in info.types if class_of_option(option))
                return f"({self._name(is_plain)}({part}){records})"
            case shape.UnionType():
                return self._union(info, part)
            case shape.ListType(item_type=shape.AnyType()) if not _constrained(info):
                return f"(type({part}) is list and {self._name(is_plain)}({part}))"
            case shape.DictType(value_type=shape.AnyType()) if not _constrained(info):
                # `is_plain` checks all values in bulk. It also requires scalar keys, which most are.
                return (
                    f"(type({part}) is dict and {self._each(info.key_type, part)} and {self._name(is_plain)}({part}))"
                )
            case shape.ListType() if not _constrained(info):
                return self._items("list", info.item_type, part)
            case shape.SetType() if not _constrained(info):
                return self._items("set", info.item_type, part)
            case shape.FrozenSetType() if not _constrained(info):
                return self._items("frozenset", info.item_type, part)
            case shape.VarTupleType() if not _constrained(info):
                return self._items("tuple", info.item_type, part)
            case shape.TupleType():
                items = "".join(f" and {self._of(item, f'{part}[{at}]')}" for at, item in enumerate(info.item_types))
                return f"(type({part}) is tuple and len({part}) == {len(info.item_types)}{items})"
            case shape.DictType() if not _constrained(info):
                values = self._each(info.value_type, f"{part}.values()")
                return f"(type({part}) is dict and {self._each(info.key_type, part)} and {values})"
            case shape.StructType() | shape.DataclassType():
                return self._record(info, part)
            case shape.CustomType() if library := arrays.library_of(info.cls):
                return f"{self._name(arrays.library_of)}(type({part})) == {library!r}"
            case shape.CustomType() if is_protobuf(info.cls):
                return f"type({part}) is {self._name(info.cls)}"
            case shape.CustomType():
                from participant.state.encoding.model_fields import fast_check_for_model

                return (
                    f"(type({part}) is {self._name(info.cls)} and {self._name(fast_check_for_model(info.cls))}({part}))"
                )
            case _:
                return "False"

    def _is_of(self, exact: frozenset[type], part: str) -> str:
        if len(exact) == 1:
            return f"type({part}) is {self._name(next(iter(exact)))}"
        return f"type({part}) in {self._name(exact)}"

    def _items(self, cls: str, item: shape.Type, part: str) -> str:
        return f"(type({part}) is {cls} and {self._each(item, part)})"

    def _each(self, item: shape.Type, parts: str) -> str:
        exact = exact_types(item)
        if exact is not None:
            return f"{self._name(exact.issuperset)}(map(type, {parts}))"
        return f"all(map({self._function(item)}, {parts}))"

    def _union(self, info: shape.UnionType, part: str) -> str:
        """Accept a union only if msgpack's own types distinguish its members, unlike ``Decimal | float``."""
        others = [option for option in info.types if not isinstance(option, shape.NoneType)]
        if len(others) > 1 and not all(isinstance(option, _DISTINGUISHABLE) for option in others):
            return "False"
        return f"({part} is None or {' or '.join(self._of(option, part) for option in others)})"

    def _record(self, info: shape.StructType | shape.DataclassType, part: str) -> str:
        cls = record_class(info)
        if isinstance(info, shape.StructType) and (runs_code(cls) or cls.__struct_config__.omit_defaults):
            return "False"
        if runs_code(cls) and not hasattr(cls, "__post_init__"):
            return "False"  # attrs hooks may reject the decoded values
        if part != "v":
            return f"{self._function(info)}({part})"
        fields = "".join(f" and {self._of(field.type, f'v.{field.name}')}" for field in info.fields)
        if isinstance(info, shape.DataclassType) and cls.__dictoffset__ and not runs_code(cls):
            # Extra attributes take the slow path, where `difference` inspects them.
            fields += f" and len(v.__dict__) <= {len(info.fields)}"
        return f"type(v) is {self._name(cls)}{fields}"


_DISTINGUISHABLE: Final = (
    shape.BoolType,
    shape.IntType,
    shape.FloatType,
    shape.StrType,
    shape.BytesType,
    shape.ListType,
    shape.DictType,
    shape.StructType,
    shape.DataclassType,
)


def exact_types(info: shape.Type) -> frozenset[type] | None:
    """Return the Python types whose values always round-trip, or None if a type check is not enough."""
    if isinstance(info, shape.EnumType):
        return frozenset({info.cls})
    if type(info) is shape.UnionType and len(info.types) == 2:
        both = [exact_types(option) for option in info.types]
        if frozenset({NONE}) in both and None not in both:
            return frozenset().union(*(types for types in both if types is not None))
        return None
    cls = LEAVES.get(type(info))
    return None if cls is None or isinstance(info, _VALUE_DEPENDENT) or _constrained(info) else frozenset({cls})


def _constrained(info: shape.Type) -> bool:
    """Whether decoding refuses some values of the type: ``Annotated[int, Meta(gt=0)]``."""
    names = info.__struct_fields__
    return any(
        getattr(info, name) is not None
        for name in names
        if name not in {"item_type", "key_type", "value_type", "cls", "type"}
    )


def record_class(info: Any) -> Any:  # noqa: ANN401 - a record's description; its class
    """The class of a Struct, dataclass or named tuple; ``Page`` for ``Page[User]``."""
    return getattr(info.cls, "__origin__", info.cls)


def runs_code(cls: type) -> bool:
    """Whether a record class runs an initialization hook for each new instance."""
    return hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__") or hasattr(cls, "__attrs_pre_init__")


def _is_float(value: Any) -> bool:  # noqa: ANN401 - any value
    """Accept a float, or an int that converts to one exactly, as type checkers allow."""
    return type(value) is float or (type(value) is int and -FLOAT_EXACT <= value <= FLOAT_EXACT)


def _is_native_moment(value: Any) -> bool:  # noqa: ANN401 - any value
    return type(value) is datetime.datetime and value.tzinfo in _NATIVE_ZONES and not value.fold


_NATIVE_ZONES: Final = (None, datetime.UTC)


def is_plain(value: Any) -> bool:  # noqa: ANN401 - any value
    """Whether a value consists only of scalars, lists and dicts, nested at most `NESTING_MAX` levels.

    Works breadth-first, so that most of the iteration runs in C.
    """
    level = [value]
    for _ in range(NESTING_MAX):
        kinds = set(map(type, level)) - SCALARS
        if not kinds:
            return True
        if not kinds <= _CONTAINERS:
            return False
        dicts = [part for part in level if type(part) is dict]
        lists = [part for part in level if type(part) is list]
        if not SCALARS.issuperset(map(type, chain.from_iterable(dicts))):
            return False
        level = [*chain.from_iterable(map(dict.values, dicts)), *chain.from_iterable(lists)]
    return False


# --- comparison -------------------------------------------------------------------------------------------------------


class Difference(NamedTuple):
    """A location at which a decoded copy differs from the original."""

    path: str
    value: Any
    copy: Any


def difference(value: Any, copy: Any, path: str, converted: list[Difference] | None = None) -> Difference | None:  # noqa: ANN401 - any two values
    """Return the first part in which a copy differs from a value by type or content, or None.

    An int matches an equal float, and objects of one class without ``__eq__`` always match. If `converted` is given,
    allowed conversions (`may_become`) are appended to it instead of being reported.
    """
    cls = type(value)
    if cls is not type(copy):
        if cls is int and type(copy) is float and copy == value:
            return None
        if cls is PrintedId and type(copy) is bytes and copy == value:
            return None
        if converted is not None and may_become(value, type(copy)) and copy == value:
            converted.append(Difference(path, value, copy))
            return None
        return Difference(path, value, copy)
    if value is copy:
        return None
    if cls is float:
        return None if struct.pack("d", value) == struct.pack("d", copy) else Difference(path, value, copy)
    if cls in SCALARS:
        return None if value == copy else Difference(path, value, copy)
    parts = _parts(value, copy, path)
    if parts is None:
        if _same_leaf(value, copy):
            return None
        if converted is None or not isinstance(value, set | frozenset) or value != copy:
            return Difference(path, value, copy)
        copies = {item: item for item in copy}
        parts = ((item, copies[item], path) for item in value)
    return next(
        (found for original, decoded, where in parts if (found := difference(original, decoded, where, converted))),
        None,
    )


def may_become(value: object, declared: type | None) -> bool:
    """Whether a value may be converted to this type: a ``StrEnum`` to str, or an ``IntEnum`` or int to a number."""
    if isinstance(value, enum.Enum):
        return declared is str if isinstance(value, str) else isinstance(value, int) and declared in _NUMBERS
    if type(value).__name__ == "TextAccessor" and type(value).__module__.startswith("langchain_core."):
        return declared is str  # ``message.text`` returns a callable str subclass
    return type(value) is int and declared is decimal.Decimal


_NUMBERS: Final = (int, float, decimal.Decimal)


def _parts(value: Any, copy: Any, path: str) -> Iterator[tuple[Any, Any, str]] | None:  # noqa: ANN401 - of one type
    """Return the (original, copy, path) of each child, or None if the two must be compared directly."""
    if isinstance(value, list | tuple):
        if len(value) != len(copy):
            return None
        return (
            (original, decoded, f"{path}[{index}]")
            for index, (original, decoded) in enumerate(zip(value, copy, strict=True))
        )
    if isinstance(value, dict):
        if len(value) != len(copy):
            return None
        return _pairs(value, copy, path)
    if isinstance(value, msgspec.Struct):
        return _attributes(value, copy, value.__struct_fields__, path)
    if dataclasses.is_dataclass(value):
        return _attributes(
            value, copy, [field.name for field in dataclasses.fields(value)] + _extra_attributes(value), path
        )
    if hasattr(value, "__pydantic_fields_set__"):
        return _model(value, copy, path)
    return None


def _pairs(value: dict[Any, Any], copy: dict[Any, Any], path: str) -> Iterator[tuple[Any, Any, str]]:
    for (key, item), (other_key, other) in zip(value.items(), copy.items(), strict=True):
        inner = step_into(path, key)
        yield key, other_key, f"key {inner}"
        yield item, other, inner


NOT_SET: Final = object()
"""Sentinel for a missing attribute."""


def _extra_attributes(value: Any) -> list[str]:  # noqa: ANN401 - a dataclass's instance
    """Return the public attributes that were assigned to a dataclass instance but are not fields."""
    fields = value.__dataclass_fields__
    cls = type(value)
    if runs_code(cls):
        return []  # its initialization hook recreates them
    return [
        name
        for name in getattr(value, "__dict__", ())
        if name not in fields and name[0] != "_" and not hasattr(cls, name)
    ]


def _attributes(value: Any, copy: Any, names: Iterable[str], path: str) -> Iterator[tuple[Any, Any, str]]:  # noqa: ANN401
    for name in names:
        yield getattr(value, name, NOT_SET), getattr(copy, name, NOT_SET), f"{path}.{name}"


def _model(value: Any, copy: Any, path: str) -> Iterator[tuple[Any, Any, str]]:  # noqa: ANN401 - pydantic models
    # What a model excludes from its serialisation is saved if it can be, as its private attributes are.
    names = [name for name, field in type(value).model_fields.items() if not field.exclude]
    yield from _attributes(value, copy, names, path)
    yield value.__pydantic_extra__, copy.__pydantic_extra__, path
    yield value.__pydantic_fields_set__, copy.__pydantic_fields_set__, f"{path}.model_fields_set"


def _same_leaf(value: Any, copy: Any) -> bool:  # noqa: ANN401 - of one type
    if isinstance(value, datetime.datetime | datetime.time):
        value = with_zone_info(value)
        clocks = [(moment.replace(tzinfo=None, fold=0), moment.fold) for moment in (value, copy)]
        return clocks[0] == clocks[1] and same_zone(value.tzinfo, copy.tzinfo)
    if isinstance(value, decimal.Decimal):
        return bool(value.as_tuple() == copy.as_tuple())
    if isinstance(value, set | frozenset):
        return value == copy and {(type(item), item) for item in value} == {(type(item), item) for item in copy}
    if arrays.library_of(type(value)):
        return arrays.written(value) == arrays.written(copy)
    if is_protobuf(type(value)):
        return protobuf_out(value) == protobuf_out(copy)
    by_identity: Any = object.__eq__
    if type(value).__eq__ is by_identity and not isinstance(value, enum.Enum):
        return True
    return bool(value == copy)


def step_into(path: str, key: object) -> str:
    """`path` extended by a mapping's key or a sequence's index: ``memory.tools[2]``."""
    if isinstance(key, str) and key.isidentifier():
        return f"{path}.{key}"
    shown = ascii(key)
    if len(shown) > 60:
        shown = f"{shown[:40]}...({len(shown)} characters)"
    return f"{path}[{shown}]"
