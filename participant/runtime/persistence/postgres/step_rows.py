"""Encoding and queries for ``cleancut_steps``, the effect ledger's table with one row per step or question.

``token`` is the step id, and ``lasts`` its retention class. ``closed_after`` is the newest epoch that could replay the
step, or -1 until its turn commits.
"""

from __future__ import annotations

import zlib
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import msgspec

from participant.effects.entries import Entry
from participant.effects.ledger import RetentionClass
from participant.logs.encryption import KeySource, decrypted, encrypted
from protocol.errors import ObjectCorrupt
from protocol.limits import MIB

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from participant.runtime.persistence.postgres.database import Database

PAGE_ROWS: Final = 1_000
"""Steps read or deleted per statement. The participant's commits wait meanwhile."""
_COLUMNS: Final = "version, closed_after, closed_in, checksum, data"
_OURS: Final = "FROM cleancut_steps WHERE ledger = %(ledger)s"
_PAGE: Final = f"""
SELECT {{key}}, {_COLUMNS} FROM (
  SELECT *, sum(octet_length(data)) OVER (ORDER BY {{order}}) - octet_length(data) AS ahead FROM (
    SELECT * {_OURS} AND {{where}} ORDER BY {{order}} LIMIT %(rows)s
  ) AS page
) AS sized WHERE ahead < {8 * MIB} ORDER BY {{order}}"""
_CLOSED: Final = "closed_after BETWEEN %(first)s AND %(last)s"
_CHANGING: Final = ("version", "state", "agent", "moved", "claimed_at", "checksum", "data")
_RANK: Final = (
    "(CASE WHEN {0}.state = 'released' THEN 0 WHEN {0}.state IN ('done', 'failed', 'result-lost') THEN 2 ELSE 1 END, "
    "{0}.claimed_at)"
)
_NEWER: Final = f"{_RANK.format('excluded')} > {_RANK.format('old')}"
_ADD: Final = f"""
INSERT INTO cleancut_steps AS old
SELECT %(ledger)s, token, version, kind, state, agent, lasts, moved, claimed_at, closed_after, closed_in, checksum,
  decode(convert_from(data, 'UTF8'), 'base64')
FROM json_populate_recordset(NULL::cleancut_steps, convert_from(%(rows)b, 'UTF8')::json)
ON CONFLICT (ledger, token) DO UPDATE SET
  {", ".join(f"{column} = CASE WHEN {_NEWER} THEN excluded.{column} ELSE old.{column} END" for column in _CHANGING)},
  lasts = greatest(old.lasts, excluded.lasts), closed_in = greatest(old.closed_in, excluded.closed_in),
  closed_after = CASE WHEN -1 IN (old.closed_after, excluded.closed_after) THEN -1
    ELSE greatest(old.closed_after, excluded.closed_after) END"""
"""An agent that changed hosts may have a step in two ledgers. A result wins over a claim, and a claim over a release;
ties go to the later claim. The merged row gets the longer retention."""
# ruff: noqa: S608 - statements are made of constants

_decode: Final = msgspec.msgpack.Decoder(Entry).decode


class Change(msgspec.Struct, omit_defaults=True):
    """An idempotent ledger operation. The server refuses it if a newer incarnation has opened the ledger."""

    what: Literal["open", "put", "end", "close", "spare", "reopen", "forget"]
    """``put`` replaces a row that has the `expected` version, and otherwise returns the current row. ``end`` is a put
    that nobody waits for: if it fails, its whole commit fails."""
    incarnation: int
    tokens: tuple[str, ...] = ()
    epoch: int | None = None
    most: int | None = None
    expected: int | None = None
    """None: there is no row."""
    reopens: bool = False
    """The turn of the new entry is yet to commit."""
    # The columns of the new row:
    token: str | None = None
    version: int | None = None
    kind: str | None = None
    state: str | None = None
    agent: str | None = None
    lasts: int | None = None
    moved: bool | None = None
    claimed_at: int | None = None
    checksum: int | None = None
    data: bytes | None = None
    at: int | None = None
    size: int | None = None
    """The server gets the data of all changes in one piece beside the JSON, and these two say where."""


class Row(NamedTuple):
    """An entry as the server has it."""

    entry: Entry
    version: int
    """A random number that changes with each put."""


def columns_of(entry: Entry, key: KeySource | None) -> dict[str, Any]:
    """The columns that follow from an entry."""
    data = encrypted(msgspec.msgpack.encode(entry), key)
    return {
        "token": entry.token,
        "kind": entry.kind.value,
        "state": entry.state.value,
        "agent": _in_ascii(entry.agent),
        "lasts": int(RetentionClass.KEYED if entry.key else RetentionClass.PLAIN),
        "moved": bool(entry.places),
        "claimed_at": entry.claimed_at,
        "checksum": zlib.crc32(data),
        "data": data,
    }


def _in_ascii(agent: str) -> str:
    """A name that a database of any encoding can hold. Only searches use it."""
    return agent.encode("ascii", "backslashreplace").decode()


class StepRows:
    """Reads the rows of one ledger, with the searches that a `LedgerView` asks of an archive. Every method blocks.

    Args:
        database: The connection.
        ledger: The cluster's identity.
    """

    def __init__(self, database: Database, ledger: str) -> None:
        self._database = database
        self._ledger = ledger

    def was_opened(self) -> bool:
        """Whether a participant has used this ledger."""
        if self._database.run("SELECT to_regclass('cleancut_ledgers') IS NULL")[0][0]:
            return False
        return bool(self._database.run("SELECT 1 FROM cleancut_ledgers WHERE fences ? %(ledger)s", ledger=self._ledger))

    def row_of(self, version: int, closed_after: int, closed_in: int, checksum: int, data: bytes) -> Row:
        """Decode what the server has sent. Raises `ObjectCorrupt`."""
        if zlib.crc32(data) != checksum:
            raise ObjectCorrupt("get", self._database.where, "checksum mismatch in a row of cleancut_steps")
        entry = _decode(decrypted(data, self._database.where))
        entry.closed_after = closed_after
        entry.closed_in = closed_in
        return Row(entry, version)

    def row(self, token: str) -> Row | None:
        """The row with this token, which may be any text."""
        if not (token.isascii() and token.isprintable()):
            return None
        rows = self._database.run(f"SELECT {_COLUMNS} {_OURS} AND token = %(token)s", ledger=self._ledger, token=token)
        return self.row_of(*rows[0]) if rows else None

    def get(self, token: str) -> Entry | None:
        """The entry with this token."""
        row = self.row(token)
        return None if row is None else row.entry

    def all(self) -> Iterator[Entry]:
        """Every entry."""
        return self._search("true")

    def claimed(self) -> Iterator[Entry]:
        """Yield entries without an outcome, except the questions of sleeping turns and dead letters."""
        return self._search("state = 'claimed' AND NOT (kind = 'question' AND lasts = 2 AND closed_after >= 0)")

    def loose(self) -> Iterator[Entry]:
        """See `EffectLedger.loose`. An entry may come twice."""
        return chain(self.closed(-1, -1), self._search("moved"))

    def closed(self, first: int, last: int) -> Iterator[Entry]:
        """Entries whose `closed_after` is one of these epochs."""
        for lasts in RetentionClass:
            yield from self._search(f"lasts = {lasts:d} AND {_CLOSED}", "closed_after", first=first, last=last)

    def newest(self, until: int, agent: str) -> Iterator[Entry]:
        """Entries that were claimed by that time, the newest first. With an agent, only its own."""
        where = "claimed_at <= %(until)s" + (
            " AND convert_to(agent, 'UTF8') IN (%(agent)s, %(ascii)s)" if agent else ""
        )
        # Format 1 has the names as they are.
        names = {"agent": agent.encode(errors="replace"), "ascii": _in_ascii(agent).encode()}
        entries = self._search(where, "claimed_at", down=True, until=until, **names)
        return (entry for entry in entries if agent in {"", entry.agent})

    def count_steps(self, first: int, last: int, without: Collection[str]) -> int:
        """How many of `closed` are steps that may have happened."""
        assert not without, "no entries count in place of rows"
        count = (
            f"SELECT count(*) {_OURS} AND lasts IN (0, 1, 2) AND {_CLOSED} AND kind = 'step' AND state <> 'released'"
        )
        return int(self._database.run(count, ledger=self._ledger, first=first, last=last)[0][0])

    def add(self, entries: Iterable[Entry], is_spared: Callable[[str], bool]) -> int:
        """Import another ledger's entries, and return their number. Idempotent."""
        page: list[dict[str, Any]] = []
        count = size = 0
        for entry in chain(entries, (None,)):
            if entry is not None:
                row = columns_of(entry, self._database.key)
                row |= {"closed_after": entry.closed_after, "closed_in": entry.closed_in}
                page.append(row | {"version": 0} | ({"lasts": RetentionClass.SPARED} if is_spared(entry.token) else {}))
                size += len(row["data"])
            if entry is None or len(page) == PAGE_ROWS or size > 8 * MIB:
                self._database.run(_ADD, ledger=self._ledger, rows=msgspec.json.encode(page))
                count = count + len(page)
                page = []
                size = 0
        return count

    def _search(self, where: str, by: str = "", *, down: bool = False, **values: object) -> Iterator[Entry]:
        """Read page by page, in the order of a column and the token. No transaction stays open meanwhile."""
        key = [by, "token"] if by else ["token"]
        order = ", ".join(f"{column} DESC" if down else column for column in key)
        names = ", ".join(key)
        later = f" AND ({names}) {'<' if down else '>'} ({', '.join(f'%({column})s' for column in key)})"
        last: dict[str, object] = {}
        while True:
            statement = _PAGE.format(key=names, order=order, where=where + (later if last else ""))
            rows = self._database.run(statement, ledger=self._ledger, rows=PAGE_ROWS, **values, **last)
            if not rows:
                return
            yield from (self.row_of(*row[len(key) :]).entry for row in rows)
            last = dict(zip(key, rows[-1], strict=False))
