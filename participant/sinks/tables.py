"""The tables in which `SqlSink` and `FileSink` keep tokens and fences, through DB-API 2.0.

A batch is one transaction: `protocol.outputs.sql_fence` takes a lock and compares the fence, then the outputs and their
tokens are written.

Everything here blocks, so sinks call it in a thread.
"""

from __future__ import annotations

import hmac
import logging
from typing import TYPE_CHECKING, Final

from participant.machine.outbox import DELIVERED, DUPLICATE, Outcome, Receipt
from protocol.limits import AGENT_NAME_BYTES_MAX
from protocol.outputs.sql_fence import DEFAULT_PREFIX, ON_MYSQL, Connection, Cursor, FenceTable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.sinks.base import SinkOutput
    from protocol.outputs.output import FencingToken

log = logging.getLogger("cleancut.participant.outputs")

_LOOKED_UP_AT_ONCE: Final = 100
_AGENT_CHARS: Final = 64 + AGENT_NAME_BYTES_MAX
_NARROW_CHARS: Final = 160
"""Width of the agent column in tables created by earlier versions."""


class Tables(FenceTable):
    """The fence table and the table of delivered outputs. Arguments and errors are those of `FenceTable`."""

    def __init__(self, prefix: str = DEFAULT_PREFIX, *, paramstyle: str = "qmark") -> None:
        super().__init__(prefix, paramstyle=paramstyle)
        self.outputs = f"{prefix}_outputs"
        self.settled = f"{prefix}_settled"
        """See `participant.sinks.expiry`."""
        self._narrow: bool | None = None
        """Whether the column for the agent is too small for some ids; None: no such id has come."""

    def create(self, cursor: Cursor) -> None:
        """Make the tables that do not exist yet."""
        super().create(cursor)
        cursor.execute(
            f"CREATE TABLE IF NOT EXISTS {self.outputs} (token VARCHAR(64) PRIMARY KEY, sink VARCHAR(64) NOT NULL, "
            f"agent VARCHAR({_AGENT_CHARS}) NOT NULL, digest VARCHAR(64) NOT NULL, after_epoch BIGINT NOT NULL, "
            f"incarnation BIGINT NOT NULL) {ON_MYSQL}"
        )

    def widen_agent_column(self, connection: Connection, outputs: Sequence[SinkOutput]) -> None:
        """Widen the agent's column of an older table, if these outputs need that. Call it outside of a transaction."""
        if self._narrow is not None or all(output.agent == _shortened(output.agent) for output in outputs):
            return
        table = f"ALTER TABLE {self.outputs}"
        kind = f"VARCHAR({_AGENT_CHARS})"
        errors = []
        # Try the table unchanged, then PostgreSQL's syntax, then MySQL's.
        for change in (
            "",
            f"{table} ALTER agent TYPE {kind}",
            f"{table} MODIFY agent {kind} CHARACTER SET utf8mb4 NOT NULL",
        ):
            try:
                if change:
                    connection.cursor().execute(change)
                    connection.commit()
                if self._keeps_any_id(connection.cursor()):
                    self._narrow = False
                    return
            except Exception as error:  # noqa: BLE001 - each driver has its own classes
                errors.append(str(error))
            finally:
                connection.rollback()
        self._narrow = True
        log.warning("ids are shortened in %s.agent; make it a %s for Unicode: %a", self.outputs, kind, errors)

    def _keeps_any_id(self, cursor: Cursor) -> bool:
        longest = "\N{ROBOT FACE}".ljust(_AGENT_CHARS - 3, "x")
        self._insert(cursor, [("probe", "", longest, "", 0, 0)])
        cursor.execute(f"SELECT agent FROM {self.outputs} WHERE token = 'probe'")  # noqa: S608 - checked prefix
        return bool(cursor.fetchone()[0] == longest)

    def _insert(self, cursor: Cursor, rows: Sequence[tuple[str, str, str, str, int, int]]) -> None:
        marks = ", ".join([self.mark] * 6)
        columns = "token, sink, agent, digest, after_epoch, incarnation"
        cursor.executemany(f"INSERT INTO {self.outputs} ({columns}) VALUES ({marks})", rows)  # noqa: S608 - checked prefix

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
            # The agent id is only informational, and must not make the database refuse the output.
            shown = _shortened if self._narrow else str
            self._insert(
                cursor,
                [
                    (added.token, sink, shown(added.agent), added.digest.hex(), added.after, writer.incarnation)
                    for added in new
                ],
            )
        return receipts

    def count_after(self, cursor: Cursor, sink: str, epoch: int) -> int:
        """Count the outputs emitted after this epoch's cut."""
        where = f"sink = {self.mark} AND after_epoch >= {self.mark}"
        cursor.execute(f"SELECT COUNT(*) FROM {self.outputs} WHERE {where}", (sink, epoch))  # noqa: S608 - checked prefix
        return int(cursor.fetchone()[0])

    def outputs_after(self, cursor: Cursor, sink: str, epoch: int, limit: int = 0) -> list[tuple[str, str, int]]:
        """List the outputs emitted after this epoch's cut, as (token, agent, preceding epoch)."""
        cursor.execute(
            f"SELECT token, agent, after_epoch FROM {self.outputs} "  # noqa: S608 - checked prefix
            f"WHERE sink = {self.mark} AND after_epoch >= {self.mark} ORDER BY after_epoch, token"
            + (f" LIMIT {limit:d}" if limit else ""),
            (sink, epoch),
        )
        return [(str(token), str(agent), int(after)) for token, agent, after in cursor.fetchall()]

    def _known(self, cursor: Cursor, tokens: list[str]) -> dict[str, str]:
        digests: dict[str, str] = {}
        for start in range(0, len(tokens), _LOOKED_UP_AT_ONCE):
            batch = tokens[start : start + _LOOKED_UP_AT_ONCE]
            marks = ", ".join([self.mark] * len(batch))
            cursor.execute(f"SELECT token, digest FROM {self.outputs} WHERE token IN ({marks})", tuple(batch))  # noqa: S608 - checked prefix
            digests.update((str(token), str(digest)) for token, digest in cursor.fetchall())
        return digests


def _shortened(agent: str) -> str:
    return agent.encode("ascii", "backslashreplace").decode()[:_NARROW_CHARS]
