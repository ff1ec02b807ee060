"""Avro records as state, messages and stream values, through changes of their schema."""

import json
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from cleancut import Agent, Context, Participant, Unsavable, handler, keyed
from cleancut.avro import AvroRecord
from participant.agents.messaging.messages import MessageRegistry


def schema_with(*fields):
    return {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "string"}, *fields]}


def order_class(schema):
    class Order(AvroRecord, schema=schema):
        pass

    return Order


CENTS = {"name": "cents", "type": "int"}
TAGS = {"name": "tags", "type": {"type": "array", "items": "string"}, "default": []}
FIRST = schema_with(CENTS)
RENAMED = schema_with({"name": "amount", "aliases": ["cents"], "type": "double"}, TAGS)


async def test_state_and_messages_follow_a_new_schema(tmp_path):
    async def run(order):
        order_type = type(order)

        class Desk(Agent, kind="desk"):
            orders = keyed(str, order_type)

            @handler
            def on_order(self, ctx: Context, new: order_type) -> order_type:
                self.orders[new.id] = new
                return self.orders["a"]

        async with Participant(hosts=[Desk], folder=tmp_path, strict=True) as participant:
            return vars(await participant.call("desk/main", order, answer=order_type))

    assert await run(order_class(FIRST)(id="a", cents=5)) == {"id": "a", "cents": 5}
    assert await run(order_class(RENAMED)(id="b", amount=0.5)) == {"id": "a", "amount": 5.0, "tags": []}


def test_old_code_keeps_the_fields_of_newer_code():
    old, new = order_class(FIRST), order_class(schema_with(CENTS, TAGS))
    order = old.FromString(new(id="a", cents=5, tags=["gift"]).SerializeToString())
    order.cents += 1
    assert new.FromString(order.SerializeToString()) == new(id="a", cents=6, tags=["gift"])


def test_an_unchanged_record_keeps_its_bytes_and_a_default_is_not_shared():
    saved = order_class(FIRST)(id="a", cents=5).SerializeToString()
    new = order_class(RENAMED)
    new.FromString(saved).tags.append("gift")
    assert new.FromString(saved).tags == []
    assert new.FromString(saved).SerializeToString() == saved


def test_a_stream_value_is_read_with_its_writers_schema():
    order, new = order_class(FIRST)(id="a", cents=5), order_class(RENAMED)
    assert order.encode() == b"\x02a\x0a"
    assert new.decode(order.encode(), writer=FIRST).amount == 5
    assert new.decode(order.encode(schema_id=7), registry={7: json.dumps(FIRST)}.get).amount == 5
    with pytest.raises(ValueError, match="registry="):
        type(order).decode(order.encode(schema_id=7))
    with pytest.raises(ValueError, match="No default value"):
        order_class(schema_with({"name": "tax", "type": "int"})).decode(order.encode(), writer=FIRST)


def test_posted_json_has_logical_types_as_text():
    price = {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}}
    due = {"name": "due", "type": ["null", {"type": "long", "logicalType": "timestamp-millis"}]}
    registry = MessageRegistry([order_class(schema_with(price, due))])
    posted = b'{"id": "a", "price": "1.50", "due": "2027-01-01T00:00:00Z"}'
    order = registry.decode(*registry.encode_json("Order", 0, posted))
    assert (order.price, order.due) == (Decimal("1.50"), datetime(2027, 1, 1, tzinfo=UTC))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_schema_file_is_read_as_editors_save_it(tmp_path, encoding):
    (tmp_path / "order.avsc").write_text(json.dumps(FIRST, indent=2), encoding=encoding, newline="\r\n")
    assert order_class(tmp_path / "order.avsc")(id="a", cents=5).cents == 5


def test_a_value_that_would_change_is_refused():
    order_type = order_class(FIRST)
    with pytest.raises(Unsavable, match="cents"):
        MessageRegistry([order_type]).encode(order_type(id="a", cents=1.5))
    with pytest.raises(AttributeError, match="no field cent"):
        order_type(id="a", cents=5).cent = 6
