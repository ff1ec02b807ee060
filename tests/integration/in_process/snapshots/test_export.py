"""Exports, their proof, and differences, on epochs of real agents."""

import asyncio
import io
import json
import sqlite3
import tarfile
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.numpy

from coordinator.cli.export_formats import write_safetensors
from coordinator.cli.root import run
from participant import Agent, Context, handler, keyed, value
from participant.testing import Cluster
from participant.testing.cluster import SECRET
from protocol.epochs.signatures import public_pem, read_public_key
from protocol.errors import ObjectCorrupt
from protocol.keys import ClusterKeys
from protocol.limits import MIB
from protocol.offline.archive import Archive
from protocol.offline.rows import Row
from protocol.storage import open_store
from protocol.values import arrays
from tests.support.manual.doc_pages import ROOT, blocks

ODD = "'; DROP TABLE entries; --\n\x1b[2Jé"


@dataclass
class Change:
    number: int


class Shop(Agent, kind="shop"):
    orders = keyed(str, dict[str, Any])
    log = value(list[int], default=[])
    note = value(str, default="forgotten")
    weights = value(dict[str, np.ndarray], default={})

    async def on_start(self, ctx: Context) -> None:
        self.orders.update({f"o{n}": {"paid": 1, "rate": float("nan")} for n in range(20)})
        self.log = list(range(200))
        self.weights = {"bias": np.arange(3, dtype="int8"), "grid": np.eye(2)}
        ctx.after(600, Change(0))

    @handler
    def on_change(self, ctx: Context, change: Change) -> None:
        self.orders["o1"]["paid"] = True
        self.orders[ODD] = {}
        del self.orders["o2"], self.log[0]
        self.note = ""
        ctx.send("shop/later", change)


async def three_epochs(folder):
    async with Cluster(Shop("a"), Shop("b"), store=open_store(str(folder), "test")) as cluster:
        await cluster.epoch()
        await cluster.send("shop/a", Change(1))
        await cluster.advance(1)
        await cluster.epoch()
        await cluster.advance(1)
        await cluster.epoch()


@pytest.fixture
def cleancut(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLEANCUT_STORE", str(tmp_path))
    asyncio.run(three_epochs(tmp_path))
    Path("shop.pub").write_text(public_pem(ClusterKeys.from_secret(SECRET)))

    def cleancut(command, code=0):
        ended = run(command.split())
        said = capsys.readouterr()
        assert ended == code, said
        return said.err if code else said.out

    return cleancut


def test_the_three_tables_have_the_same_rows(cleancut):
    from pyarrow import parquet

    for form in ("jsonl", "sqlite", "parquet"):
        cleancut(f"epoch export 2 --format {form}")
    rows = [json.loads(line) for line in Path("test-2.jsonl").read_bytes().splitlines()]
    orders = {row["key"]: row["value"] for row in rows if (row["agent"], row["field"]) == ("shop/a", "orders")}
    assert len(orders) == 20
    assert orders[ODD] == {}
    assert "o2" not in orders
    assert {row["kind"] for row in rows} == {"agent", "state", "timer", "unrouted"}
    with closing(sqlite3.connect("test-2.sqlite")) as database:
        table = database.execute("SELECT * FROM entries").fetchall()
    assert [json.loads(row[-1]) for row in table] == [row["value"] for row in rows]
    assert [
        tuple(row.values()) for row in parquet.ParquetFile("test-2.parquet").read(use_threads=False).to_pylist()
    ] == table
    assert "--force" in cleancut("epoch export 2 --format sqlite", 6)


def test_arrays_become_a_safetensors_file(cleancut):
    cleancut("epoch export 1 --agent shop/b -o w.safetensors")
    found = {name: array.tolist() for name, array in safetensors.numpy.load_file("w.safetensors").items()}
    assert found == {"shop/b/weights/bias": [0, 1, 2], "shop/b/weights/grid": [[1, 0], [0, 1]]}


def test_each_exported_array_is_aligned_and_complex_ones_are_there():
    kinds = ("bool", "float32", "int8", "complex64", "float16", "int64")
    written = {kind: np.arange(3).astype(kind) for kind in kinds} | {"large": np.arange(MIB + 1, dtype="int32")}
    file = io.BytesIO()
    write_safetensors(
        [Row("a/b", "state", name, None, arrays.written(ndarray)) for name, ndarray in written.items()], file, None
    )
    data = file.getvalue()
    found = safetensors.numpy.load(data)
    start = 8 + int.from_bytes(data[:8], "little")
    for name, array in written.items():
        np.testing.assert_array_equal(found[f"a/b/{name}"], array, strict=True)
        assert (start + json.loads(data[8:start])[f"a/b/{name}"]["data_offsets"][0]) % array.itemsize == 0


def test_the_query_of_the_guide_runs(cleancut):
    cleancut("epoch export 1 -o a.sqlite")
    [query] = blocks(ROOT / "docs/going-back.md", "sql")
    with closing(sqlite3.connect("a.sqlite")) as database:
        assert database.execute(query.text.replace("cents", "paid")).fetchall() == [("shop/a", 20), ("shop/b", 20)]


def test_a_hook_changes_or_drops_rows_and_one_that_fails_leaves_no_file(cleancut):
    Path("export_hooks.py").write_text(
        "hide = lambda row: row | {'value': '*'} if row['field'] == 'note' else None\n"
        "fail = lambda row: int(row['value']) if row['field'] == 'note' else row\n"
    )
    out = cleancut("epoch export 1 --format jsonl -o - --redact export_hooks:hide")
    assert [json.loads(line)["value"] for line in out.splitlines()] == ["*", "*"]
    assert "forgotten" not in cleancut("epoch export 1 -o a.db --redact export_hooks:fail", 1)
    assert not [*Path().glob("*.db"), *Path().glob(".export*")]
    cleancut("epoch export 1 --redact export_hooks:hide", 2)


def test_a_difference_names_each_key_and_nothing_else(cleancut):
    changes = json.loads(cleancut("epoch diff 1 2 --agent shop/a --agent shop/b --json"))["changes"]
    assert [(change["change"], *change["path"]) for change in changes] == [
        ("removed", "log", 0),
        ("changed", "note"),
        ("changed", "orders", "o1", "paid"),
        ("removed", "orders", "o2"),
        ("added", "orders", ODD),
    ]
    words = cleancut("epoch diff 1 2")
    assert '~ orders["o1"]["paid"]: 1 -> true' in words
    assert "+ (unrouted)" in words
    assert "\x1b" not in words
    assert cleancut("epoch diff 2 latest --exit-code") == "no changes from epoch 2 to epoch 3\n"
    cleancut("epoch diff 1 2 --exit-code", 1)
    cleancut("epoch diff 1 2 --agent shop/c", 3)


def test_the_public_key_alone_proves_epochs_and_their_chain(cleancut):
    for epoch in (1, 2, 3):
        cleancut(f"epoch export {epoch} -o {epoch}")
    assert "follows epoch 2" in cleancut("verify 3 1 2 --key shop.pub --chain")
    assert "does not follow" in cleancut("verify 1 3 --key shop.pub --chain", 4)
    Path("other.pub").write_text(public_pem(ClusterKeys.from_secret(bytes(range(32)))))
    assert "does not match this key" in cleancut("verify 1 --key other.pub", 4)
    assert "not an archive" in cleancut("verify shop.pub --key shop.pub", 4)
    cleancut("verify 1 --key 1", 2)
    cleancut("epoch import 1 --key other.pub --into new", 4)
    assert not Path("new").exists()
    assert [Path(name).read_bytes().count(b"forgotten") for name in "12"] == [2, 1], "dead chunks stay behind"


def test_no_change_of_an_archive_goes_unnoticed(cleancut):
    cleancut("epoch export 2 -o whole")
    whole = Path("whole").read_bytes()
    key = read_public_key(Path("shop.pub"))
    changed = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(0, len(whole), 23)]
    changed += [whole[:at] for at in range(0, len(whole), 256)] + [whole + b"\0"]
    with tarfile.open(fileobj=io.BytesIO(whole)) as tar:
        for member in tar:
            changed.append(whole[: member.offset] + whole[member.offset_data + member.size + -member.size % 512 :])
    member.name = "zz"
    member.size = 0
    changed.append(whole[:-1024] + member.tobuf(tarfile.USTAR_FORMAT) + whole[-1024:])
    for number, data in enumerate(changed):
        with open(f"changed-{number}", "w+b", buffering=0) as file:
            file.write(data)
            with pytest.raises(ObjectCorrupt):
                Archive(file, "changed").verify(key)


def test_a_damaged_epoch_is_not_exported(cleancut):
    for pack in Path("test/packs").glob("*/*"):
        data = pack.read_bytes()
        pack.unlink()
        pack.write_bytes(data.replace(b"forgotten", b"forgottem"))
    for form in ("archive", "jsonl"):
        cleancut(f"epoch export 1 --format {form} -o out", 4)
    assert not Path("out").exists()
