"""An undone payment is still recognized after a deploy has added a field to its argument."""

from dataclasses import make_dataclass
from types import SimpleNamespace

from participant.agents.steps.arguments import encoded_intent
from participant.agents.steps.identify import identify_arguments
from participant.agents.steps.identity import Identity, encode_identity
from participant.agents.undo.effects import is_same
from participant.effects.entries import intent_digest
from protocol.undo.records import Effect

OldOrder = make_dataclass("Order", ["cents"])
NewOrder = make_dataclass("Order", ["cents", ("coupon", str, "")])


def payment(order):
    encoded = encoded_intent("shop/main", "pay", order)
    arguments, _ = identify_arguments(order, encoded, SimpleNamespace(package="tests", portable=str))
    identity = encode_identity(Identity(arguments))
    return Effect("token", "pay", intent_digest(encoded), "", b"", b"", declared=False, identity=identity)


def test_a_new_field_counts_only_if_it_is_set():
    undone = payment(OldOrder(5))
    assert is_same(undone, payment(NewOrder(5))) is True
    assert is_same(undone, payment(NewOrder(5, "sale"))) is False
    assert is_same(undone, payment(NewOrder(6))) is False
