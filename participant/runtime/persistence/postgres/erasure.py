"""Erases an agent's data from log rows, including the logs that departed hosts have left in the database.

A departed host's log has no writer. Each change to it requires the marker of a graceful shutdown (`obsolete_logs`),
which a returning host removes before it reads anything. All functions block.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, Final

from participant.logs.compression import decompressed
from participant.logs.encryption import decrypted, encrypted
from participant.logs.inputs import LogRecord, decode_records
from participant.logs.parts import PartName, RecordRun
from participant.logs.segment import CorruptLog, array_header
from participant.runtime.persistence.disk.turn_base import BASE_NAME, decode_base
from participant.runtime.persistence.postgres.database import LEFT_NAME, OF_CLUSTER, Database

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.logs.erasure import InputEraser

# ruff: noqa: S608 - statements are made of constants

_LOGS: Final = f"SELECT log FROM cleancut_logs WHERE {OF_CLUSTER}"
_INPUTS: Final = f"log = %(log)s AND part = {PartName.INPUTS:d}"
_TURNS: Final = f"log = %(log)s AND part = {PartName.TURNS:d}"
_ALLOWED: Final = "EXISTS (SELECT FROM allowed)"
_IF_DEPARTED: Final = (
    f"WITH allowed AS (SELECT FROM cleancut_files WHERE log = %(log)s AND name = '{LEFT_NAME}' FOR SHARE) "
)
_MATCHING_INPUTS: Final = f"""
SELECT first, last, checksum, data FROM cleancut_records
WHERE {_INPUTS} AND last > %(after)s AND position(%(needle)b IN data) > 0 ORDER BY last LIMIT 16"""
_NEXT_INPUTS: Final = f"""
SELECT first, last, checksum, data FROM cleancut_records WHERE {_INPUTS} AND last > %(after)s ORDER BY last LIMIT 64"""
_CHECKSUM: Final = f"SELECT checksum FROM cleancut_records WHERE {_INPUTS} AND last = %(last)s"
REPLACE_INPUTS: Final = f"""
UPDATE cleancut_records SET data = %(data)b, checksum = %(checksum)s
WHERE {_ALLOWED} AND {_INPUTS} AND last = %(last)s AND checksum = %(old_checksum)s"""
"""The old checksum keeps the erasure of another agent, which may have changed the row meanwhile, from being undone."""
EMPTY_TURNS: Final = f"""
UPDATE cleancut_records SET first = last + 1, data = '', checksum = 0
WHERE {_ALLOWED} AND {_TURNS} AND last < %(before)s"""
"""The newest row determines the next record number, so it is emptied instead of deleted."""
_DELETE_TURNS: Final = f"""
DELETE FROM cleancut_records WHERE {_ALLOWED} AND {_TURNS} AND last < %(before)s
AND last < (SELECT max(last) FROM cleancut_records WHERE {_TURNS})"""


def edited_inputs(database: Database, eraser: InputEraser, **log: str) -> Iterator[tuple[dict[str, Any], int]]:
    """Yield the values for `REPLACE_INPUTS`, and the bytes saved, for each row with a selected input."""
    after = 0
    while rows := _candidates(database, eraser, after, log):
        for first, last, checksum, data in rows:
            if zlib.crc32(data) != checksum:  # a new checksum would hide the damage
                raise CorruptLog(database.where, 0, f"checksum mismatch in the log's inputs from record {first}")
            plain = decrypted(data, database.where)
            edited = eraser.edit(RecordRun(first, last - first + 1, plain)).data if eraser.needle in plain else plain
            if edited != plain:
                stored = encrypted(edited, database.key)
                values = {"last": last, "data": stored, "checksum": zlib.crc32(stored), "old_checksum": checksum}
                yield values, len(data) - len(stored)
                if database.key is not None and _was_overtaken(database, values, log):
                    break
            after = last


def _candidates(database: Database, eraser: InputEraser, after: int, log: dict[str, str]) -> list[tuple[Any, ...]]:
    """Return the next rows that may have a selected input. The server cannot search encrypted ones."""
    if database.key is None:
        return database.run(_MATCHING_INPUTS, after=after, needle=eraser.needle, **log)
    return database.run(_NEXT_INPUTS, after=after, **log)


def _was_overtaken(database: Database, values: dict[str, Any], log: dict[str, str]) -> bool:
    """Whether a key rotation has rewritten the row first, so that `REPLACE_INPUTS` had no effect."""
    rows = database.run(_CHECKSUM, last=values["last"], **log)
    return any(checksum not in {values["checksum"], values["old_checksum"]} for (checksum,) in rows)


def cluster_logs(database: Database) -> dict[str, str]:
    """Return the names of the cluster's logs, by participant."""
    names = (name for (name,) in database.run(_LOGS))
    return {name.partition("/")[2]: name for name in names}


class DepartedLog:
    """The log of a participant that is not a member. Changes have no effect unless it shut down gracefully."""

    def __init__(self, database: Database, name: str) -> None:
        self._database = database
        self._name = name

    def inputs(self) -> Iterator[tuple[int, LogRecord]]:
        """Yield the records of the input log, with their numbers."""
        after = 0
        while rows := self._run(_NEXT_INPUTS, after=after):
            for first, last, checksum, data in rows:
                if zlib.crc32(data) != checksum:
                    raise CorruptLog(self._name, 0, f"checksum mismatch in the log's inputs from record {first}")
                body = array_header(last - first + 1) + decompressed(decrypted(data, self._name))
                yield from enumerate(decode_records(body, self._name), first)
                after = last

    def count_inputs(self, eraser: InputEraser) -> int:
        """Count the selected inputs."""
        before = eraser.count
        for _ in edited_inputs(self._database, eraser, log=self._name):
            pass
        return eraser.count - before

    def erase_records(self, eraser: InputEraser) -> None:
        """Erase the selected inputs, and all turns that an epoch covers."""
        for values, _ in edited_inputs(self._database, eraser, log=self._name):
            self._run(_IF_DEPARTED + REPLACE_INPUTS, **values)
        query = "SELECT data FROM cleancut_files WHERE log = %(log)s AND name = %(name)s"
        for (data,) in self._run(query, name=BASE_NAME):
            base = decode_base(data, f"{self._name}/{BASE_NAME}")
            for statement in (_DELETE_TURNS, EMPTY_TURNS):
                self._run(_IF_DEPARTED + statement, before=base.position + 1)

    def has_turns_of(self, agents: tuple[str, ...]) -> bool:
        """Whether any remaining turn record may concern one of the agents."""
        rows = self._run(f"SELECT data FROM cleancut_records WHERE {_TURNS}")
        records = (decompressed(decrypted(data, self._name)) for (data,) in rows)
        return any(agent.encode() in record for record in records for agent in agents)

    def files(self, folder: str) -> list[str]:
        """List the files in one of the log's folders."""
        query = "SELECT name FROM cleancut_files WHERE log = %(log)s AND starts_with(name, %(prefix)s)"
        return [name.removeprefix(f"{folder}/") for (name,) in self._run(query, prefix=f"{folder}/")]

    def remove_files(self, folder: str, names: list[str]) -> None:
        """Delete files atomically."""
        delete = f"DELETE FROM cleancut_files WHERE {_ALLOWED} AND log = %(log)s AND name = ANY(%(names)s)"
        if names:
            self._run(_IF_DEPARTED + delete, names=[f"{folder}/{name}" for name in names])

    def _run(self, statement: str, **values: object) -> list[tuple[Any, ...]]:
        return self._database.run(statement, log=self._name, **values)
