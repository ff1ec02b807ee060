from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import socket
import threading
import typing
import uuid
from typing import Any

import msgspec
import pydantic
import pytest

from participant.agents.messaging.messages import MessageRegistry, message
from participant.state.encoding.canonical import canonical_encoding
from participant.state.encoding.schema import Kind, Schema
from protocol.errors import ConfigError, LimitExceeded, UndecodableMessage, Unsavable
from protocol.limits import MESSAGE_BYTES_MAX, NESTING_MAX


class Order(msgspec.Struct, frozen=True):
    id: str
    cents: int = 0


@message("order", version=2)
@dataclasses.dataclass
class NewOrder:
    id: str
    tags: list[str] = dataclasses.field(default_factory=list)


class Loose(msgspec.Struct):
    memory: dict[str, Any]


class Color(enum.Enum):
    RED = "red"


class Model(pydantic.BaseModel):
    name: str


def refused(declared: Any, candidate: Any, path: str = "memory") -> Unsavable:
    with pytest.raises(Unsavable) as caught:
        Schema(declared).encode(candidate, "agent/one", path)
    assert caught.value.agent == "agent/one"
    return caught.value


def test_messages_carry_name_and_version_but_no_class_path():
    registry = MessageRegistry([Order, NewOrder])
    assert registry.encode(Order("a", 1)) == ("Order", 1, msgspec.msgpack.encode({"id": "a", "cents": 1}))
    name, version, body = registry.encode(NewOrder("a", ["x"]))
    assert name == "order"
    assert version == 2
    assert b"NewOrder" not in body
    assert registry.decode(name, version, body) == NewOrder("a", ["x"])


def test_two_types_of_one_name_and_version_are_refused():
    @message("Order", version=1)
    class Other(msgspec.Struct):
        x: int

    with pytest.raises(ConfigError, match="both registered as 'Order' version 1"):
        MessageRegistry([Order, Other])


def test_two_versions_of_one_name_coexist():
    @message("Order", version=3)
    class Other(msgspec.Struct):
        x: int

    registry = MessageRegistry([Order, Other, Order])
    assert registry.decode("Order", 3, b"\x81\xa1x\x01") == Other(1)
    assert registry.types() == (Order, Other)


def test_the_mark_of_a_base_class_is_not_inherited():
    class Special(NewOrder):
        pass

    assert MessageRegistry([Special]).encode(dataclasses.replace(Special("a")))[:2] == ("Special", 1)


def test_two_registries_know_nothing_of_each_other():
    sent = MessageRegistry([Order]).encode(Order("a"))
    with pytest.raises(UndecodableMessage):
        MessageRegistry([NewOrder]).decode(*sent)


def test_a_type_is_known_from_when_it_is_first_sent():
    registry = MessageRegistry()
    listed = MessageRegistry([Order])
    sent = registry.encode(Order("a"))
    assert sent == listed.encode(Order("a"))
    assert registry.decode(*sent) == Order("a")
    assert registry.known_encodings(*sent) == listed.known_encodings(*sent)


def test_handled_type_takes_the_name_of_a_send_only_type():
    sent, handled = (dataclasses.make_dataclass("Twin", [("id", str)]) for _ in range(2))
    registry = MessageRegistry()
    encoded = registry.encode(sent("a"))
    registry.add(handled)
    assert registry.decode(*encoded) == handled("a")
    with pytest.raises(Unsavable, match="both registered as 'Twin'"):
        MessageRegistry([handled]).encode(sent("a"))


@pytest.mark.parametrize(
    ("name", "version", "body", "reason"),
    [
        ("Unknown", 1, b"\x80", "no handler for 'Unknown'"),
        ("Order", 9, b"\x80", "has version 9; known here: 1"),
        ("Order", 1, b"\x80", "missing required field `id`"),
        ("Order", 1, b"\x81\xa2id\x01", "Expected `str`"),
        ("Order", 1, b"\xc1", "cannot be decoded"),
        ("Order", 1, b"", "cannot be decoded"),
        ("Order", 1, b"\x81\xa2id\xa1\xff", "cannot be decoded"),
        ("Order", 1, b"\x82\xa2id\xa1a\xa1x" + b"\x91" * 200_000 + b"\xc0", "cannot be decoded"),
        ("x\x1b[31m" * 50, 1, b"", "no handler for"),
    ],
)
def test_a_decode_failure_reports_the_reason(name, version, body, reason):
    with pytest.raises(UndecodableMessage) as caught:
        MessageRegistry([Order]).decode(name, version, body)
    assert reason in str(caught.value)
    assert str(caught.value).isprintable()


def test_a_message_too_long_is_refused_at_the_sender():
    with pytest.raises(LimitExceeded, match="exceeds the limit"):
        MessageRegistry([Order]).encode(Order("x" * (MESSAGE_BYTES_MAX + 1)))


def test_a_message_is_checked_like_state_when_it_is_sent():
    registry = MessageRegistry([Order, Loose])
    with pytest.raises(Unsavable, match=r"Order\.cents of type str cannot be saved"):
        registry.encode(Order("a", "1"), "buyer/main")
    with pytest.raises(Unsavable, match=r"agent buyer/main: Loose\.memory\.tools\[2\]\.client of type _thread\.lock"):
        registry.encode(Loose({"tools": [1, 2, {"client": threading.Lock()}]}), "buyer/main")


@pytest.mark.parametrize(
    ("count", "text"),
    [(True, ""), ("1", ""), (1 << 64, ""), (1, "\ud800"), (1, None), (1, "x" * MESSAGE_BYTES_MAX)],
    ids=range(6),
)
def test_later_messages_of_a_type_are_checked_like_the_first(count, text):
    note = msgspec.defstruct("Note", [("count", int), ("text", str)])
    registry = MessageRegistry()
    with pytest.raises((Unsavable, LimitExceeded)) as first:
        MessageRegistry().encode(note(count, text))
    assert registry.encode(note(1, "a")) == registry.encode(note(1, "a"))
    with pytest.raises(first.type) as later:
        registry.encode(note(count, text))
    assert str(later.value) == str(first.value)


def test_a_bare_text_arrives_as_say():
    from cleancut import Say

    assert MessageRegistry().encode("hello") == MessageRegistry().encode(Say("hello"))
    registry = MessageRegistry()
    registry.add(Say)
    assert (
        registry.encode_json("Say", 1, b'{"text": "hello"}')
        == registry.encode(Say("hello"))
        == registry.encode("hello")
    )
    assert registry.decode(*registry.encode(Say("hello", ["more"]))).content == ["hello", "more"]


def test_a_type_that_is_no_message_is_refused():
    with pytest.raises(ConfigError, match="neither a dataclass nor"):
        MessageRegistry([int])


def test_a_message_type_with_a_field_without_schema_is_refused():
    class Holder(msgspec.Struct):
        lock: threading.Event

    with pytest.raises(ConfigError, match="no schema"):
        MessageRegistry([Holder])


@pytest.mark.parametrize(("name", "version"), [("", 1), ("cleancut.start", 1), ("a\nb", 1), ("x" * 200, 1), ("ok", 0)])
def test_illegal_message_names_are_refused(name, version):
    with pytest.raises(ConfigError):
        message(name, version=version)


def test_pydantic_models_are_messages():
    registry = MessageRegistry([Model])
    name, version, body = registry.encode(Model(name="a"))
    assert registry.decode(name, version, body) == Model(name="a")
    with pytest.raises(UndecodableMessage, match="valid string"):
        registry.decode("Model", 1, b"\x81\xa4name\x01")


# --- what can be saved (participant.state.encoding.schema)
# ---------------------------------------------------------------------------


def test_types_are_classified_as_plain_frozen_or_mutable():
    kinds = {
        int: Kind.PLAIN,
        str: Kind.PLAIN,
        bytes: Kind.PLAIN,
        Order: Kind.FROZEN,
        Color: Kind.FROZEN,
        decimal.Decimal: Kind.FROZEN,
        NewOrder: Kind.MUTABLE,
    }
    assert {declared: Schema(declared).kind for declared in kinds} == kinds
    assert Schema(int | None).kind is Kind.FROZEN
    assert Schema(tuple[Order, ...]).kind is Kind.FROZEN
    assert Schema(tuple[list[int], ...]).kind is Kind.MUTABLE
    assert Schema(list[int]).kind is Kind.MUTABLE
    assert Schema(Any).kind is Kind.MUTABLE
    assert Schema(object).kind is Kind.MUTABLE


async def coroutine_function() -> None: ...


class Deep:
    def __init__(self) -> None:
        self.client = object()


def test_live_objects_are_refused_with_path_and_type():
    with socket.socket() as connection, open(__file__) as opened:
        coroutine = coroutine_function()
        things = {
            "_thread.lock": threading.Lock(),
            "socket.socket": connection,
            "coroutine": coroutine,
            "function": lambda: None,
            "generator": (n for n in ()),
            "_io.TextIOWrapper": opened,
            "Deep": Deep(),
        }
        for name, thing in things.items():
            error = refused(dict[str, Any], {"tools": [1, 2, {"client": thing}]})
            assert error.path == "memory.tools[2].client"
            assert error.type_name.endswith(name)
        coroutine.close()


@pytest.mark.parametrize(
    ("declared", "candidate", "path"),
    [
        (list[str], ["a", None], "memory[1]"),
        (dict[str, Any], {"x": 1 << 64}, "memory.x"),
        (dict[str, Any], {"x": (1, 2)}, "memory.x"),
        (dict[str, Any], {"x": {1, 2}}, "memory.x"),
        (dict[str, Any], {"x": decimal.Decimal(1)}, "memory.x"),
        (dict[str, Any], {"a b": [object()]}, "memory['a b'][0]"),
        (dict[str, Any], {"x": Order("a")}, "memory.x"),
        (list[Order], [{"id": "a"}], "memory[0]"),
        (typing.Literal["a", "b"], "c", "memory"),
        (int | list[str], ["a", 1], "memory[1]"),
        (tuple[int, str], (1,), "memory"),
        (tuple[int, str], (1, 2), "memory[1]"),
        (set[str], {"a", 1}, "memory"),
        (Any, "\ud800", "memory"),
        (dict[str, Any], {"\ud800": 1}, "memory"),
        (Color, "red", "memory"),
    ],
)
def test_values_that_would_come_back_different_are_refused(declared, candidate, path):
    error = refused(declared, candidate)
    assert error.path.removeprefix("key ").startswith(path)


def test_a_subclass_whose_extra_fields_would_be_lost_is_refused():
    class Base(msgspec.Struct):
        a: int

    class More(Base):
        b: int = 0

    assert refused(list[Base], [Base(1), More(1, 2)]).path == "memory[1]"


def test_a_cycle_is_reported():
    ring: list[Any] = []
    ring.append({"next": ring})
    error = refused(list[Any], ring)
    assert "contains itself" in error.problem
    assert error.path == "memory[0].next"


def test_nesting_beyond_the_limit_is_refused_and_at_the_limit_taken():
    def nested(levels: int) -> Any:
        value: Any = 1
        for _ in range(levels):
            value = [value]
        return value

    assert Schema(Any).encode(nested(NESTING_MAX - 1), "", "x")
    assert f"more than {NESTING_MAX} levels" in refused(Any, nested(NESTING_MAX + 10)).problem
    assert f"more than {NESTING_MAX} levels" in refused(Any, nested(100_000)).problem


def test_nan_is_accepted_as_a_float():
    schema = Schema(dict[str, Any])
    copy = schema.decode(schema.encode({"x": float("nan")}, "", "x"))
    assert copy["x"] != copy["x"]


def test_a_class_without_equality_is_accepted_after_inspection():
    @dataclasses.dataclass(eq=False)
    class Plain:
        a: int

    assert Schema(Plain).encode(Plain(1), "", "x") == b"\x81\xa1a\x01"


def test_the_order_of_a_dict_is_kept():
    schema = Schema(dict[str, int])
    assert list(schema.decode(schema.encode({"b": 1, "a": 2}, "", "x"))) == ["b", "a"]


def test_nothing_is_pickled_on_the_way(monkeypatch):
    import pickle

    def never(*args: object, **kwargs: object) -> None:
        raise AssertionError("pickled")

    class Evil:
        def __reduce__(self):
            raise AssertionError("pickled")

    monkeypatch.setattr(pickle, "dumps", never)
    refused(dict[str, Any], {"x": Evil()})


# --- subclasses and generic classes -----------------------------------------------------------------------------------

T = typing.TypeVar("T")


@dataclasses.dataclass(frozen=True)
class Page[T]:
    items: list[T]


class Rush(Order, frozen=True):
    until: str = ""


class Urgent(Rush, frozen=True):
    who: str = ""


def test_a_generic_class_is_known_by_its_arguments():
    registry = MessageRegistry([Page[Order], Page[int]])
    name, version, body = registry.encode(Page[int]([1]))
    assert name == "Page[int]"
    assert registry.decode(name, version, body) == Page([1])
    assert registry.encode(Page([Order("a")]))[0] == "Page[Order]"
    with pytest.raises(Unsavable, match=r"it may be Page\[Order\] or Page\[int\]"):
        registry.encode(Page([]))
    assert registry.encode(Page(["a"]))[0] == "Page[str]"


@dataclasses.dataclass(frozen=True)
class Found[T]:
    best: T | None = None
    by_name: dict[str, T] | None = None
    pair: tuple[str, T] | None = None
    page: Page[T] | None = None


@pytest.mark.parametrize(
    ("sent", "name"),
    [
        (Page([Order("a")]), "Page[Order]"),
        (Page([Page([1])]), "Page[Page[int]]"),
        (Page([]), "Page"),
        (Page([1, "a"]), "Page"),
        (Page([[1]]), "Page"),
        (Found(best=1), "Found[int]"),
        (Found(by_name={"a": Order("a")}), "Found[Order]"),
        (Found(pair=("a", 1)), "Found[int]"),
        (Found(page=Page([1])), "Found[int]"),
    ],
)
def test_type_arguments_of_a_send_only_generic_are_inferred_from_values(sent, name):
    registry = MessageRegistry()
    registry.encode(Page([True]))
    encoded = registry.encode(sent)
    assert encoded[0] == name
    assert registry.decode(*encoded) == sent


def test_subclass_is_sent_whole_and_resolved_through_its_base():
    name, version, body = MessageRegistry([Order]).encode(Urgent("a", 5, "noon", "ann"))
    assert name == "Urgent"
    assert version == 1
    assert MessageRegistry([Order]).decode(name, version, body) == Urgent("a", 5, "noon", "ann")
    with pytest.raises(UndecodableMessage, match="no handler for"):
        MessageRegistry([NewOrder]).decode(name, version, body)


def test_posted_json_has_the_fields_of_its_type():
    registry = MessageRegistry([Order, Page[Order]])
    assert registry.encode_json("Page[Order]", 0, b'{"items":[{"id":"a"}]}') == registry.encode(Page([Order("a")]))
    with pytest.raises(UndecodableMessage, match=r"no field 'cent' in items\[0\]; do you mean 'cents'\?"):
        registry.encode_json("Page[Order]", 0, b'{"items":[{"id":"a","cent":5}]}')


class Priced(pydantic.BaseModel):
    amount: decimal.Decimal = pydantic.Field(alias="theAmount")
    more: Any = None
    note: str = ""


def test_posted_json_keeps_the_digits_of_a_decimal():
    @dataclasses.dataclass
    class Bill:
        priced: Priced
        total: decimal.Decimal
        rate: float

    registry = MessageRegistry([Priced, Bill])
    text = b'{"priced":{"theAmount":0.12345678901234567890,"more":[1.50]},"total":1.10,"rate":2}'
    bill = registry.decode(*registry.encode_json("Bill", 0, text))
    assert str(bill.priced.amount) == "0.12345678901234567890"
    assert str(bill.total) == "1.10"
    assert bill.rate == 2.0
    assert type(bill.priced.more[0]) is float
    with pytest.raises(UndecodableMessage, match="no field 'nota'; do you mean 'note'"):
        registry.encode_json("Priced", 0, b'{"theAmount":1,"nota":"x"}')


def test_message_identity_is_independent_of_its_encoding():
    def spelled(cls: type, value: Any) -> bytes:
        registry = MessageRegistry([cls])
        return registry.known_encodings(*registry.encode(value))[0]

    def order(fields: list[Any]) -> type:
        return dataclasses.make_dataclass("Order", fields)

    old = order([("id", str), ("tags", frozenset[str])])
    new = order([("note", str, ""), ("tags", frozenset[str], frozenset()), ("id", str, "")])
    tags = frozenset("abcdefgh")
    same = spelled(old, old("o1", tags))
    assert spelled(new, new(id="o1", tags=frozenset(sorted(tags, reverse=True)))) == same
    assert spelled(new, new(id="o1", tags=tags, note="x")) != same
    assert spelled(new, new(id="o1", tags=frozenset("abc"))) != same
    assert MessageRegistry([old]).known_encodings("Order", 1, b"\xc1") == (b"\xc1",)


def test_the_canonical_encoding_is_that_of_the_stored_digests():
    ids = {uuid.UUID(int=5), decimal.Decimal("1.10"), None}
    assert canonical_encoding({"when": datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), "ids": ids}) == (
        b"\x93\xa3map\x92\xa3ids\x94\xa3set\xa41.10\xc0\xd9$00000000-0000-0000-0000-000000000005"
        b"\x92\xa4when\xd6\xff^\x0b\xe1\x00"
    )
