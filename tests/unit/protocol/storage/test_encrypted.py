"""An encrypted store gives the plain bytes or an error, and tells damage from a missing key."""

import random

import pytest

from participant import Agent, value
from participant.testing import Cluster
from protocol.epochs.digests import digest, pack_key
from protocol.epochs.packs import remember_index
from protocol.errors import ConfigError, ObjectConflict, ObjectCorrupt, StoreError
from protocol.offline.reader import EpochReader
from protocol.ports import PutResult
from protocol.storage import MemoryStore, ensure_format, open_store
from protocol.storage.encrypted import BLOCK_BYTES, EncryptedStore
from protocol.storage.keyring import add_key
from protocol.storage.repair import put_content
from protocol.storage.rotation import encrypt_store
from tests.support.fakes.high_latency_store import DistantStore
from tests.unit.protocol.epochs.sample_packs import read, stored

DATA = random.Random(1).randbytes(2 * BLOCK_BYTES + 5)
KEY = pack_key(digest(DATA))
ALL = 1 << 20


@pytest.fixture
def keyring(tmp_path):
    return tmp_path / "cluster.keyring"


@pytest.fixture
def store(keyring):
    inner = MemoryStore("shop")
    ensure_format(inner, "shop")
    encrypt_store(inner, keyring)
    return EncryptedStore(inner, keyring)


@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, len(DATA)])
def test_every_range_is_that_of_the_plain_bytes(store, size):
    store.put(KEY, DATA[:size])
    assert store.size(KEY) == size
    assert store.get(KEY, size_max=size) == DATA[:size]
    assert DATA[:16] not in store.inner.get(KEY, size_max=ALL)
    edges = [at for at in (0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, size) if at <= size]
    for start, end in ((start, end) for start in edges for end in edges if start <= end):
        assert store.get_range(KEY, start, end - start) == DATA[start:end]
    with pytest.raises(ObjectCorrupt):
        store.get_range(KEY, 0, size + 1)


def test_a_chunk_of_an_encrypted_bucket_costs_one_request_where_its_pack_was_written(keyring):
    inner = DistantStore()
    ensure_format(inner, "test")
    encrypt_store(inner, keyring)
    store = EncryptedStore(inner, keyring)
    data, refs, chunks = stored(store, 100)
    remember_index(store, refs[0].pack, data)
    with inner.round_trips(1):
        assert read(store, refs[7:9]) == chunks[7:9]
    inner.distant.forget(refs[0].pack)
    assert read(EncryptedStore(inner, keyring), refs) == chunks


def test_puts_are_create_only_also_across_a_rotation(store, keyring):
    assert store.put(KEY, DATA) is PutResult.CREATED
    store.get_range(KEY, 0, 1)
    new = add_key(keyring)
    assert encrypt_store(store.inner, keyring).rewritten == 1
    assert store.get_range(KEY, 5, 9) == DATA[5:14]
    assert store.put(KEY, DATA) is PutResult.ALREADY_THERE
    assert store.key_id(KEY) == new
    for other in (DATA[::-1], DATA[:9]):
        with pytest.raises(ObjectConflict):
            store.put(KEY, other)


def test_damage_is_found_is_not_encrypted_again_and_is_repaired_by_the_next_put(store, keyring):
    store.put(KEY, DATA)
    store.put("packs/aa/other", DATA)
    whole = store.inner.get(KEY, size_max=ALL)
    flipped = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in (*range(8, 50), len(whole) - 1)]
    for damaged in (*flipped, whole[:-21], whole + b"x", store.inner.get("packs/aa/other", size_max=ALL)):
        store.inner.replace(KEY, damaged)
        with pytest.raises(ObjectCorrupt):
            store.get(KEY, size_max=ALL)
        put_content(store, KEY, DATA)
        assert store.get(KEY, size_max=ALL) == DATA
    store.inner.replace(KEY, b"x" + whole[1:])
    assert encrypt_store(store.inner, keyring).damaged == [KEY]


def test_a_missing_key_is_not_damage_and_heals_when_the_keyring_comes(store, keyring, tmp_path):
    store.put(KEY, DATA)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.touch(0o600)
    elsewhere.write_bytes(keyring.read_bytes())
    new = add_key(elsewhere)
    encrypt_store(store.inner, elsewhere)
    for use in (lambda: store.get_range(KEY, 0, 1), lambda: put_content(store, KEY, DATA)):
        with pytest.raises(StoreError, match=f"needs key {new}") as raised:
            use()
        assert raised.type is StoreError
    elsewhere.replace(keyring)
    assert store.get(KEY, size_max=ALL) == DATA


def test_nobody_writes_plain_objects_by_mistake(tmp_path, keyring, monkeypatch):
    plain = open_store(str(tmp_path), "shop")
    secret = tmp_path / "cluster.secret"
    add_key(keyring)
    with pytest.raises(ConfigError, match="is not encrypted"):
        open_store(str(tmp_path), "shop", secret_file=secret)
    encrypt_store(plain, keyring)
    with pytest.raises(ConfigError, match="CLEANCUT_KEYRING_FILE"):
        open_store(str(tmp_path), "shop")
    monkeypatch.setenv("CLEANCUT_KEYRING_FILE", str(keyring))
    assert open_store(str(tmp_path), "shop").encrypted
    keyring.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        open_store(str(tmp_path), "shop")


async def test_pack_name_leaks_no_content_and_a_keyless_reader_reports_no_damage(keyring):
    class Safe(Agent, kind="safe"):
        pin = value(int, default=1234)

    names = set()
    for inner in (MemoryStore("test"), MemoryStore("test")):
        ensure_format(inner, "test")
        encrypt_store(inner, keyring)
        async with Cluster(Safe("a"), store=EncryptedStore(inner, keyring)) as cluster:
            assert (await cluster.epoch()).state("safe/a") == {"pin": 1234}
        names.update(inner.list("packs/"))
    assert len(names) == 2
    with pytest.raises(StoreError, match="ENOKEY"):
        EpochReader.open(inner, 1).state("safe/a")
