"""What was stored once opens for ever, and is what `docs/design/objects.md` says. Never change a stored file here.

Version 3916196 wrote ``format-1``. ``encrypted`` is that store after `keys encrypt`. The keys protect nothing.
"""

import base64
import io
import json
import struct
from decimal import Decimal
from pathlib import Path

import msgspec
import pytest
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from coordinator.cli.root import run
from participant.agents.persistence.loading import load_fields, scratch_agent
from participant.snapshots.loading import read_fields
from protocol.epochs import manifest
from protocol.epochs.packs import zstd
from protocol.epochs.signatures import public_pem, read_public_key
from protocol.keys import ClusterKeys
from protocol.offline.archive import Archive, write_archive
from protocol.offline.reader import EpochReader
from protocol.offline.verify import verify_all
from protocol.restore.forks import read_fork
from protocol.storage import open_store
from tests.golden.agents import NOON, Buyer, Order, rich_agent

HERE = Path(__file__).parent
SECRET = b"a secret for clusters in tests.."
KEYS = ClusterKeys.from_secret(SECRET)
KEY = bytes(range(32))


def opened(name, **more):
    return open_store(str(HERE / name), "test", writable=False, **more)


def restored(store, cls):
    reader = EpochReader.open(store, 2)
    agent = scratch_agent(cls, f"{cls.kind}/a")
    load_fields(agent, read_fields(reader.agent_snapshot(agent.id), reader.read), 1, None)
    assert dict(agent.orders) == {n: Order(n, Decimal("2.50" if n == 1 else "1.10")) for n in range(1, 9)}
    assert agent.log == [f"line {n} é" for n in range(70)]
    assert agent.blob == b"\x00\xff"
    shown = reader.document(agent.id)
    assert [shown[name][0]["body"]["number"] for name in ("mailbox", "timers")] == [2, 99]
    assert shown["outputs"][0]["payload"] == 1
    assert shown["steps"][0]["result"] == "receipt 2"
    assert shown["questions"][0]["question"] == "Really?"
    return agent


@pytest.mark.parametrize("name", ["format-1", "format-2", "encrypted", "fork"])
def test_a_store_verifies_and_restores(name, tmp_path):
    (tmp_path / "a.keyring").touch(0o600)
    (tmp_path / "a.keyring").write_text(KEY.hex())
    store = opened(name, secret_file=tmp_path / "a.secret")
    assert {(report.signature, report.findings) for report in verify_all(store, KEYS)} == {("verified", ())}
    assert (read_fork(store, KEYS) is not None) == (name == "fork")
    restored(store, Buyer)


def test_sleeper_files_are_read_with_their_timers_and_without_the_forgotten():
    store = opened("sleepers")
    reports = list(verify_all(store, KEYS))
    assert {(report.signature, report.findings) for report in reports} == {("verified", ())}
    reader = EpochReader.open(store, max(report.epoch for report in reports))
    assert reader.state("buyer/c").fields["orders"][1]["price"] == "2.50"
    assert [round(left / 1e11) for left, _ in reader.timers("buyer/c")] == [32]
    assert reader.agents() == ("buyer/a", "buyer/c")
    assert len(reader.snapshot("p1").sleepers.files) == 1


def test_json_times_arrays_and_protobuf_come_back():
    agent = restored(opened("format-2"), rich_agent())
    assert agent.noon == NOON
    assert agent.noon.tzinfo == NOON.tzinfo
    assert agent.took.seconds == 3
    assert agent.odd == {1: float("inf")}
    assert agent.grid.tolist() == [[1, 0], [0, 1]]
    assert agent.waves.tolist() == [1j]


@pytest.mark.parametrize("name", ["format-1", "format-2"])
def test_an_archive_still_verifies_and_is_reproduced_byte_for_byte(name):
    assert public_pem(KEYS) == (HERE / "test.pub").read_text()
    write_archive(opened(name), 2, KEYS, again := io.BytesIO())
    with (HERE / f"{name}.cleancut").open("rb") as file:
        assert file.read() == again.getvalue()
        Archive(file, name).verify(read_public_key(HERE / "test.pub"))
        restored(Archive(file, name), Buyer)


def test_the_format_page_suffices_to_verify_and_decode_a_value():
    root = HERE / "format-2/test"
    decode = msgspec.msgpack.decode
    document = json.loads((root / f"epochs/{2:020}.json").read_bytes())
    signature = base64.b64decode(document.pop("ed25519"))
    signed = json.dumps(document, sort_keys=True, separators=(",", ":")).encode()
    read_public_key(HERE / "test.pub").verify(signature, b"cleancut manifest\0" + signed)

    def records_of(digest):
        data = (root / "snapshots" / digest[3:]).read_bytes().removeprefix(b"CLSN\2\0\0\0")
        frames = []
        while data:
            end = 8 + int.from_bytes(data[:4])
            frames = [*frames, decode(zstd.decompress(data[8:end]))]
            data = data[end:]
        records = records_of(frames[0][2]) if frames[0][2] else {}
        for agent, steps in (entry for frame in frames[1:] for entry in frame.items()):
            for step in steps:
                parts = [step] if isinstance(step, bytes) else step
                records[agent] = b"".join(p if isinstance(p, bytes) else records[agent][p[0] : p[1]] for p in parts)
        return records

    members = json.loads((root / "snapshots" / document["members"][3:]).read_bytes())
    [(chunk, pack, _)] = decode(records_of(members["p1"][1])["buyer/a"])["fields"][0]["segments"][-1]
    data = (root / "packs" / pack[3:5] / pack[3:]).read_bytes()
    index = {
        name.hex(): rest for name, *rest in struct.iter_unpack(">32sQIIB", data[int.from_bytes(data[-17:-9]) : -49])
    }
    offset, stored, _, _ = index[chunk[3:]]
    assert decode(data[offset : offset + stored]) == [[1, {"number": 1, "price": "2.50"}]]


def test_the_format_page_suffices_to_decrypt():
    path = min((HERE / "encrypted/test/snapshots").iterdir())
    data = path.read_bytes()
    name = f"snapshots/{path.name}"
    cipher = AESGCM(blake3(data[:48] + name.encode(), key=KEY).digest())
    assert cipher.decrypt(bytes(12), data[48:], None) == (HERE / "format-1/test" / name).read_bytes()


def test_the_page_names_every_field_of_a_local_snapshot():
    page = (HERE.parents[1] / "docs/design/objects.md").read_text()
    maps = manifest.LocalSnapshot, manifest.AgentSnapshot, manifest.FieldRef, manifest.IncomingCut, manifest.OutgoingCut
    maps += manifest.FiledSleepers, manifest.SleeperFileRef
    assert not [
        name for cls in maps for name in cls.__struct_fields__ if f"`{name.removesuffix('_count')}`" not in page
    ]


def test_live_import_puts_steps_in_doubt_only_for_agents_that_were_mid_turn(tmp_path):
    file = str(HERE / "format-2.cleancut")
    key = str(HERE / "test.pub")
    assert run(["epoch", "import", file, "--key", key, "--into", str(tmp_path), "--live"]) == 0
    reader = EpochReader.open(open_store(str(tmp_path / "store"), "test"), 2)
    assert [agent for agent in reader.agents() if reader.agent_snapshot(agent).ledgers] == ["buyer/a", "rich/a"]
