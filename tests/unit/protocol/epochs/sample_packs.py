"""Writes a pack of random chunks, and reads them back."""

import os

from protocol.epochs.digests import pack_key
from protocol.epochs.manifest import ChunkRef
from protocol.epochs.packs import ChunkReader, PackBuilder


def stored(store, count, size=10_000):
    builder = PackBuilder(1)
    chunks = [os.urandom(size) for _ in range(count)]
    for chunk in chunks:
        builder.add(chunk)
    data, name, entries = builder.finish()
    store.put(pack_key(name), data)
    return data, [ChunkRef(entry.digest, name, entry.bytes) for entry in entries], chunks


def read(store, refs):
    reader = ChunkReader(store).expect(refs)
    return [reader.read(ref) for ref in refs]
