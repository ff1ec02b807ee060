"""The parsers outside of `protocol`'s decoders, on seeded changes of right inputs. `make fuzz` goes deeper."""

import random

import pytest

from tests.property.decoder_samples import HOSTILE
from tests.property.parsers import FURTHER

INPUTS = 300
PIECES = [b"\0", b"\xff", b"-", b".", b"/", b":", b'"', b"[", b"\\ud800", b"1e999999", b"9" * 30, "²".encode(), b"\r\n"]
PIECES += [b"\x91" * 3000]  # arrays of msgpack, nested deeper than Python's stack


def changed(draw, samples):
    data = bytearray(draw.choice(samples))
    for _ in range(draw.randint(1, 3)):
        at = draw.randint(0, len(data))
        other = draw.choice(samples)
        piece = draw.choice((b"", draw.randbytes(1), draw.choice(PIECES), other[draw.randrange(len(other)) :][:20]))
        data[at : at + draw.choice((0, 1, 1, 8))] = piece
    return bytes(data)


@pytest.mark.parametrize("name", FURTHER)
def test_parsers_raise_only_expected_errors(name):
    parser = FURTHER[name]
    draw = random.Random(name)
    assert all(map(parser.takes, parser.samples))
    for data in (
        *(hostile_input[:20_000] for hostile_input in HOSTILE),
        *(changed(draw, parser.samples) for _ in range(INPUTS)),
    ):
        parser.takes(data)


def test_a_record_of_a_turn_that_is_nested_too_deeply_is_refused():
    assert not FURTHER["log.turns"].takes(b"\x91\x94\x03\xa1a\x01" + b"\x91" * 200_000 + b"\x01")
