"""The tables of `protocol.postgres.cluster` in memory, and what each statement of `coordinator.runtime.database.rows` does to them.

``tests/integration/with_servers/test_ledger_rows.py`` holds each answer and each row against a real server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.election import Head
from coordinator.runtime.database import rows
from protocol.data_format import DATA_FORMAT
from protocol.limits import LEADERS_SEATS_MAX, SEAT_NS, SEATS_TOLD_MAX
from simulations.world.storage.tables import UnknownStatement

if TYPE_CHECKING:
    from simulations.world.storage.step_tables import Rows, Values


class LedgerTables:
    """Those of a cluster that was just founded. `digest` is that of its secret and its store."""

    def __init__(self, digest: bytes = b"") -> None:
        self._digest = digest
        self.head: dict[str, Any] = Head()._asdict()
        """Each write that counts makes a new one."""
        self.dump = ""
        self.commands: dict[int, str] = {}
        self.seats: dict[str, tuple[int, str]] = {}
        """By id: when it was seen, and its URL."""

    def execute(self, statement: str, values: Values, now: int) -> Rows:
        """The rows of a statement at this time of the server. Raises `UnknownStatement`."""
        fresh = {name: seat for name, seat in self.seats.items() if seat[0] > now - 3 * SEAT_NS}
        most = LEADERS_SEATS_MAX if statement is rows.WRITE else SEATS_TOLD_MAX
        told = [url for _, url in sorted(fresh.values(), reverse=True)[:most]]
        match statement:
            case rows.LOOK:
                whole = values["after"] is None
                after = self.head["dumped"] if whole else values["after"]
                entries = [entry for number, entry in self.commands.items() if number > after]
                return [
                    (DATA_FORMAT, self._digest, told, self.dump if whole else None, entries, *self.head.values(), None)
                ]
            case rows.WRITE:
                if allowed := self.allows(values):
                    self._write(values)
                return [(allowed, "", told, None)]
            case rows.SIT:
                self.seats = fresh | {values["id"]: (now, values["url"])}
            case rows.RISE:
                self.seats.pop(values["id"], None)
            case _:
                raise UnknownStatement(statement)
        return []

    def allows(self, values: Values) -> bool:
        """The condition of a write."""
        return all(self.head[name] == values[f"old_{name}"] for name in ("term", "holder", "beat"))

    def _write(self, values: Values) -> None:
        self.head = {name: values[name] for name in self.head}
        self.dump = self.dump if values["dump"] is None else values["dump"]
        if values["forget"]:
            self.commands = {number: entry for number, entry in self.commands.items() if number > values["forget"]}
        self.commands.update(enumerate(values["entries"], values["old_last"] + 1))
