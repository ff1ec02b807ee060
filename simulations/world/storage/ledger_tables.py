"""An in-memory model of the coordinator's PostgreSQL tables (`protocol.postgres.cluster`).

It implements the statements of `coordinator.runtime.database.rows`:

* `LOOK` reads the head row (the leader's lease and log position), and the log entries after a given number.
* `WRITE` replaces the head row and appends entries, as a compare-and-swap.
* `SIT` registers or refreshes a *seat*, the row in which a coordinator advertises its URL. `RISE` deletes it.

``tests/integration/with_servers/effects/test_ledger_rows.py`` compares every result and row with a real server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.election import ClusterRow
from coordinator.runtime.database import rows
from protocol.data_format import DATA_FORMAT
from protocol.limits import LEADERS_SEATS_MAX, SEAT_NS, SEATS_LISTED_MAX
from simulations.world.storage.tables import UnknownStatement

if TYPE_CHECKING:
    from simulations.world.storage.step_tables import Rows, Values


class LedgerTables:
    """The tables of a new cluster. `digest` is the fingerprint of the cluster's secret and store."""

    def __init__(self, digest: bytes = b"") -> None:
        self._digest = digest
        self.head: dict[str, Any] = ClusterRow()._asdict()
        """The head row. Each successful write replaces this dict, so callers can detect one by identity."""
        self.dump = ""
        self.commands: dict[int, str] = {}
        self.seats: dict[str, tuple[int, str]] = {}
        """Coordinator id -> (time of its last refresh, its URL)."""

    def execute(self, statement: str, values: Values, now: int) -> Rows:
        """Execute a statement at server time `now` and return its rows. Raises `UnknownStatement`."""
        fresh = {name: seat for name, seat in self.seats.items() if seat[0] > now - 3 * SEAT_NS}
        limit = LEADERS_SEATS_MAX if statement is rows.WRITE else SEATS_LISTED_MAX
        urls = [url for _, url in sorted(fresh.values(), reverse=True)[:limit]]
        match statement:
            case rows.READ_LOG:
                needs_snapshot = values["after"] is None
                after = self.head["dumped"] if needs_snapshot else values["after"]
                entries = [entry for number, entry in self.commands.items() if number > after]
                return [
                    (
                        DATA_FORMAT,
                        self._digest,
                        urls,
                        self.dump if needs_snapshot else None,
                        entries,
                        *self.head.values(),
                        None,
                    )
                ]
            case rows.WRITE:
                if allowed := self.allows(values):
                    self._write(values)
                return [(allowed, "", urls, None)]
            case rows.RENEW_SEAT:
                self.seats = fresh | {values["id"]: (now, values["url"])}
            case rows.DELETE_SEAT:
                self.seats.pop(values["id"], None)
            case _:
                raise UnknownStatement(statement)
        return []

    def allows(self, values: Values) -> bool:
        """Whether a write's expected term, lease holder and heartbeat counter match the head row."""
        return all(self.head[name] == values[f"old_{name}"] for name in ("term", "holder", "beat"))

    def _write(self, values: Values) -> None:
        self.head = {name: values[name] for name in self.head}
        self.dump = self.dump if values["dump"] is None else values["dump"]
        if values["forget"]:
            self.commands = {number: entry for number, entry in self.commands.items() if number > values["forget"]}
        self.commands.update(enumerate(values["entries"], values["old_last"] + 1))
