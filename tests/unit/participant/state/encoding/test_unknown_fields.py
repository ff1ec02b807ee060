"""Fields that a type does not have are named; only a misspelt one is refused."""

import dataclasses
import datetime
import json
import zoneinfo

import msgspec
import pydantic
import pytest

from participant.state.encoding.schema import Schema


def record(kind, **fields):
    """A class called Pay; each field has its value as default."""
    if kind == "model":
        return pydantic.create_model("Pay", **{name: (type(field), field) for name, field in fields.items()})
    specs = [(name, type(field), field) for name, field in fields.items()]
    return (msgspec.defstruct if kind == "struct" else dataclasses.make_dataclass)("Pay", specs)


KINDS = pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])


@KINDS
def test_posted_fields_that_the_type_lacks_are_reported_at_every_level(kind):
    pay = record(kind, cents=0)
    ignored = []
    text = b'{"a": [{"cents": 5, "livemode": true, "data": {"x": 1}}]}'
    assert Schema(dict[str, list[pay]]).decode_json(text, ignored) == {"a": [pay(cents=5)]}
    assert ignored == ["a[0].livemode", "a[0].data"]


@KINDS
@pytest.mark.parametrize(
    ("given", "name"),
    [("cent", "cents"), ("ammount", "amount"), ("qyt", "qty"), ("nota", "note"), ("orderId", "order_id")],
)
def test_a_misspelling_is_refused_only_if_its_field_was_left_out(kind, given, name):
    schema = Schema(record(kind, **{name: 0}))
    with pytest.raises(ValueError, match=f"no field '{given}'; do you mean '{name}'"):
        schema.decode_json(json.dumps({"other": 1, given: 5}).encode(), [])
    assert getattr(schema.decode_json(json.dumps({given: 5, name: 6}).encode(), []), name) == 6


@pytest.mark.parametrize(
    ("given", "name"),
    [("ip", "id"), ("line2", "line1"), ("max_price", "min_price"), ("livemode", "mode"), ("created", "created_at")],
)
def test_a_similar_name_is_not_a_misspelling(given, name):
    ignored = []
    Schema(record("dataclass", **{name: 0})).decode_json(json.dumps({given: 5}).encode(), ignored)
    assert ignored == [given]


def test_unknown_fields_are_logged_if_no_response_can_report_them(caplog):
    pay = record("dataclass", cents=0)
    assert Schema(pay).construct(msgspec.msgpack.encode({"cents": 5, "by": "ann"})) == pay(5)
    assert "they are ignored: by" in caplog.text


def test_a_class_that_forbids_more_fields_refuses_them():
    strict = msgspec.defstruct("Pay", [("cents", int)], forbid_unknown_fields=True)
    with pytest.raises(ValueError, match="livemode"):
        Schema(strict).decode_json(b'{"cents": 5, "livemode": true}', [])


@KINDS
def test_what_older_code_wrote_under_another_name_causes_a_warning_once(kind, caplog):
    old = record(kind, amount=0)
    schema = Schema(list[record(kind, cents=0)])
    data = Schema(list[old]).encode([old(amount=500)], "", "")
    assert [schema.read(data)[0].cents for _ in range(2)] == [0, 0]
    assert caplog.text.count("values are dropped: amount") == 1


@KINDS
def test_a_new_field_and_a_time_with_a_zone_cause_no_warning(kind, caplog):
    noon = datetime.datetime(2026, 1, 1, 12, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
    old = record(kind, at=noon, daily=noon.timetz())
    new = record(kind, at=noon, daily=noon.timetz(), note="")
    assert Schema(new).read(Schema(old).encode(old(), "", "")) == new()
    assert not caplog.text


@pytest.mark.parametrize("make", [msgspec.defstruct, dataclasses.make_dataclass])
@pytest.mark.parametrize("shape", ["one more", "renamed", "inside"])
def test_the_number_of_entries_hides_no_unknown_field(make, shape, caplog):
    fields, plain = {
        "one more": ([("cents", int)], {"cents": 5, "amount": 5}),
        "renamed": ([("cents", int, 0)], {"amount": 5}),
        "inside": ([("pays", list[make("Pay", [("cents", int)])])], {"pays": [{"cents": 5, "amount": 5}]}),
    }[shape]
    Schema(make("Order", fields)).read(msgspec.msgpack.encode(plain))
    assert "values are dropped: amount" in caplog.text
