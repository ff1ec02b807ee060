"""What `participant.state.encoding.schema` keeps of classes with code of their own; `tests/property/test_values.py` has
the rest.
"""

from __future__ import annotations

import dataclasses
import datetime
import functools
import itertools
import zoneinfo
from typing import Any

import msgspec
import pydantic
import pytest

from participant.state.encoding.schema import Schema
from protocol.epochs.contents import decode_value
from protocol.errors import Unsavable
from protocol.offline.reader import shown
from protocol.values import moments


def again(value: Any, declared: Any = None) -> Any:
    schema = Schema(declared or type(value))
    return schema.decode(schema.encode(value, "a/b", "x"))


@dataclasses.dataclass
class Basket:
    items: list[str]
    total: int = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.total = len(self.items)
        self.items.append("bag")
        self.sizes = [len(item) for item in self.items]


def test_fields_round_trip_and_other_attributes_are_rebuilt():
    basket = Basket(["tea"])
    basket.total = 7
    copy = again({"b": (basket, 1)}, dict[str, tuple[Basket, int]])["b"][0]
    assert copy.items == ["tea", "bag"]
    assert copy.total == 7
    assert copy.sizes


@dataclasses.dataclass(frozen=True)
class InTime:
    at: int
    now = itertools.count()

    def __post_init__(self) -> None:
        if next(self.now) > self.at:
            raise ValueError("in the past")


def test_what_was_accepted_once_is_not_refused_later():
    value = InTime(0)
    assert again(value) == again(value) == value


def test_a_struct_with_code_of_its_own_keeps_its_fields():
    class Net(msgspec.Struct, frozen=True, array_like=True, tag=True):
        cents: int

        def __post_init__(self) -> None:
            msgspec.structs.force_setattr(self, "cents", self.cents // 2)

    assert again(Net(100)).cents == 50
    assert again([Net(100), None], list[Net | None])[0].cents == 50


class Tree(msgspec.Struct):
    name: str
    children: list[Tree]

    def __post_init__(self) -> None:
        self.name += "!"


def test_recursive_type_with_custom_code_round_trips():
    tree = Tree("a", [Tree("b", []), Tree("c", [Tree("d", [])])])
    assert again(tree) == tree


# --- pydantic ---------------------------------------------------------------------------------------------------------


class Order(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="allow")
    order_id: str = pydantic.Field(alias="orderId")
    cents: int = pydantic.Field(default=0, alias="amountCents", ge=0)
    url: pydantic.HttpUrl | None = None
    at: datetime.datetime | None = None
    _seen: int = pydantic.PrivateAttr(default=0)
    _lock: object = pydantic.PrivateAttr(default_factory=object)

    @pydantic.field_validator("cents")
    @classmethod
    def half(cls, cents: int) -> int:
        return cents // 2


def test_a_model_round_trips():
    order = Order(orderId="o", amountCents=100, url="https://example.org/a", at="2027-03-01T09:00:00+01:00", more=[1])
    order._seen = 3
    copy = again(order)
    assert copy.model_dump(exclude_unset=True) == order.model_dump(exclude_unset=True)
    assert copy.cents == 50
    assert copy._seen == 3
    assert copy.more == [1]
    assert copy.at.hour == 9
    assert copy._lock is not None


def test_a_model_that_a_released_version_saved_by_name_is_read():
    saved = msgspec.msgpack.encode({"order_id": "o", "cents": 100, "url": None, "at": "2027-03-01T09:00:00Z"})
    order = Schema(Order).decode(saved)
    assert order.order_id == "o"
    assert order.at.hour == 9


def test_a_model_gets_the_default_of_a_field_that_came_with_newer_code():
    class Old(pydantic.BaseModel):
        name: str

    class New(Old):
        tags: str = "new"
        must: str

    data = Schema(Old).encode(Old(name="a"), "", "x")
    with pytest.raises(msgspec.ValidationError, match="must"):
        Schema(New).decode(data)
    New.model_fields["must"].default = "x"
    copy = Schema(New).decode(data)
    assert copy.name == "a"
    assert copy.tags == "new"
    assert copy.model_fields_set == {"name"}


def test_a_model_rebuilds_its_private_attributes_on_load():
    class Client(pydantic.BaseModel):
        name: str
        _connection: Any = None

        def model_post_init(self, _context: object) -> None:
            self._connection = lambda: self.name
            self.name = self.name.upper()

    client = Client(name="a")
    client.name = "b"
    copy = again(client)
    assert copy.name == "b"
    assert copy._connection() == "b"


def test_a_subclass_in_a_model_keeps_its_class():
    class Tool(pydantic.BaseModel):
        name: str

    class Search(Tool):
        site: str

    class Plan(pydantic.BaseModel):
        tools: list[Tool]

    plan = Plan(tools=[Tool(name="a"), Search(name="b", site="c")])
    assert again(plan) == plan


# --- times ------------------------------------------------------------------------------------------------------------

BERLIN = zoneinfo.ZoneInfo("Europe/Berlin")


def test_a_repeated_daylight_saving_hour_is_distinguished():
    second = datetime.datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN, fold=1)
    copy = again({"at": second}, dict[str, Any])["at"]
    assert copy.utcoffset() == datetime.timedelta(hours=1)
    assert copy.tzinfo.key == "Europe/Berlin"


def test_display_shows_time_and_zone(monkeypatch):
    data = Schema(datetime.datetime).encode(datetime.datetime(2027, 3, 1, 9, tzinfo=BERLIN), "", "x")
    assert shown(decode_value(data, "x")) == "2027-03-01T09:00:00+01:00[Europe/Berlin]"

    def no_such_zone(key: str) -> None:
        raise zoneinfo.ZoneInfoNotFoundError(key)

    monkeypatch.setattr(moments, "ZoneInfo", no_such_zone)
    assert shown(decode_value(data, "x")) == "2027-03-01T09:00:00+01:00"
    with pytest.raises(ValueError, match="knows no time zone 'Europe/Berlin'"):
        Schema(datetime.datetime).decode(data)


class OfAnotherLibrary(datetime.tzinfo):
    """A zone of pytz, which has one object for each offset, or of dateutil."""

    def __init__(self, hours: int, **named: str) -> None:
        self.hours = hours
        vars(self).update(named)

    def utcoffset(self, at: datetime.datetime | None) -> datetime.timedelta | None:
        return at and datetime.timedelta(hours=self.hours)

    def dst(self, _at: datetime.datetime | None) -> None:
        return None

    def tzname(self, _at: datetime.datetime | None) -> str:
        return "CET"


@pytest.mark.parametrize(
    "named",
    [{"zone": "Europe/Berlin"}, {"_filename": "/usr/share/zoneinfo/Europe/Berlin"}, {"_filename": "Europe/Berlin"}],
)
def test_a_zone_that_another_library_made_of_the_same_database_becomes_a_zone_info(named):
    for hours in (1, 2):
        at = datetime.datetime(2027, 10, 31, 2, 30, tzinfo=OfAnotherLibrary(hours, **named))
        copy = again(at)
        assert copy.hour == 2
        assert copy.utcoffset() == at.utcoffset()
        assert copy.tzinfo == BERLIN
    wrong = OfAnotherLibrary(3, **named)
    with pytest.raises(Unsavable, match="zone"):
        again(datetime.datetime(2027, 3, 1, tzinfo=wrong))


def test_time_zone_that_cannot_be_rebuilt_is_refused():
    class Summer(datetime.tzinfo):
        def utcoffset(self, at: datetime.datetime | None) -> datetime.timedelta | None:
            return at and datetime.timedelta(hours=at.month % 2)

        def tzname(self, _at: datetime.datetime | None) -> str:
            return "S"

        def dst(self, _at: datetime.datetime | None) -> None:
            return None

    with pytest.raises(Unsavable, match=r"x\.at of type datetime\.datetime .*time zone of type .*Summer; use zoneinfo"):
        Schema(dict[str, datetime.datetime]).encode({"at": datetime.datetime(2027, 1, 1, tzinfo=Summer())}, "a/b", "x")


def test_an_attribute_that_is_no_field_is_refused_unless_the_object_makes_it_itself():
    @dataclasses.dataclass
    class Circle:
        radius: int

        @functools.cached_property
        def area(self) -> int:
            return 3 * self.radius**2

    circle = Circle(2)
    circle._note = "mine"
    assert circle.area == again(circle).area == 12
    circle.colour = "red"
    with pytest.raises(Unsavable, match=r"x\[0\]\.colour of type str cannot be saved: .* no such field"):
        Schema(list[Circle]).encode([circle], "a/b", "x")


def test_union_beside_a_class_with_custom_code_preserves_ints_and_floats():
    declared = list[float | int | Basket | None]
    values = [1, 1.0, None, Basket(["tea"])]
    assert list(map(type, again(values, declared))) == list(map(type, values))


def test_values_known_to_round_trip_are_not_decoded_for_comparison():
    """A state is checked in each turn that touches it."""

    class Line(pydantic.BaseModel):
        name: str
        count: int = 1

    class Cart(pydantic.BaseModel):
        lines: list[Line]
        note: str | None = None

    for value, declared in (
        (Cart(lines=[Line(name="tea")]), Cart),
        ([Basket(["tea"])], list[Basket]),
        ({"a": {"b": [1]}}, dict[str, Any]),
        ([[1, {"a": None}]], list[Any]),
    ):
        assert Schema(declared).passes_fast_check(value)
        assert again(value, declared) == value
    assert not Schema(dict[str, Any]).passes_fast_check({"a": (1,)})
    cart = Cart(lines=[Line(name="tea")])
    cart.lines[0].count = "2"
    assert not Schema(Cart).passes_fast_check(cart)
