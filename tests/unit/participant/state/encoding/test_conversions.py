"""An enum's member where text or a number is declared, and an int where a Decimal is, become the declared type."""

import dataclasses
import datetime
import enum
import zoneinfo
from decimal import Decimal
from typing import Any, Literal

import pydantic
import pytest

from participant.agents.agent import Agent
from participant.state.encoding.schema import Schema
from participant.state.fields import keyed, value
from protocol.errors import Unsavable


class Status(enum.StrEnum):
    PAID = "paid"


class Mixed(str, enum.Enum):  # noqa: UP042 - as older programs write it
    OPEN = "open"


class Level(enum.IntEnum):
    HIGH = 3


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Note:
    status: str
    discount: Decimal
    at: datetime.datetime


class Model(pydantic.BaseModel):
    status: str


NOON = datetime.datetime(2026, 1, 1, 12, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("declared", "given", "wanted"),
    [
        (str, Status.PAID, "paid"),
        (str, Mixed.OPEN, "open"),
        (int, Level.HIGH, 3),
        (float, Level.HIGH, 3.0),
        (Decimal, 7, Decimal(7)),
        (Decimal | None, 0, Decimal(0)),
        (Literal["paid"], Status.PAID, "paid"),
        (dict[str, list[Decimal]], {Status.PAID: [1, Decimal("0.5")]}, {"paid": [Decimal(1), Decimal("0.5")]}),
        (frozenset[str], frozenset({Status.PAID}), frozenset({"paid"})),
        (Note, Note(Status.PAID, 0, NOON), Note("paid", Decimal(0), NOON)),
    ],
    ids=repr,
)
def test_a_value_is_converted_to_the_declared_type(declared, given, wanted, caplog):
    schema = Schema(declared)
    assert repr(schema.decode(schema.encode(given, "a/b", "x"))) == repr(wanted)
    assert not caplog.text


def test_a_value_assigned_to_a_model_is_converted():
    model = Model(status="")
    schema = Schema(Model)
    model.status = Status.PAID
    assert repr(schema.decode(schema.encode(model, "a/b", "x")).status) == "'paid'"


def test_untyped_value_warns_once_that_it_is_restored_as_text(caplog):
    schema = Schema(dict[str, Any])
    for key in "ab":
        assert schema.decode(schema.encode({key: Status.PAID}, "a/b", "x")) == {key: "paid"}
    assert caplog.text.count("Status in a dict is saved, but comes back as str") == 1


@pytest.mark.parametrize(
    ("declared", "given"),
    [(str, Colour.RED), (list[str], [Colour.RED]), (str, Level.HIGH), (bool, Level.HIGH), (list[Decimal], [0.1])],
    ids=repr,
)
def test_a_lossy_conversion_is_refused(declared, given):
    with pytest.raises(Unsavable):
        Schema(declared).encode(given, "a/b", "x")


def test_fields_and_keys_have_the_declared_type():
    class Shop(Agent):
        status = value(str)
        by_status = keyed(str, int)
        by_price = keyed(Decimal, int)

    shop = Shop("a")
    shop.status = Status.PAID
    shop.by_status[Status.PAID] = Level.HIGH
    shop.by_price[5] = 1
    assert repr((shop.status, dict(shop.by_status), dict(shop.by_price))) == "('paid', {'paid': 3}, {Decimal('5'): 1})"
