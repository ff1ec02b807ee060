"""The promises of every object store, on those that need no server. tests/stores has the others."""

import threading

import pytest

from protocol.errors import ObjectCorrupt
from protocol.ports import ObjectStore, PutResult
from protocol.storage import MemoryStore, connect
from protocol.storage.conformance import CHECKS


@pytest.fixture(params=["file", "memory"])
def store(request, tmp_path):
    return connect(f"{request.param}:{tmp_path}", "demo", writable=True)


@pytest.mark.parametrize("promise", CHECKS)
def test_the_store_meets_its_contract(store, promise):
    assert isinstance(store, ObjectStore)
    CHECKS[promise](store)


def test_a_refused_read_names_the_sizes(store):
    store.put("a", b"12345")
    with pytest.raises(ObjectCorrupt, match="5 bytes; at most 4"):
        store.get("a", size_max=4)
    with pytest.raises(ObjectCorrupt, match="5 bytes are stored, too few to read 2 at offset 4"):
        store.get_range("a", 4, 2)


class Overwrites(MemoryStore):
    def put(self, key, data):
        self.replace(key, data)
        return PutResult.CREATED


class WritesInPlace(MemoryStore):
    """Each write waits in its middle until a reader has seen it."""

    seen = threading.Event()

    def put(self, key, data):
        self.replace(key, data) if key.startswith("a/") else super().put(key, data)

    def replace(self, key, data):
        self.seen.clear()
        super().replace(key, b"half")
        self.seen.wait(30)
        super().replace(key, data)

    def get(self, key, *, size_max):
        data = super().get(key, size_max=size_max)
        if data == b"half":
            self.seen.set()
        return data


class ShortReads(MemoryStore):
    def get_range(self, key, offset, length):
        return self.get(key, size_max=100)[offset : offset + length]


class Unsorted(MemoryStore):
    def list(self, prefix):
        return reversed([*super().list(prefix)])


@pytest.mark.parametrize(
    ("kind", "promise"),
    [
        (Overwrites, "other bytes under a key are a conflict"),
        (Overwrites, "of racing puts one creates"),
        (WritesInPlace, "a reader never sees half of a put"),
        (WritesInPlace, "replace is one step"),
        (ShortReads, "reads are exact or refused"),
        (Unsorted, "keys are listed sorted by prefix"),
    ],
)
def test_contract_check_detects_a_faulty_store(kind, promise):
    with pytest.raises(AssertionError, match="expected"):
        CHECKS[promise](kind("demo"))
