"""A value comes back unchanged, with its type, or is refused. Types and values are generated."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import random
import typing
import uuid
import zoneinfo
from typing import Any

import msgspec
import pydantic
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from participant.state.encoding.schema import Schema
from protocol.errors import Unsavable


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Word(enum.StrEnum):
    YES = "yes"


T = typing.TypeVar("T")
RECORDS = ["dataclass", "Struct", "model", "computes"]


@dataclasses.dataclass
class Page[T]:
    item: T
    cursor: str = ""


class Text(str):
    __slots__ = ()


class Pair(typing.NamedTuple):
    one: int
    other: str


def seen(value: Any) -> Any:
    """What a value is, in a form that ``==`` compares to the last detail."""
    kind = type(value)
    if isinstance(value, dict):
        return kind, [(seen(key), seen(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return kind, [seen(item) for item in value]
    if isinstance(value, set | frozenset):
        return kind, sorted(repr(seen(item)) for item in value)
    if isinstance(value, pydantic.BaseModel):
        return kind, seen(dict(value)), sorted(value.model_fields_set)
    if isinstance(value, msgspec.Struct):
        return kind, seen(msgspec.structs.asdict(value))
    if dataclasses.is_dataclass(value):
        return kind, [seen(getattr(value, field.name)) for field in dataclasses.fields(value)]
    return kind, repr(value)


ZONES = st.sampled_from(
    [
        None,
        datetime.UTC,
        datetime.timezone(datetime.timedelta(hours=1), "CET"),
        datetime.timezone(datetime.timedelta(hours=-3, minutes=-30)),
        zoneinfo.ZoneInfo("Europe/Berlin"),
        zoneinfo.ZoneInfo("UTC"),
    ]
)
HASHABLE = [
    (int, st.integers(-(2**63), 2**64 - 1)),
    (str, st.text(max_size=5)),
    (bool, st.booleans()),
    (bytes, st.binary(max_size=5)),
    (datetime.date, st.dates()),
    (datetime.timedelta, st.timedeltas()),
    (uuid.UUID, st.uuids()),
    (Colour, st.sampled_from(Colour)),
    (Level, st.sampled_from(Level)),
    (Word, st.sampled_from(Word)),
    (typing.Literal["a", 1], st.sampled_from(["a", 1])),
    (datetime.datetime, st.datetimes(timezones=ZONES)),
    (datetime.time, st.times(timezones=ZONES)),
]
LEAVES = [
    *HASHABLE,
    (float, st.floats()),
    (decimal.Decimal, st.decimals()),
    (bytearray, st.binary(max_size=5).map(bytearray)),
    (Any, st.sampled_from([None, 1, -0.0, "x", [1, {"a": b"x"}]])),
]


def made(draw: random.Random, levels: int) -> Any:
    """A type, and a strategy for its values."""
    kinds = ["leaf", "list", "optional", "many", "page", "set", "frozenset", "dict", "tuple", *RECORDS]
    kind = draw.choice(kinds) if levels else "leaf"
    if kind == "leaf":
        return draw.choice(LEAVES)
    if kind in {"set", "frozenset"}:
        cls = {"set": set, "frozenset": frozenset}[kind]
        item, items = draw.choice(HASHABLE)
        return cls[item], st.sets(items, max_size=3).map(cls)
    one, ones = made(draw, levels - 1)
    if kind == "list":
        return list[one], st.lists(ones, max_size=3)
    if kind == "optional":
        return typing.Optional[one], ones | st.none()  # noqa: UP045 - of a type made here
    if kind == "many":
        return tuple[one, ...], st.lists(ones, max_size=3).map(tuple)
    if kind == "page":
        return Page[one], st.builds(Page, ones, st.text(max_size=2))
    if kind == "dict":
        key, keys = draw.choice(HASHABLE)
        return dict[key, one], st.dictionaries(keys, ones, max_size=3)
    other, others = made(draw, levels - 1)
    if kind == "tuple":
        return tuple[one, other], st.tuples(ones, others)
    return record((kind, (one, ones), (other, others)))


def record(made_of: Any) -> Any:
    kind, (first, firsts), (second, seconds) = made_of
    if kind == "Struct":
        cls: Any = msgspec.defstruct("Made", [("a", first), ("b", second)])
    elif kind == "model":
        config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        cls = pydantic.create_model(
            "Made", __config__=config, a=(first, ...), b=(second, pydantic.Field(alias="other"))
        )
        build = lambda a, b: cls.model_construct(a=a, b=b)  # noqa: E731 - validation would make other values of some
        return cls, st.builds(build, firsts, seconds)
    else:
        spoils = {"__post_init__": lambda self: setattr(self, "b", None)} if kind == "computes" else {}
        cls = dataclasses.make_dataclass("Made", [("a", first), ("b", second)], namespace=spoils)

    def build(a: Any, b: Any) -> Any:
        made = cls(a, b)
        made.b = b
        return made

    return cls, st.builds(build, firsts, seconds)


DRAW = random.Random(9)
TYPES = [*LEAVES, *(made(DRAW, 3) for _ in range(150))]
SCHEMAS = [Schema(declared) for declared, _ in TYPES]
FITTING = st.one_of([values.map(lambda value, at=at: (SCHEMAS[at], value)) for at, (_, values) in enumerate(TYPES)])


@settings(max_examples=300, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(FITTING)
def test_a_value_of_its_declared_type_round_trips(given):
    schema, value = given
    assert seen(schema.decode(schema.encode(value, "a/b", "x"))) == seen(value)


ODD = st.one_of(
    st.integers(-(2**70), 2**70),
    st.sampled_from([Level.LOW, Word.YES, Colour.RED, Text("x"), Pair(1, "a"), object(), len]),
    st.builds(bytearray, st.binary(max_size=3)),
    st.builds(collections.Counter, st.text(max_size=3)),
    st.builds(collections.OrderedDict, st.dictionaries(st.text(max_size=2), st.integers(), max_size=2)),
    st.builds(
        lambda items: collections.defaultdict(int, items),
        st.dictionaries(st.text(max_size=2), st.integers(0, 9), max_size=2),
    ),
    st.builds(collections.deque, st.lists(st.integers(0, 9), max_size=2)),
    st.decimals(),
    st.datetimes(timezones=ZONES),
    st.floats(),
)


@settings(max_examples=300, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(
    st.sampled_from(SCHEMAS), ODD | st.lists(ODD, max_size=2) | st.dictionaries(st.text(max_size=2), ODD, max_size=2)
)
def test_a_value_of_another_type_round_trips_or_is_refused(schema, odd):
    refused_or_the_same(schema, odd)


@settings(max_examples=300, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.sampled_from(SCHEMAS), FITTING)
def test_a_value_never_silently_changes_type(schema, other):
    refused_or_the_same(schema, other[1])


def refused_or_the_same(schema: Schema, value: Any) -> None:
    refusal = None
    try:
        copy = schema.decode(schema.encode(value, "a/b", "x"))
    except Unsavable as error:
        refusal = error
    if refusal is not None:
        assert refusal.agent == "a/b"
        assert "x" in refusal.path
        return
    if "float" in str(schema.declared) and copy == value:
        return  # an int where a float is declared becomes that float
    assert seen(copy) == seen(value) or converted(value, copy)


def converted(value: Any, copy: Any) -> bool:
    """Whether the two differ only where an enum's member has become its value, or an int a Decimal."""
    if type(value) is not type(copy):
        pairs = {(Word, str), (Level, int), (Level, decimal.Decimal), (int, decimal.Decimal)}
        return (type(value), type(copy)) in pairs and value == copy
    if isinstance(value, dict):
        return converted([*value.items()], [*copy.items()])
    if isinstance(value, set | frozenset):
        return value == copy and all(any(converted(one, other) for other in copy) for one in value)
    if isinstance(value, list | tuple):
        return len(value) == len(copy) and all(map(converted, value, copy, strict=False))
    return seen(copy) == seen(value)
