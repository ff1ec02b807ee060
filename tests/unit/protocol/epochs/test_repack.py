"""A pack loses its dead chunks and keeps its id."""

import random

import pytest

from protocol.epochs.digests import pack_key
from protocol.epochs.manifest import ChunkRef
from protocol.epochs.packs import ChunkReader, PackBuilder, is_pack, repack, repacked_size
from protocol.errors import ObjectCorrupt
from protocol.storage import MemoryStore

CHUNKS = [random.Random(number).randbytes(100) for number in range(8)]


def pack_of(epoch):
    builder = PackBuilder(epoch)
    for chunk in CHUNKS:
        builder.add(chunk)
    return builder.finish()


def test_equal_chunks_of_two_epochs_lie_under_two_keys():
    assert pack_of(1)[1] != pack_of(2)[1]


def test_a_reader_with_the_old_index_continues(monkeypatch):
    monkeypatch.setattr("protocol.epochs.packs.READ_AHEAD_BYTES", 100)  # else it holds the whole pack
    data, name, entries = pack_of(1)
    store = MemoryStore("shop")
    store.put(pack_key(name), data)
    reader = ChunkReader(store)
    assert reader.read(ChunkRef(entries[3].digest, name, 100)) == CHUNKS[3]
    store.replace(pack_key(name), repack(data, name, {entries[7].digest}))
    assert store.size(pack_key(name)) == repacked_size(entries[7:])
    assert reader.read(ChunkRef(entries[7].digest, name, 100)) == CHUNKS[7]
    with pytest.raises(ObjectCorrupt, match="not in this pack"):
        reader.read(ChunkRef(entries[0].digest, name, 100))


def test_corruption_and_truncation_are_detected_and_never_repacked():
    data, name, entries = pack_of(1)
    small = repack(data, name, {entries[2].digest})
    assert is_pack(small, name)
    assert not is_pack(small, pack_of(2)[1])
    for at in range(len(small)):
        assert not is_pack(small[:at], name)
        with pytest.raises(ObjectCorrupt):
            repack(small[:at] + bytes([small[at] ^ 1]) + small[at + 1 :], name, ())
