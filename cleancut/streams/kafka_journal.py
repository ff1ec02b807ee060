"""The format of a `KafkaSink`'s journal, and a local index of what has been read from it.

The journal is a compacted topic with one partition. An entry is replaced or deleted by its key. The index is a
temporary SQLite database, so that memory does not grow with the outputs since the oldest savepoint.

SQLite releases the GIL for each row that it takes or returns, and a busy event loop then keeps it for milliseconds. So
tokens pass in and out as one JSON value.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection
from typing import Final, TypeAlias

import msgspec

from participant.sinks.expiry import Expiry
from protocol.outputs.output import FencingToken, check_fence

_NOTES_AT_ONCE: Final = 20
"""Deliveries wait for the transaction, so it is short."""
_AMONG: Final = "IN (SELECT value FROM json_each(?))"


class Writer(msgspec.Struct, array_like=True, tag="writer"):
    """Fences older writers."""

    participant: str
    incarnation: int
    session: int


class Delivered(msgspec.Struct, array_like=True, tag="delivered"):
    """One batch: the digest of each output's payload, by token."""

    digests: dict[str, bytes]


class Settled(msgspec.Struct, array_like=True, tag="settled"):
    """Tokens that no descendant of an epoch emits again (`participant.sinks.expiry`)."""

    epoch: int
    incarnation: int
    tokens: list[str]


Entry: TypeAlias = Writer | Delivered | Settled
decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode
_decode_digests: Final = msgspec.json.Decoder(dict[str, bytes]).decode


def _as_json(value: object) -> str:
    return msgspec.json.encode(value).decode()


class JournalIndex:
    def __init__(self) -> None:
        self._incarnation = 0
        self._sessions: dict[str, int] = {}
        self._db = sqlite3.connect("")
        self._db.executescript(
            "PRAGMA journal_mode = OFF;"
            "CREATE TABLE tokens (key TEXT, token TEXT, digest TEXT);"
            "CREATE INDEX by_key ON tokens (key); CREATE INDEX by_token ON tokens (token);"
            "CREATE TABLE settled (key TEXT PRIMARY KEY, epoch INTEGER, incarnation INTEGER, tokens TEXT);"
            "CREATE INDEX by_epoch ON settled (epoch);"
        )

    def apply(self, key: str, entry: Entry | None) -> None:
        """Apply a committed entry. None deletes the key."""
        db = self._db
        db.execute("DELETE FROM tokens WHERE key = ?", (key,))
        db.execute("DELETE FROM settled WHERE key = ?", (key,))
        if isinstance(entry, Writer):
            self._incarnation = max(self._incarnation, entry.incarnation)
            self._sessions[entry.participant] = max(self._sessions.get(entry.participant, 0), entry.session)
        elif isinstance(entry, Delivered):
            db.execute("INSERT INTO tokens SELECT ?, key, value FROM json_each(?)", (key, _as_json(entry.digests)))
        elif isinstance(entry, Settled):
            row = (key, entry.epoch, entry.incarnation, " ".join(entry.tokens))
            db.execute("INSERT INTO settled VALUES (?, ?, ?, ?)", row)

    def check(self, writer: FencingToken, sink: str) -> None:
        """Raise `FencedError` if a newer writer is known."""
        session = self._sessions.get(writer.participant, 0)
        check_fence(writer, incarnation=self._incarnation, session=session, where=f"sink {sink}")

    def digests_of(self, tokens: Collection[str]) -> dict[str, bytes]:
        """Return the digest with which each of these tokens was first delivered, if it was."""
        first_rows = f"SELECT min(rowid) FROM tokens WHERE token {_AMONG} GROUP BY token"  # noqa: S608 - a constant
        return self._digests_where(f"rowid IN ({first_rows})", _as_json(list(tokens)))

    def _digests_where(self, condition: str, parameter: str) -> dict[str, bytes]:
        query = f"SELECT json_group_object(token, digest) FROM tokens WHERE {condition}"  # noqa: S608 - a constant
        return _decode_digests(self._db.execute(query, (parameter,)).fetchone()[0])

    def expired(self, expiry: Expiry) -> dict[str, Entry | None]:
        """Return journal entries that delete some of the tokens which no retained epoch can emit again."""
        changes: dict[str, Entry | None] = {}
        expired: set[str] = set()
        due = self._db.execute("SELECT * FROM settled WHERE epoch <= ? LIMIT ?", (expiry.horizon, _NOTES_AT_ONCE))
        for note, epoch, incarnation, tokens in due.fetchall():
            changes[note] = None
            if expiry.has_expired(epoch, incarnation):
                expired.update(tokens.split())
        query = f"SELECT json_group_array(DISTINCT key) FROM tokens WHERE token {_AMONG}"  # noqa: S608 - a constant
        (keys,) = self._db.execute(query, (_as_json(list(expired)),)).fetchone()
        for key in msgspec.json.decode(keys):
            digests = self._digests_where("key = ?", key)
            remaining = {token: digest for token, digest in digests.items() if token not in expired}
            changes[key] = Delivered(remaining) if remaining else None
        return changes

    def close(self) -> None:
        self._db.close()
