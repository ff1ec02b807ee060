"""The format of a `KafkaSink`'s journal, and a local index of what has been read from it.

The journal is a compacted topic with one partition. An entry is replaced or deleted by its key. The index is a
temporary SQLite database, so that memory does not grow with the outputs since the oldest savepoint.
"""

from __future__ import annotations

import sqlite3
from typing import Final, TypeAlias

import msgspec

from participant.sinks.expiry import Expiry
from protocol.outputs.output import FencingToken, check_fence

_NOTES_AT_ONCE: Final = 20
"""Deliveries wait for the transaction, so it is short."""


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


class JournalIndex:
    def __init__(self) -> None:
        self.next_offset = 0
        """Everything before this offset was read."""
        self._incarnation = 0
        self._sessions: dict[str, int] = {}
        self._db = sqlite3.connect("")
        self._db.executescript(
            "PRAGMA journal_mode = OFF;"
            "CREATE TABLE tokens (key TEXT, token TEXT, digest BLOB);"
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
            db.executemany("INSERT INTO tokens VALUES (?, ?, ?)", [(key, *pair) for pair in entry.digests.items()])
        elif isinstance(entry, Settled):
            row = (key, entry.epoch, entry.incarnation, " ".join(entry.tokens))
            db.execute("INSERT INTO settled VALUES (?, ?, ?, ?)", row)

    def check(self, writer: FencingToken, sink: str) -> None:
        """Raise `FencedError` if a newer writer is known."""
        session = self._sessions.get(writer.participant, 0)
        check_fence(writer, incarnation=self._incarnation, session=session, where=f"sink {sink}")

    def digest_of(self, token: str) -> bytes | None:
        """Return the digest with which a token was first delivered."""
        row = self._db.execute("SELECT digest FROM tokens WHERE token = ? ORDER BY rowid", (token,)).fetchone()
        return None if row is None else bytes(row[0])

    def expired(self, expiry: Expiry) -> dict[str, Entry | None]:
        """Return journal entries that delete some of the tokens which no retained epoch can emit again."""
        db = self._db
        changes: dict[str, Entry | None] = {}
        remaining: dict[str, dict[str, bytes]] = {}
        due = db.execute("SELECT * FROM settled WHERE epoch <= ? LIMIT ?", (expiry.horizon, _NOTES_AT_ONCE))
        for note, epoch, incarnation, tokens in due.fetchall():
            changes[note] = None
            if not expiry.has_expired(epoch, incarnation):
                continue
            for token in tokens.split():
                for (key,) in db.execute("SELECT key FROM tokens WHERE token = ?", (token,)).fetchall():
                    if key not in remaining:
                        remaining[key] = dict(db.execute("SELECT token, digest FROM tokens WHERE key = ?", (key,)))
                    remaining[key].pop(token, None)
        return changes | {key: Delivered(digests) if digests else None for key, digests in remaining.items()}

    def close(self) -> None:
        self._db.close()
