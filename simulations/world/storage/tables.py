"""An in-memory model of the PostgreSQL tables for participants' logs (`participant.runtime.persistence.postgres`).

No SQL is parsed: each production statement is recognized by its text and mapped to an atomic Python function.
``tests/conformance/test_statements.py`` compares every result and row with a real server.

Each log has a head row that names its current writer. A commit is one statement. Its ``allowed`` clause updates the
head row only if the writer and commit count still match, and all its other changes depend on that clause.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from participant.logs.parts import PartName
from participant.runtime.persistence.ledgers import postgres_ledger
from participant.runtime.persistence.postgres import database, erasure, folder, log_rows, obsolete_logs
from participant.runtime.persistence.postgres.schema import SCHEMA
from protocol.data_format import DATA_FORMAT
from protocol.postgres.statements import ASYNC_REPLICAS, UNSAFE
from simulations.world.storage import step_tables
from simulations.world.storage.step_tables import Rows, StepTables, Values, first_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

# ruff: noqa: SLF001, S608 - the texts of the product's statements are the keys here

ROW_LOCATION: Final = "(0,1)"
"""The physical location (ctid) reported for every row of ``cleancut_logs``. Simulated rows never move."""


class UnknownStatement(Exception):
    """The product has a statement that must be added here."""


class Head(NamedTuple):
    """A row of ``cleancut_logs``."""

    format: int
    writer: str = ""
    incarnation: int = 0
    session: int = 0
    commits: int = 0
    steps: int = 0


class Record(NamedTuple):
    """A row of ``cleancut_records``."""

    first: int
    last: int
    commit: int
    checksum: int
    data: bytes


@dataclass
class LogTables:
    """The rows of one log."""

    head: Head | None = None
    records: dict[int, list[Record]] = field(default_factory=dict)
    """Log part -> its rows, sorted by `Record.last`."""
    files: dict[str, bytes] = field(default_factory=dict)


class Tables:
    """One database."""

    def __init__(self) -> None:
        self.logs: dict[str, LogTables] = {}
        self.steps = StepTables()

    def execute(self, statement: str, values: Values) -> Rows:
        """Execute a statement and return its rows. Raises `UnknownStatement`, or `step_tables.Failed` if rejected."""
        if (cluster_statement := _CLUSTER_STATEMENTS.get(statement)) is not None:
            return cluster_statement(self, values["log"].partition("/")[0], values)
        name = values.get("log", "")
        log = self.logs.get(name) or self.logs.setdefault(name, LogTables())
        return _implementation_of(statement)(log, self.steps, values)


def _heads(tables: Tables, cluster: str) -> dict[str, Head]:
    return {name: log.head for name, log in tables.logs.items() if log.head and name.startswith(f"{cluster}/")}


def _owners(tables: Tables, cluster: str, _values: Values) -> Rows:
    named = tables.logs.get(f"{cluster}/", LogTables()).files.get("cluster")
    ledger = tables.steps.ledgers.get(cluster)
    heads = _heads(tables, cluster).values()
    owners = [named.decode()] if named else sorted(ledger.fences if ledger else ())
    was_written = owners or any(head.commits for head in heads)
    return [(owners if was_written else None, max((head.format for head in heads), default=0))]


def _own(tables: Tables, cluster: str, values: Values) -> Rows:
    for name, head in _heads(tables, cluster).items():
        if head.format < DATA_FORMAT:
            tables.logs[name].head = head._replace(format=DATA_FORMAT)
    tables.logs.setdefault(f"{cluster}/", LogTables()).files.setdefault("cluster", values["owner"])
    return []


def _notes(tables: Tables, cluster: str, _values: Values) -> Rows:
    files = {name: tables.logs[name].files for name in sorted(_heads(tables, cluster))}
    return [(name, stored[database.LEFT_NAME]) for name, stored in files.items() if database.LEFT_NAME in stored]


def _delete_log(tables: Tables, _cluster: str, values: Values) -> Rows:
    log = tables.logs[values["gone"]]
    if log.files.get(database.LEFT_NAME) == values["note"]:
        del log.files[database.LEFT_NAME]
        if log.head and (log.head.incarnation, log.head.session) <= (values["incarnation"], values["session"]):
            log.head = None
            log.records = {}
            log.files.clear()
    return []


_CLUSTER_STATEMENTS: Final[dict[str, Callable[[Tables, str, Values], Rows]]] = {
    database._OWNERS.format(""): _owners,
    database._OWN: _own,
    erasure._LOGS: lambda tables, cluster, _: [(name,) for name in _heads(tables, cluster)],
    obsolete_logs._NOTES: _notes,
    obsolete_logs._DELETE: _delete_log,
}
"""Statements about all logs of a cluster."""
_Change: TypeAlias = "Callable[[LogTables, Values], object]"
_Statement: TypeAlias = "Callable[[LogTables, StepTables, Values], Rows]"


def _make(log: LogTables, values: Values) -> None:
    log.head = log.head or Head(values["n"])


def _take_over(log: LogTables, values: Values) -> None:
    head = log.head
    incarnation = values["incarnation"]
    session = values["session"]
    if head and head.writer == values["before"] and (head.incarnation, head.session) <= (incarnation, session):
        log.head = Head(head.format, values["writer"], incarnation, session, head.commits + 1, head.steps)


def may_commit(head: Head, values: Values) -> bool:
    """The ``allowed`` condition, which fences off replaced writers and duplicate commits."""
    return (head.writer, head.commits) == (values["writer"], values["commits"])


def _commit(changes: list[_Change], log: LogTables, steps: StepTables, values: Values, *, calls: bool) -> Rows:
    head = log.head
    if head is None or not may_commit(head, values):
        return []
    # Apply the step changes first, because nothing else may change if they raise.
    rows = (steps.change(values) or [(None,) * 7]) if calls else [(head.commits + 1,)]
    owner = values["incarnation"], values["session"]
    log.head = Head(head.format, head.writer, *owner, head.commits + 1, max(head.steps, values["steps"]))
    for change in changes:
        change(log, values)
    return [(*row, ROW_LOCATION) for row in rows]


def _insert(part: int, log: LogTables, values: Values) -> None:
    assert log.head is not None, "a commit has found it"
    first, last, checksum, data = (values[f"{name}{part}"] for name in ("first", "last", "checksum", "data"))
    rows = log.records.setdefault(part, [])
    rows.append(Record(first, last, log.head.commits, checksum, bytes(data)))
    rows.sort(key=lambda row: row.last)


def _delete_all(part: int, log: LogTables, _values: Values) -> None:
    log.records.pop(part, None)


def _delete_some(part: int, log: LogTables, values: Values) -> None:
    log.records[part] = [row for row in log.records.get(part, ()) if not values["first"] <= row.last <= values["last"]]


def _extents(log: LogTables, _values: Values) -> Rows:
    extents: Rows = [
        (part, min(row.first for row in rows), rows[-1].last + 1, sum(len(row.data) for row in rows))
        for part, rows in log.records.items()
        if rows
    ]
    if log.head and log.head.steps:
        extents.append((2, log.head.steps + 1, log.head.steps + 1, 0))
    return sorted(extents, key=lambda row: row[2])


def _page(log: LogTables, values: Values) -> Rows:
    rows = [row for row in log.records.get(values["part"], ()) if row.last > values["after"]][: values["rows"]]
    return first_bytes([(row.first, row.last, row.checksum, row.data) for row in rows], values["bytes"])


def _next_inputs(log: LogTables, values: Values) -> Rows:
    rows = [row for row in log.records.get(PartName.INPUTS, ()) if row.last > values["after"]]
    return [(row.first, row.last, row.checksum, row.data) for row in rows[:64]]


def _oldest(log: LogTables, values: Values) -> Rows:
    rows = [row for row in log.records.get(values["part"], ()) if values["first"] <= row.last < values["before"]]
    del rows[values["rows"] :]
    return [(rows[-1].last, sum(len(row.data) for row in rows)) if rows else (None, None)]


def _file(log: LogTables, values: Values) -> Rows:
    return [(log.files[values["name"]],)] if values["name"] in log.files else []


def _reading(read: Callable[[LogTables, Values], Rows], log: LogTables, _steps: StepTables, values: Values) -> Rows:
    return read(log, values)


def _changing(change: _Change, log: LogTables, _steps: StepTables, values: Values) -> Rows:
    change(log, values)
    return []


_FILES: Final = "FROM cleancut_files WHERE log = %(log)s AND name = %(name)s"
_READS: Final[dict[str, Callable[[LogTables, Values], Rows]]] = {
    "SELECT pg_is_in_recovery()": lambda *_: [(False,)],
    "SHOW transaction_isolation": lambda *_: [("read committed",)],
    f"SELECT {UNSAFE}": lambda *_: [("",)],
    f"SELECT EXISTS ({ASYNC_REPLICAS})": lambda *_: [(False,)],
    database._LATER_SCHEMAS: lambda *_: [],
    database._HEAD: lambda log, _: [(False, "", *(log.head[:5] if log.head else (None,) * 5), ROW_LOCATION)],
    log_rows._EXTENTS: _extents,
    log_rows._PAGE: _page,
    log_rows._OLDEST: _oldest,
    erasure._NEXT_INPUTS: _next_inputs,
    folder._NAMES: lambda log, values: [(name,) for name in log.files if name.startswith(values["prefix"])],
    f"SELECT data {_FILES}": _file,
    folder._HEAD: lambda log, values: [(data[: values["size"]],) for (data,) in _file(log, values)],
    f"SELECT EXISTS (SELECT {_FILES} AND data = %(data)b)": lambda log, values: [
        (log.files.get(values["name"]) == values["data"],)
    ],
}
_WRITES: Final[dict[str, _Change]] = {
    "INSERT INTO cleancut_logs (log, format) VALUES (%(log)s, %(n)s) ON CONFLICT DO NOTHING": _make,
    database._TAKE_OVER: _take_over,
    database._IS_BACK: lambda log, _: log.files.pop(database.LEFT_NAME, None),
}
_CHANGES: Final[dict[str, _Change]] = {
    f"{folder._INSERT}UPDATE SET data = excluded.data": lambda log, values: log.files.update(
        {values["name"]: bytes(values["data"])}
    ),
    f"{folder._INSERT}NOTHING": lambda log, values: log.files.setdefault(values["name"], bytes(values["data"])),
    folder._DELETE: lambda log, values: [log.files.pop(name, None) for name in values["names"]],
    **{
        text.format(part=int(part)): partial(change, int(part))
        for part in PartName
        for text, change in (
            (log_rows._INSERT, _insert),
            (log_rows._DELETE, _delete_all),
            (f"{log_rows._DELETE} AND last BETWEEN %(first)s AND %(last)s", _delete_some),
        )
    },
}
"""Statements that select from ``allowed``."""
_UNCHECKED: Final = "WITH allowed AS (SELECT %(log)s::text AS log) "
_ANSWERS: Final = {
    " SELECT commits, place FROM allowed": False,
    f" SELECT called.*, place FROM allowed LEFT JOIN {postgres_ledger._CALL} AS called ON true": True,
}
"""Final clause of a commit statement -> whether it calls the stored function that changes steps."""


@cache
def _implementation_of(statement: str) -> _Statement:
    if statement in _READS:
        return partial(_reading, _READS[statement])
    if statement in _WRITES:
        return partial(_changing, _WRITES[statement])
    if statement.startswith(_UNCHECKED) and (text := statement.removeprefix(_UNCHECKED)) in _CHANGES:
        return partial(_changing, _CHANGES[text])
    step_statement: Any = StepTables.make if statement == SCHEMA else step_tables.STATEMENTS.get(statement)
    if step_statement is not None:
        return lambda _, steps, values: step_statement(steps, values) or []
    for answer, calls in _ANSWERS.items():
        if statement.startswith(database._COMMIT) and statement.endswith(answer):
            before, *texts = re.split(r", change\d+ AS ", statement[len(database._COMMIT) : -len(answer)])
            if not before and all(text[1:-1] in _CHANGES for text in texts):
                return partial(_commit, [_CHANGES[text[1:-1]] for text in texts], calls=calls)
    raise UnknownStatement(statement)
