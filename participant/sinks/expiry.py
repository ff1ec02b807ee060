"""Deletes a sink's deduplication tokens once no retained epoch could emit their outputs again.

An output is *settled* by the first committed epoch whose cut follows its delivery. Neither that epoch nor its
descendants emit it again. This is recorded in a table of its own, so that it survives restarts. The token is deleted
when all retained epochs descend from that epoch. If a rollback abandons the epoch, only the record is deleted, because
the output may be emitted again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.outputs.sql_fence import ON_MYSQL, Cursor
from protocol.restore.ancestry import Ancestry

if TYPE_CHECKING:
    from participant.sinks.tables import Tables

_TOKENS_PER_ROW: Final = 500
_ROWS_AT_ONCE: Final = 20
"""Deliveries wait for the transaction, so it is short."""


class Expiry(NamedTuple):
    """The argument of a sink's optional ``async def expire_tokens(expiry) -> bool``, which is called after epochs.

    Save `tokens` with `epoch` and ``ancestry.incarnation``. Drop such a note once its epoch is at most `horizon`, and
    delete its tokens too if `has_expired`. Return True to be called again at once.
    """

    cluster: str
    epoch: int
    tokens: Sequence[str]
    """The tokens that `epoch` has settled."""
    horizon: int
    """The epoch from which all retained epochs descend."""
    ancestry: Ancestry

    def has_expired(self, epoch: int, incarnation: int) -> bool:
        """Whether to delete the tokens that this epoch has settled, because all retained epochs descend from it."""
        counts_through = {**dict(self.ancestry.through), self.ancestry.incarnation: self.horizon}
        return epoch <= min(self.horizon, counts_through.get(incarnation, 0))


def expire(cursor: Cursor, tables: Tables, sink: str, expiry: Expiry) -> bool:
    """In a transaction, record settled tokens and delete some expired ones. Returns whether more may remain.

    Safe to repeat.
    """
    table = tables.settled
    mark = tables.mark
    ancestry = expiry.ancestry
    cursor.execute(
        f"CREATE TABLE IF NOT EXISTS {table} (cluster_id VARCHAR(64) NOT NULL, sink VARCHAR(64) NOT NULL, "
        "epoch BIGINT NOT NULL, first_token VARCHAR(64) NOT NULL, incarnation BIGINT NOT NULL, tokens TEXT NOT NULL, "
        f"PRIMARY KEY (cluster_id, sink, epoch, first_token)) {ON_MYSQL}"
    )
    tables.lock(cursor, sink, ancestry.identity)
    ours = f"FROM {table} WHERE cluster_id = {mark} AND sink = {mark}"
    delete_note = f"DELETE {ours} AND epoch = {mark} AND first_token = {mark}"
    for start in range(0, len(expiry.tokens), _TOKENS_PER_ROW):
        key = (expiry.cluster, sink, expiry.epoch, expiry.tokens[start])
        cursor.execute(delete_note, key)
        row = (*key, ancestry.incarnation, " ".join(expiry.tokens[start : start + _TOKENS_PER_ROW]))
        cursor.execute(f"INSERT INTO {table} VALUES ({', '.join([mark] * len(row))})", row)  # noqa: S608 - checked prefix
    cursor.execute(
        f"SELECT epoch, incarnation, tokens {ours} AND epoch <= {mark} LIMIT {_ROWS_AT_ONCE}",
        (expiry.cluster, sink, expiry.horizon),
    )
    rows = cursor.fetchall()
    for epoch, incarnation, text in rows:
        old = tuple(text.split())
        if expiry.has_expired(epoch, incarnation):
            cursor.execute(f"DELETE FROM {tables.outputs} WHERE token IN ({', '.join([mark] * len(old))})", old)  # noqa: S608 - checked prefix
        cursor.execute(delete_note, (expiry.cluster, sink, epoch, old[0]))
    return len(rows) == _ROWS_AT_ONCE
