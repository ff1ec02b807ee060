"""A decoder that keeps rows gives and refuses what a plain one does."""

import pytest

from protocol.epochs.digests import digest
from protocol.epochs.heads import HeadDecoder
from protocol.epochs.layers import encode_standalone
from protocol.epochs.manifest import LAYERED, IncomingCut, LocalSnapshot, OutgoingCut
from protocol.epochs.stored import decode_object
from protocol.errors import ObjectCorrupt


def decoded(heads: HeadDecoder | None, **positions: int) -> LocalSnapshot:
    empty = digest(b"")
    snapshot = LocalSnapshot(
        format=LAYERED,
        cluster="shop",
        participant="a",
        incarnation=1,
        session=1,
        epoch=1,
        topology=1,
        agents=(),
        outgoing=tuple(OutgoingCut(target=peer, sent=at, digest=empty) for peer, at in positions.items()),
        incoming=tuple(
            IncomingCut(source=peer, received=at, closed_at=at, digest=empty, items=0, messages=0)
            for peer, at in positions.items()
        ),
    )
    data = encode_standalone(snapshot)
    return decode_object(data, digest(data), heads).head.snapshot


def test_each_head_is_what_a_plain_decoder_gives():
    heads = HeadDecoder()
    for positions in ({"b": 1, "c": 1}, {"b": 1, "c": 1}, {"b": 1, "c": 900}, {"c": 900, "d": 1}, {}, {"b": 1}):
        assert decoded(heads, **positions) == decoded(None, **positions)


def test_only_rows_that_have_changed_are_decoded_again():
    heads = HeadDecoder()
    old = decoded(heads, b=1, c=1)
    new = decoded(heads, b=2, c=1)
    assert new.outgoing[1] is old.outgoing[1]
    assert new.incoming[1] is old.incoming[1]


@pytest.mark.parametrize("positions", [{"b": 1, "c": -1}, {"c": 1, "b": 1}, {"a": 1, "c": 1}, {"B": 1, "c": 1}])
def test_a_bad_row_is_refused_each_time(positions):
    heads = HeadDecoder()
    decoded(heads, b=1, c=1)
    for _ in range(2):
        with pytest.raises(ObjectCorrupt):
            decoded(heads, **positions)
