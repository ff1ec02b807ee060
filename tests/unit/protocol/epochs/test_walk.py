"""The walk over all that an epoch names."""

import pytest

from protocol.epochs.digests import FORMAT_KEY, manifest_key, snapshot_key
from protocol.epochs.walk import Seen, walk_epoch
from protocol.errors import ObjectMissing
from protocol.storage import MemoryStore
from tests.support.fakes.epochs import made_epoch


def test_a_walk_lists_every_object_of_the_epoch_with_its_owner():
    store = made_epoch(MemoryStore("demo")).write().store
    found = list(walk_epoch(store, 7))
    assert {stored_object.key for stored_object in found} == set(store.list("")) - {FORMAT_KEY}
    owners = {(stored_object.participant, stored_object.agent) for stored_object in found if stored_object.chunk}
    assert owners == {("a", "bank/main"), ("a", "tool/opaque"), ("b", "shop/x"), ("b", "")}


def test_a_second_walk_skips_what_the_first_has_seen():
    store = made_epoch(MemoryStore("demo")).write().store
    seen = Seen()
    list(walk_epoch(store, 7, seen=seen))
    assert [stored_object.key for stored_object in walk_epoch(store, 7, seen=seen)] == [manifest_key(7)]


def test_a_missing_object_ends_every_walk_with_an_error():
    made = made_epoch(MemoryStore("demo")).write()
    seen = Seen()
    made.store.delete(snapshot_key(made.manifest.members[0].snapshot))
    for _ in range(2):
        with pytest.raises(ObjectMissing):
            list(walk_epoch(made.store, 7, seen=seen))
