"""Writes the rows of an epoch as JSON Lines, SQLite or Parquet, and its arrays as safetensors."""

from __future__ import annotations

import re
import tempfile
from contextlib import closing
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import msgspec

from coordinator.cli.display.output import note
from coordinator.cli.exits import Exit, Failure
from protocol.advice import install_command
from protocol.limits import MIB
from protocol.values import arrays

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from protocol.offline.rows import Row

COLUMNS: Final = ("epoch", "agent", "kind", "field", "key", "value")
_GROUP_BYTES: Final = 8 * MIB
_GROUP_ROWS: Final = 50_000
"""A Parquet row group is buffered until it reaches either limit."""


def write_jsonl(rows: Iterable[dict[str, Any]], file: BinaryIO) -> None:
    """One JSON object on each line."""
    file.writelines(msgspec.json.encode(row) + b"\n" for row in rows)


def write_sqlite(rows: Iterable[dict[str, Any]], path: Path) -> None:
    """The table ``entries``, into an empty file."""
    import sqlite3

    try:
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("PRAGMA journal_mode = OFF")
            database.execute(
                "CREATE TABLE entries (epoch INTEGER, agent TEXT, kind TEXT, field TEXT, key TEXT, value TEXT)"
            )
            database.executemany(
                "INSERT INTO entries VALUES (:epoch, :agent, :kind, :field, :key, :value)", map(_flat, rows)
            )
            database.execute("CREATE INDEX by_agent ON entries (agent, field, key)")
    except sqlite3.Error as error:
        raise Failure(Exit.FAILED, f"SQLite cannot write in {path.parent}: {error}", "check the free space") from None


def write_parquet(rows: Iterable[dict[str, Any]], file: BinaryIO) -> None:
    """Write the rows as a Parquet table with `COLUMNS`."""
    try:
        import pyarrow as pa
        from pyarrow import parquet
    except ImportError:
        raise Failure(Exit.FAILED, "Parquet needs pyarrow", install_command("parquet")) from None
    schema = pa.schema([(name, pa.int64() if name == "epoch" else pa.string()) for name in COLUMNS])
    with parquet.ParquetWriter(file, schema, compression="zstd") as writer:
        group = []
        size = 0
        for row in map(_flat, rows):
            group.append(row)
            size += len(row["value"])
            if size >= _GROUP_BYTES or len(group) >= _GROUP_ROWS:
                writer.write_table(pa.Table.from_pylist(group, schema))
                group = []
                size = 0
        if group:
            writer.write_table(pa.Table.from_pylist(group, schema))


def _flat(row: dict[str, Any]) -> dict[str, Any]:
    key = None if row["key"] is None else _text(row["key"])
    return row | {"key": key, "value": msgspec.json.encode(row["value"]).decode()}


def _text(key: object) -> str:
    return key if isinstance(key, str) else msgspec.json.encode(key).decode()


def write_safetensors(rows: Iterable[Row], file: BinaryIO, folder: Path | None) -> None:
    """Write all arrays, named ``agent/field/key/...``. Data is spooled in `folder` until the header is known."""
    tensors: dict[str, tuple[arrays.Header, int]] = {}
    starts: dict[str, int] = {}
    with tempfile.TemporaryFile(dir=folder) as body:
        for row in rows:
            start = f"{row.agent}/{row.field}" + ("" if row.key is None else f"/{_text(row.key)}")
            for name, header, elements in _arrays(start, row.value):
                if name in tensors:
                    raise Failure(
                        Exit.FAILED, f"two arrays would have the name {name}", "export other agents with --agent"
                    )
                if header.dtype in arrays.EXPORTED_DTYPES:
                    starts[name] = body.tell()
                    tensors[name] = header, body.write(elements)
                else:
                    note(f"{name} is left out: safetensors has no dtype {header.dtype}")
        if not tensors:
            raise Failure(Exit.NOT_FOUND, "the state has no arrays", "choose another --format")
        # The format allows no gaps. With the widest elements first, each array is aligned for a reader that maps the
        # file.
        tensors = dict(sorted(tensors.items(), key=lambda item: -_bits(item[1][0].dtype)))
        file.write(arrays.safetensors_header(tensors, {"format": "pt"}))
        for name, (_, size) in tensors.items():
            body.seek(starts[name])
            file.writelines(body.read(min(MIB, size - done)) for done in range(0, size, MIB))


def _bits(dtype: str) -> int:
    match = re.search(r"\d+", dtype)
    return int(match[0]) if match else 8


def _arrays(name: str, value: object) -> Iterator[tuple[str, arrays.Header, memoryview]]:
    if isinstance(value, msgspec.msgpack.Ext) and value.code == arrays.CODE:
        yield name, *arrays.split(memoryview(value.data))
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _arrays(f"{name}/{_text(key)}", item)
