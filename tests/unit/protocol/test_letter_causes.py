"""A dead letter and its answer say by a code why no handler has got the message."""

import msgspec
import pytest

from protocol.calls import Answer, decode_answer, encode
from protocol.envelope import Envelope
from protocol.epochs.dead_letters import Letter

MESSAGE = Envelope(bytes(16), "till/a", "till/b", "shop.Pay", 1, b"")


def decode_letter(data):
    return msgspec.msgpack.decode(data, type=Letter)


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("the rollout was undone: it has a new field", "undone-rollout"),
        ("a workflow waits for this call, and the rollout was undone: it has a new field", "awaits-code"),
        ("it was forgotten, with all its messages", "forgotten"),
        ("ValueError: the rollout was undone: by hand", ""),
    ],
)
def test_a_record_of_an_earlier_release_gets_its_cause_from_its_reason(reason, cause):
    assert decode_letter(encode([MESSAGE, reason, 0, 0, 0, [], "", []])).cause == cause
    assert decode_answer(encode({"request": MESSAGE.id, "reason": reason})).cause == cause


def test_a_stored_cause_needs_no_wording():
    assert decode_letter(encode(Letter(MESSAGE, "any words", 0, 0, stored_cause="awaits-code"))).cause == "awaits-code"
    assert decode_answer(encode(Answer(MESSAGE.id, reason="any words", stored_cause="forgotten"))).cause == "forgotten"
