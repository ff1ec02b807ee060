"""An in-memory model of the effect ledger's PostgreSQL tables, ``cleancut_ledgers`` and ``cleancut_steps``.

`simulations.world.storage.tables` looks statements up in `STATEMENTS` by their exact text. A *token* is a step id. A
*fence* is the newest incarnation that has opened the ledger; changes from older ones are rejected. A *gap* is a period
whose step records may have been lost.
"""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import msgspec

from participant.effects.entries import Entry
from participant.runtime.persistence.postgres import database, step_rows
from participant.runtime.persistence.postgres.step_rows import Change
from protocol.limits import MIB

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# ruff: noqa: SLF001, S608 - the texts of the product's statements are the keys here

Values: TypeAlias = dict[str, Any]
Rows: TypeAlias = list[tuple[Any, ...]]
REFUSED: Final = "the effect ledger refuses"
"""Marks the error for a rejected step outcome, unless an operator had settled the step. An oracle matches this text."""


class Failed(Exception):
    """A statement has failed."""


class Step(NamedTuple):
    """A row of ``cleancut_steps``.

    `lasts` is the step's retention class. `closed_after` and `closed_in` are the epoch and incarnation at which it was
    closed; `closed_after` is -1 while it is open. `data` is the encoded `Entry`.
    """

    token: str
    version: int
    kind: str
    state: str
    agent: str
    lasts: int
    moved: bool
    claimed_at: int
    closed_after: int
    closed_in: int
    checksum: int
    data: bytes

    @property
    def sent(self) -> tuple[Any, ...]:
        """The columns that a reader gets."""
        return self.version, self.closed_after, self.closed_in, self.checksum, self.data

    @property
    def rank(self) -> tuple[int, int]:
        """Precedence when an imported row has the same step id as an existing one: the higher rank wins."""
        return {"released": 0, "done": 2, "failed": 2, "result-lost": 2}.get(self.state, 1), self.claimed_at


@dataclass
class Ledger:
    """A row of ``cleancut_ledgers``."""

    names: list[str]
    fences: dict[str, int] = field(default_factory=dict)
    gap: str = ""


class StepTables:
    """The steps of all clusters. Each method is one statement."""

    def __init__(self) -> None:
        self.made = False
        self.ledgers: dict[str, Ledger] = {}
        """Cluster name -> its ledger row."""
        self.rows: dict[str, dict[str, Step]] = {}
        """Cluster identity -> step id -> row."""

    def make(self, _values: Values) -> None:
        """Create the tables."""
        self.made = True

    def _cluster_ledgers(self, values: Values) -> list[Ledger]:
        ledger = self.ledgers.get(_cluster(values))
        return [] if ledger is None else [ledger]

    def _rows_of(self, values: Values) -> dict[str, Step]:
        return self.rows.get(values["ledger"], {})

    def _name(self, values: Values) -> None:
        self.ledgers.setdefault(_cluster(values), Ledger([values["name"]]))

    def _add_name(self, values: Values) -> None:
        for ledger in self._cluster_ledgers(values):
            ledger.names.append(values["name"])

    def _close_gap(self, values: Values) -> None:
        for ledger in self._cluster_ledgers(values):
            ledger.gap = "" if ledger.gap in values["names"] else ledger.gap

    def _record_gap(self, values: Values) -> Rows:
        gaps: Rows = [(ledger.gap,) for ledger in self._cluster_ledgers(values)]
        if gaps != [("",)]:
            return gaps
        (ledger,) = self._cluster_ledgers(values)
        ledger.gap = values["gap"]
        for name in ledger.fences:
            self.rows[name] = {token: row for token, row in self.rows[name].items() if row.state != "released"}
        return [(ledger.gap,), *gaps]

    def _count(self, values: Values) -> Rows:
        closed = (row for row in self._rows_of(values).values() if _is_closed(row, values))
        return [(sum(row.kind == "step" and row.state != "released" for row in closed),)]

    def _add(self, values: Values) -> None:
        rows = self.rows.setdefault(values["ledger"], {})
        for columns in json.loads(values["rows"]):
            new = Step(**columns)._replace(data=base64.b64decode(columns["data"]))
            old = rows.get(new.token, new)
            after = old.closed_after, new.closed_after
            rows[new.token] = (new if new.rank > old.rank else old)._replace(
                kind=old.kind,
                lasts=max(old.lasts, new.lasts),
                closed_in=max(old.closed_in, new.closed_in),
                closed_after=-1 if -1 in after else max(after),
            )

    def _page(self, values: Values, *, fits: _Condition, key: list[str], down: bool, later: bool) -> Rows:
        matches = [
            (tuple(getattr(row, name) for name in key), row)
            for row in self._rows_of(values).values()
            if fits(row, values)
        ]
        if later:
            last = tuple(values[name] for name in key)
            matches = [(position, row) for position, row in matches if (position < last if down else position > last)]
        return first_bytes(
            [position + row.sent for position, row in sorted(matches, reverse=down)[: values["rows"]]], 8 * MIB
        )

    def change(self, values: Values) -> Rows:
        """Model the stored function ``cleancut_change_steps``. If it raises `Failed`, nothing has changed."""
        (ledger,) = self._cluster_ledgers(values)
        name = values["ledger"]
        # Work on copies and store them at the end, so that the function is atomic like a transaction.
        rows = dict(self._rows_of(values))
        fence = ledger.fences.get(name, 0)
        answers: Rows = []
        columns: tuple[Any, ...] = (None, None, None)  # the function does not clear these between two changes
        for number, change in enumerate(msgspec.json.decode(values["changes"], type=list[Change])):
            outcome = amount = data = None
            if change.incarnation < fence:
                outcome = "fenced"
                amount = fence
            elif change.what in {"put", "end"}:
                if not _put(rows, change, values["entries"]):
                    existing = rows.get(change.token or "")
                    amount, *rest, data = (None,) * 5 if existing is None else existing.sent
                    outcome = "other" if amount != change.version else None
                    columns = tuple(rest)
                if outcome is None and change.expected is None and change.kind == "step" and ledger.gap:
                    outcome = "gap"
                    data = ledger.gap.encode()
            elif change.what == "open":
                fence = change.incarnation
            elif change.what in {"close", "spare"}:
                _mark(rows, change)
            else:
                outcome = "count"
                amount = _sweep(rows, change)
            if change.what == "end" and outcome is not None:
                raise Failed(f"step {change.token} {_rejection_reason(outcome, rows.get(change.token or ''))}")
            if outcome is not None:
                answers.append((number, outcome, amount, *columns, data))
        self.rows[name] = rows
        if fence:
            ledger.fences[name] = fence
        return answers


def _rejection_reason(outcome: str, row: Step | None) -> str:
    """Explain why a step's outcome was rejected. The real server has one message, but the oracle needs the cause."""
    if outcome == "fenced":
        return f"has ended in an incarnation that {REFUSED}"
    if row is not None and msgspec.msgpack.decode(row.data, type=Entry).settled:
        return "was settled"
    return f"has changed, and {REFUSED} its end, although nobody has settled it"


def _put(rows: dict[str, Step], change: Any, entries: bytes) -> bool:  # noqa: ANN401 - a `Change` with all columns
    old = rows.get(change.token)
    if change.expected != (None if old is None else old.version):
        return False
    new = Step(
        **{name: getattr(change, name) for name in Step._fields if not name.startswith("closed_")},
        closed_after=-1,
        closed_in=0,
    )._replace(data=bytes(entries[change.at - 1 : change.at - 1 + change.size]))
    rows[change.token] = (
        new
        if old is None
        else new._replace(
            kind=old.kind,
            lasts=max(old.lasts, new.lasts),
            closed_after=-1 if change.reopens else old.closed_after,
            closed_in=old.closed_in,
        )
    )
    return True


def _mark(rows: dict[str, Step], change: Any) -> None:  # noqa: ANN401 - a `Change` with the columns of its kind
    closed = {"closed_after": change.epoch, "closed_in": change.incarnation}
    for token in change.tokens:
        if token in rows:
            rows[token] = rows[token]._replace(**closed if change.what == "close" else {"lasts": change.lasts})


def _sweep(rows: dict[str, Step], change: Any) -> int:  # noqa: ANN401 - as above
    if change.what == "reopen":
        matches = [
            row for row in rows.values() if row.closed_after >= change.epoch and row.closed_in < change.incarnation
        ]
        rows.update((row.token, row._replace(closed_after=-1)) for row in matches[: change.most])
    else:
        matches = [row for row in rows.values() if row.lasts <= change.lasts and 0 <= row.closed_after < change.epoch]
        for row in matches[: change.most]:
            del rows[row.token]
    return len(matches[: change.most])


def first_bytes(rows: Rows, limit: int) -> Rows:
    """Return leading rows until their payloads (the last column) reach `limit` bytes."""
    total = 0
    for number, row in enumerate(rows):
        if total >= limit:
            return rows[:number]
        total += len(row[-1])
    return rows


def _cluster(values: Values) -> str:
    return str(values["log"]).partition("/")[0]


def _is_closed(row: Step, values: Values) -> bool:
    return bool(values["first"] <= row.closed_after <= values["last"])


def _is_closed_and_lasts(lasts: int, row: Step, values: Values) -> bool:
    return row.lasts == lasts and _is_closed(row, values)


_Condition: TypeAlias = "Callable[[Step, Values], bool]"
_Statement: TypeAlias = "Callable[[StepTables, Values], Rows | None]"
_SEARCHES: Final[dict[str, tuple[str, _Condition]]] = {
    "true": ("", lambda *_: True),
    "state = 'claimed' AND NOT (kind = 'question' AND lasts = 2 AND closed_after >= 0)": (
        "",
        lambda row, _: (
            row.state == "claimed" and not (row.kind == "question" and row.lasts == 2 and row.closed_after >= 0)
        ),
    ),
    "moved": ("", lambda row, _: row.moved),
    **{
        f"lasts = {lasts} AND {step_rows._CLOSED}": ("closed_after", partial(_is_closed_and_lasts, lasts))
        for lasts in range(3)
    },
    "claimed_at <= %(until)s": ("claimed_at", lambda row, values: row.claimed_at <= values["until"]),
    "claimed_at <= %(until)s AND convert_to(agent, 'UTF8') IN (%(agent)s, %(ascii)s)": (
        "claimed_at",
        lambda row, values: (
            row.claimed_at <= values["until"] and row.agent.encode() in {values["agent"], values["ascii"]}
        ),
    ),
}
"""SQL condition -> (column to sort by before the step id, equivalent Python predicate)."""


def _pages() -> Iterator[tuple[str, _Statement]]:
    """The statements for the first page of each search, and for its later ones."""
    for where, (sort_column, predicate) in _SEARCHES.items():
        key = [sort_column, "token"] if sort_column else ["token"]
        descending = sort_column == "claimed_at"
        names = ", ".join(key)
        order = ", ".join(f"{column} DESC" if descending else column for column in key)
        placeholders = ", ".join(f"%({column})s" for column in key)
        comparison = "<" if descending else ">"
        after = f" AND ({names}) {comparison} ({placeholders})"
        for later in ("", after):
            page = partial(StepTables._page, fits=predicate, key=key, down=descending, later=bool(later))
            yield step_rows._PAGE.format(key=names, order=order, where=where + later), page


_OUR_LEDGER: Final = database._OUR_LEDGER
STATEMENTS: Final[dict[str, _Statement]] = {
    "SELECT to_regclass('cleancut_ledgers') IS NULL": lambda tables, _: [(not tables.made,)],
    "SELECT 1 FROM cleancut_ledgers WHERE fences ? %(ledger)s": lambda tables, values: [
        (1,) for ledger in tables.ledgers.values() if values["ledger"] in ledger.fences
    ],
    f"SELECT names FROM cleancut_ledgers WHERE {_OUR_LEDGER}": lambda tables, values: [
        (list(ledger.names),) for ledger in tables._cluster_ledgers(values)
    ],
    "INSERT INTO cleancut_ledgers VALUES (split_part(%(log)s, '/', 1), ARRAY[%(name)s]) ON CONFLICT DO NOTHING": (
        StepTables._name
    ),
    f"UPDATE cleancut_ledgers SET names = names || %(name)s::text WHERE {_OUR_LEDGER}": StepTables._add_name,
    database._LOSSES: lambda tables, values: [
        (next((ledger.gap for ledger in tables._cluster_ledgers(values)), None), False)
    ],
    f"UPDATE cleancut_ledgers SET gap = '' WHERE {_OUR_LEDGER} AND gap = ANY(%(names)s)": StepTables._close_gap,
    database._GAP: StepTables._record_gap,
    f"SELECT {step_rows._COLUMNS} {step_rows._OURS} AND token = %(token)s": lambda tables, values: [
        row.sent for row in [tables._rows_of(values).get(values["token"])] if row is not None
    ],
    f"SELECT count(*) {step_rows._OURS} AND lasts IN (0, 1, 2) AND {step_rows._CLOSED} AND kind = 'step' "
    "AND state <> 'released'": StepTables._count,
    step_rows._ADD: StepTables._add,
    **dict(_pages()),
}
"""SQL text -> its implementation."""
