"""An old worker holds a protobuf message in which a new field or enum value is set."""

import json

import msgspec
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from participant.agents.messaging.messages import MessageRegistry
from protocol.envelope import Envelope
from protocol.epochs.dead_letters import Letter
from tests.unit.participant.agents.releases import TILL, Release, rollout


def refund_class(*, is_new):
    file = descriptor_pb2.FileDescriptorProto(name="shop.proto", syntax="proto3")
    reason = file.enum_type.add(name="Reason")
    reason.value.add(name="NONE", number=0)
    reason.value.add(name="LATE", number=-1)
    add = file.message_type.add(name="Refund").field.add
    add(name="order" if is_new else "order_id", number=1, type="TYPE_STRING")
    add(name="rate", number=2, type="TYPE_DOUBLE")
    add(name="parts", number=3, type="TYPE_MESSAGE", type_name=".Refund", label="LABEL_REPEATED")
    add(name="reasons", number=4, type="TYPE_ENUM", type_name=".Reason", label="LABEL_REPEATED")
    if is_new:
        add(name="cents", number=500, type="TYPE_INT64")
        reason.value.add(name="FRAUD", number=-2)
    return message_factory.GetMessages([file], descriptor_pool.DescriptorPool())["Refund"]


OldRefund = refund_class(is_new=False)
NewRefund = refund_class(is_new=True)
NEW_CONTENTS = [{"rate": 0.5, "cents": 5}, {"parts": [{}, {"cents": 5}]}, {"reasons": ["LATE", "FRAUD"]}]


@pytest.mark.parametrize("contents", NEW_CONTENTS)
def test_only_code_that_knows_all_of_a_message_handles_it(contents):
    old, new = rollout(OldRefund, NewRefund)
    assert old.outcome(NewRefund(**contents)) == "held"
    assert new.outcome(NewRefund(**contents)) == "handled"
    posted = json.dumps(contents).encode()
    assert old.versions.hold_json(TILL, "Refund", 0, posted)
    assert not new.versions.hold_json(TILL, "Refund", 0, posted)


def test_neither_an_unset_field_nor_a_renamed_one_holds_a_message():
    old, _ = rollout(OldRefund, NewRefund)
    assert old.outcome(NewRefund(order="a", cents=0, reasons=["LATE"], parts=[{"rate": 1}])) == "handled"


def test_a_protobuf_message_inside_a_record_is_compared():
    before, after = (msgspec.defstruct("Batch", [("refunds", list[cls])]) for cls in (OldRefund, NewRefund))
    old, _ = rollout(before, after)
    assert old.outcome(after([NewRefund(cents=5)])) == "held"
    assert old.outcome(after([NewRefund(order="a")])) == "handled"


@pytest.mark.parametrize("contents", NEW_CONTENTS)
def test_only_code_that_knows_all_of_a_message_retries_it_after_an_undone_rollout(contents):
    envelope = Envelope(bytes(16), TILL, TILL, *MessageRegistry().encode(NewRefund(**contents)))
    letter = Letter(envelope, "any words", 0, 0, stored_cause="undone-rollout")
    assert not Release(OldRefund).versions.should_retry(letter)
    assert Release(NewRefund).versions.should_retry(letter)
