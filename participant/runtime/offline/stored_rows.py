"""Presents a cluster's logs in PostgreSQL like local folders, for offline commands. It neither writes nor fences."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant.effects.ledger import EffectLedger
from participant.logs.parts import PartName
from participant.runtime.persistence.postgres.database import OF_CLUSTER, Database
from participant.runtime.persistence.postgres.log_rows import LogRows
from participant.runtime.persistence.postgres.step_rows import StepRows
from protocol.restore.last_program import PROGRAM_NAME, LastProgram

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.logs.segment import Batch

# ruff: noqa: S608 - statements are made of constants

_NAMES: Final = f"SELECT split_part(log, '/', 2) FROM cleancut_logs WHERE {OF_CLUSTER} AND commits > 0"
_PROGRAMS: Final = f"""
SELECT data FROM cleancut_files JOIN cleancut_logs USING (log) WHERE name = %(name)s AND {OF_CLUSTER} AND commits > 0
ORDER BY session"""


class StoredRows:
    """Acts like the `Path` of the folder with all logs; ``rows / id`` selects one participant. All methods block.

    Unlike folders, all participants have one effect ledger.
    """

    def __init__(self, database: Database, cluster: str, identity: str, name: str = "") -> None:
        self._database = database
        self._cluster = cluster
        self._identity = identity
        self.name = name
        self.where = database.where + name
        self.lock = database.lock
        self.close = database.close
        self.steps = StepRows(database, identity)

    @classmethod
    def open(cls, url: str, cluster: str) -> StoredRows:
        """Open a cluster's logs. The tables may be missing if its first worker exited early."""
        database = Database(url, f"{cluster}/", reads_only=True)
        has_tables = database.run("SELECT to_regclass('cleancut_steps') IS NOT NULL")[0][0]
        return cls(database, cluster, next(iter((has_tables and database.owners()[0]) or ()), ""))

    def __truediv__(self, name: str) -> StoredRows:
        return StoredRows(self._database, self._cluster, self._identity, name)

    def __str__(self) -> str:
        return self.where

    def is_dir(self) -> bool:
        """Whether there is any log."""
        return bool(self._identity)

    def run(self, statement: str, **values: object) -> list[tuple[Any, ...]]:
        """As `Database.run`, for this participant's log."""
        return self._database.run(statement, log=f"{self._cluster}/{self.name}", **values)

    def participants(self) -> list[StoredRows]:
        """List the participants that have a log."""
        return [self / name for (name,) in sorted(self.run(_NAMES)) if name] if self.is_dir() else []

    def get(self, name: str) -> bytes | None:
        """A file beside the log."""
        rows = self.run("SELECT data FROM cleancut_files WHERE log = %(log)s AND name = %(name)s", name=name)
        return rows[0][0] if rows else None

    def last_program(self) -> LastProgram | None:
        """Merge all workers' program descriptions. For each kind and agent, the newest wins."""
        rows = self.run(_PROGRAMS, name=PROGRAM_NAME) if self.is_dir() else []
        programs = [msgspec.json.decode(data, type=LastProgram) for (data,) in rows]
        if not programs:
            return None
        newest = {code.kind: (code, program.history) for program in programs for code in program.codes}
        return LastProgram(
            codes=tuple(code for code, _ in newest.values()),
            here={agent: host for program in programs for agent, host in program.here.items()},
            hosts=tuple(sorted({kind for program in programs for kind in program.hosts})),
            history={kind: history[kind] for kind, (_, history) in newest.items() if kind in history},
        )

    def open_effects(self) -> EffectLedger:
        """The entries of turns that have not ended. The others stay in `steps`, as in an archive."""
        ledger = EffectLedger()
        ledger.entries.update((entry.token, entry) for entry in chain(self.steps.closed(-1, -1), self.steps.claimed()))
        return ledger


class RowRecords:
    """One part of a participant's log."""

    def __init__(self, own: StoredRows, part: PartName) -> None:
        self.where = own.where
        self._part = part
        self.log = LogRows(cast("Database", own), take_over=lambda _: None)
        self.log.open()

    def batches(self) -> Iterable[Batch]:
        """Return all retained batches."""
        return self.log.read(self._part, self.log.extent(self._part).first - 1)

    def newest_first(self, before: int) -> Iterator[Iterable[Batch]]:
        """Rows have no segments, so all batches come as one."""
        del before
        yield self.batches()
