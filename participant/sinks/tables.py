"""The tables in which `SqlSink` and `FileSink` keep tokens and fences, through DB-API 2.0.

A batch is one transaction: `protocol.outputs.sql_fence` takes a lock and compares the fence, then the outputs and their
tokens are written.

Everything here blocks, so sinks call it in a thread.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Final

from participant.machine.outbox import DELIVERED, DUPLICATE, Outcome, Receipt
from protocol.outputs.sql_fence import DEFAULT_PREFIX, FenceTable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.sinks.base import SinkOutput
    from protocol.outputs.output import FencingToken
    from protocol.outputs.sql_fence import Cursor

_LOOKED_UP_AT_ONCE: Final = 100


class Tables(FenceTable):
    """The two tables. Arguments and errors are those of `FenceTable`."""

    def __init__(self, prefix: str = DEFAULT_PREFIX, *, paramstyle: str = "qmark") -> None:
        super().__init__(prefix, paramstyle=paramstyle)
        self.outputs = f"{prefix}_outputs"

    def create(self, cursor: Cursor) -> None:
        """Make the tables that do not exist yet."""
        super().create(cursor)
        cursor.execute(
            f"CREATE TABLE IF NOT EXISTS {self.outputs} (token VARCHAR(64) PRIMARY KEY, sink VARCHAR(64) NOT NULL, "
            f"agent VARCHAR(160) NOT NULL, digest VARCHAR(64) NOT NULL, after_epoch BIGINT NOT NULL, "
            f"incarnation BIGINT NOT NULL)"
        )

    def take(
        self,
        cursor: Cursor,
        sink: str,
        writer: FencingToken,
        outputs: Sequence[SinkOutput],
        write: Callable[[Cursor, list[SinkOutput]], object],
    ) -> list[Receipt]:
        """Within a transaction: compare the fence, skip outputs that are known, write the new ones and their tokens.

        Args:
            cursor: A cursor in the transaction.
            sink: The sink's name.
            writer: Who writes.
            outputs: A batch.
            write: Writes the outputs that are new, with the same cursor where that is possible.

        Returns:
            A receipt for each output, valid once the transaction is committed.

        Raises:
            FencedError: The writer is a zombie.
        """
        self.admit(cursor, sink, writer)
        known = self._known(cursor, [output.token for output in outputs])
        receipts: list[Receipt] = []
        new: list[SinkOutput] = []
        for output in outputs:
            digest = output.digest.hex()
            before = known.get(output.token)
            if before is None:
                known[output.token] = digest
                new.append(output)
                receipts.append(DELIVERED)
            elif hmac.compare_digest(before, digest):
                receipts.append(DUPLICATE)
            else:
                receipts.append(Receipt(Outcome.DIVERGED))
        if new:
            write(cursor, new)
            marks = ", ".join([self.mark] * 6)
            # The agent is noted for people only. A longer id must not make the database refuse the output.
            rows = [
                (each.token, sink, each.agent[:160], each.digest.hex(), each.after, writer.incarnation) for each in new
            ]
            columns = "token, sink, agent, digest, after_epoch, incarnation"
            cursor.executemany(f"INSERT INTO {self.outputs} ({columns}) VALUES ({marks})", rows)  # noqa: S608 - checked prefix
        return receipts

    def outputs_after(self, cursor: Cursor, sink: str, epoch: int) -> list[tuple[str, str, int]]:
        """Outputs that are no part of this epoch: token, agent and newest epoch before it, of each."""
        cursor.execute(
            f"SELECT token, agent, after_epoch FROM {self.outputs} "  # noqa: S608 - checked prefix
            f"WHERE sink = {self.mark} AND after_epoch >= {self.mark} ORDER BY after_epoch, token",
            (sink, epoch),
        )
        return [(str(token), str(agent), int(after)) for token, agent, after in cursor.fetchall()]

    def _known(self, cursor: Cursor, tokens: list[str]) -> dict[str, str]:
        found: dict[str, str] = {}
        for start in range(0, len(tokens), _LOOKED_UP_AT_ONCE):
            some = tokens[start : start + _LOOKED_UP_AT_ONCE]
            marks = ", ".join([self.mark] * len(some))
            cursor.execute(f"SELECT token, digest FROM {self.outputs} WHERE token IN ({marks})", tuple(some))  # noqa: S608 - checked prefix
            found.update((str(token), str(digest)) for token, digest in cursor.fetchall())
        return found
