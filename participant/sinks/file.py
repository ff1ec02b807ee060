"""A sink that appends outputs to a file, exactly once and in order despite crashes. Stale writers are fenced.

The index of ``out.jsonl`` is ``out.jsonl.cleancut``, a SQLite database with the deduplication tokens, the fence, and
the file's *end* (its committed length). A batch is one index transaction: take the lock, check the fence, write the
mark (see `file_mark`), write the lines after the end, sync them, record the tokens and the new end, commit.

    * A crash before the commit leaves a torn tail. The next writer truncates it, and the batch is redelivered.
    * After a crash following the commit, the batch is also redelivered, and its tokens identify it as a duplicate.
    * The lock is held for the whole transaction, so two processes never write at once. A process that is stopped
      (SIGSTOP) in those milliseconds keeps the lock. The next writer or fence update then waits, and reports why.
    * A file that is shorter than its end has lost outputs. That is an error, and nothing is written.
    * So is a file that somebody has edited. A tail of unknown origin is moved to ``out.jsonl.cut``.

Readers that must not see a torn tail read up to `end_of`.

The code here blocks, so it runs in the sink's own thread.
"""

from __future__ import annotations

import logging
import os
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

from participant.machine.outbox import Receipt
from participant.sinks.base import BatchRefused, SinkError, SinkOutput
from participant.sinks.file_mark import MARK_SUFFIX, Verdict, judge, write_mark
from participant.sinks.table_sink import TableSink
from participant.sinks.tables import Tables
from protocol.errors import FencedError
from protocol.outages import is_outage
from protocol.outputs.output import FencingToken
from protocol.settings import read_path
from protocol.system.failpoints import fp
from protocol.system.fsync import sync, sync_file
from protocol.values.finite_json import finite_json

if TYPE_CHECKING:
    from protocol.outputs.sql_fence import Cursor

log = logging.getLogger("cleancut.participant")

_T = TypeVar("_T")

INDEX_SUFFIX: Final = ".cleancut"
CUT_SUFFIX: Final = ".cut"
LOCK_SECONDS: Final = 5.0
"""Another process's transaction takes milliseconds; one that takes longer hangs or is stopped."""
_OPEN_FLAGS: Final = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC


def json_line(output: SinkOutput) -> bytes:
    """The payload as one line of JSON."""
    return finite_json(output.value) + b"\n"


class FileSink(TableSink):
    """Appends each output to a file exactly once, using a SQLite index beside the file.

    Args:
        name: The sink's name, unique in the cluster.
        path: The file. Its folder must exist.
        encode: Output -> the bytes to append; default: a line of JSON.
        adopt: Take over a file that has content and no index. Without this setting that is an error: the index may have
            been lost, and then nobody knows which outputs are in the file. It also accepts an edit that has not
            shortened the file.
    """

    def __init__(
        self,
        name: str,
        path: str | Path,
        *,
        encode: Callable[[SinkOutput], bytes] = json_line,
        adopt: bool = False,
    ) -> None:
        super().__init__(name)
        self.path = str(read_path(f"path of sink {name}", path))
        self._encode = encode
        self._adopt = adopt
        self._tables = Tables("cleancut")
        self._index: sqlite3.Connection | None = None
        self._file = -1
        self._mark = -1

    async def open(self, writer: FencingToken) -> None:
        """See `Sink`. Cuts a torn tail off."""
        self._cluster = writer.cluster
        await self._run(lambda cursor: self._admit(cursor, writer))

    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        def take(cursor: Cursor) -> list[Receipt]:
            return self._tables.take(cursor, self.name, writer, outputs, self._append)

        return await self._run(take)

    # --- in the thread ------------------------------------------------------------------------------------------------

    def _admit(self, cursor: Cursor, writer: FencingToken) -> None:
        self._tables.admit(cursor, self.name, writer)
        self._cut_torn_tail(cursor)

    def _append(self, cursor: Cursor, outputs: list[SinkOutput]) -> None:
        end = self._cut_torn_tail(cursor)
        try:
            batch = b"".join(map(self._encode, outputs))
        except Exception as error:
            # DB-API's name for a database that is locked or down. Those errors are no `OSError`.
            is_database_down = any(base.__name__ == "OperationalError" for base in type(error).__mro__)
            failure = SinkError if is_database_down or is_outage(error) else BatchRefused
            raise failure(self.name, f"cannot encode an output: {type(error).__name__}: {error}") from error
        write_mark(self._mark, self._file, end, batch)
        data = memoryview(batch)
        offset = end
        while data:
            written = os.pwrite(self._file, data, offset)
            data = data[written:]
            offset = offset + written
            fp("sink.file_written")
        # Sync before the index commits, so that the recorded end never exceeds the durable data.
        sync_file(self._file)
        fp("sink.file_synced")
        cursor.execute("UPDATE cleancut_file SET end_at = ? WHERE sink = ?", (offset, self.name))

    def _cut_torn_tail(self, cursor: Cursor) -> int:
        """Truncate the file to its committed length, and return that. The transaction must hold the lock.

        Raises:
            SinkError: The file is shorter than its end, or was edited.
        """
        self._follow_replacement()
        cursor.execute("SELECT end_at FROM cleancut_file WHERE sink = ?", (self.name,))
        row = cursor.fetchone()
        size = os.fstat(self._file).st_size
        if row is None:
            if size and not self._adopt:
                raise SinkError(
                    self.name,
                    f"{self.path} has {size} bytes and no index; move it away, or pass adopt=True",
                )
            cursor.execute("INSERT INTO cleancut_file (sink, end_at) VALUES (?, ?)", (self.name, size))
            write_mark(self._mark, self._file, size)
            return size
        end = int(row[0])
        if size < end:
            raise SinkError(
                self.name,
                f"{self.path} has {size} bytes and had {end}: outputs were lost from it, so the next ones wait. Put "
                f"its content back. Or begin a new file: stop, and move it away with all of {self.path}{INDEX_SUFFIX}*",
            )
        verdict = judge(self._mark, self._file, end, size, has_lines=self._encode is json_line)
        if verdict is Verdict.INTACT:
            return end
        if verdict is Verdict.EDITED:
            if not self._adopt:
                raise SinkError(
                    self.name,
                    f"{self.path} was changed by something else, so the outputs wait. Undo the change, or start once "
                    "with adopt=True to append to the file as it is",
                )
            cursor.execute("UPDATE cleancut_file SET end_at = ? WHERE sink = ?", (size, self.name))
            return size
        if verdict is Verdict.UNKNOWN and size > end:
            self._keep_tail(end)
        os.ftruncate(self._file, end)
        sync_file(self._file)  # otherwise a power failure could bring back a tail that the new mark does not cover
        write_mark(self._mark, self._file, end)
        return end

    def _follow_replacement(self) -> None:
        """Most editors save a new file under the old name. Outputs must not go to the one that they have deleted."""
        current = os.open(self.path, _OPEN_FLAGS, 0o644)
        os.close(self._file)
        self._file = current

    def _keep_tail(self, end: int) -> None:
        kept = self.path + CUT_SUFFIX
        mode = os.fstat(self._file).st_mode & 0o777
        with (
            open(self._file, "rb", closefd=False) as source,
            open(kept, "ab", opener=partial(os.open, mode=mode)) as target,
        ):
            source.seek(end)
            shutil.copyfileobj(source, target)
            target.flush()
            sync_file(target.fileno())
        sync(os.path.dirname(kept) or ".")
        log.warning("sink %s: the end of %s was not committed, and is moved to %s", self.name, self.path, kept)

    def _transact(self, work: Callable[[Cursor], _T]) -> _T:
        try:
            index = self._opened()
            result = work(index.cursor())
            fp("sink.file_indexed")
            index.commit()
            fp("sink.file_committed")
        except FencedError:
            self._drop()
            raise
        except SinkError:
            self._drop()
            raise
        except sqlite3.OperationalError as error:
            self._drop()
            if "locked" in str(error):
                reason = f"another process has held the lock of {self.path} for {LOCK_SECONDS:.0f} s; is one stopped?"
                raise SinkError(self.name, reason) from error
            raise SinkError(self.name, f"{self.path}{INDEX_SUFFIX}: {error}") from error
        except (OSError, sqlite3.Error) as error:
            # After a failed fsync the disk contents are unknown, so reopen both files and truncate the tail.
            self._drop()
            raise SinkError(self.name, f"{self.path}: {error}") from error
        except Exception as error:
            self._drop()
            raise SinkError(self.name, f"{type(error).__name__}: {error}") from error
        return result

    def _opened(self) -> sqlite3.Connection:
        if self._index is not None:
            return self._index
        try:
            self._file = os.open(self.path, _OPEN_FLAGS, 0o644)
            self._mark = os.open(self.path + MARK_SUFFIX, _OPEN_FLAGS, 0o644)
            self._index = index = sqlite3.connect(
                self.path + INDEX_SUFFIX, timeout=LOCK_SECONDS, check_same_thread=False
            )
            _use_rollback_journal(index)
            index.execute("PRAGMA fullfsync = ON")
            index.execute("PRAGMA synchronous = FULL")
            self._tables.create(index.cursor())
            index.execute(
                "CREATE TABLE IF NOT EXISTS cleancut_file (sink VARCHAR(64) PRIMARY KEY, end_at BIGINT NOT NULL)"
            )
            index.commit()
            sync(os.path.dirname(self.path) or ".")
        except BaseException:
            self._drop()
            raise
        return index

    def _drop(self) -> None:
        index = self._index
        self._index = None
        if index is not None:
            index.close()
        files = self._file, self._mark
        self._file = self._mark = -1
        for file in files:
            if file >= 0:
                os.close(file)


def _use_rollback_journal(index: sqlite3.Connection) -> None:
    """WAL needs shared memory. That fails on network file systems, and for readers who may not write."""
    try:
        index.execute("PRAGMA journal_mode = TRUNCATE").fetchone()
    except sqlite3.OperationalError:
        # A process of an earlier version has the index open in WAL mode. A later start changes the mode.
        if index.execute("PRAGMA journal_mode").fetchone()[0] != "wal":
            raise


def end_of(path: str | Path, name: str) -> int:
    """Return the committed length of a sink's file. Everything before that offset is permanent.

    Args:
        path: The file.
        name: The sink's name.
    """
    # With "rw" SQLite undoes the transaction of a writer that has crashed. If it may not write, it only reads.
    uri = f"{read_path('path', path).absolute().as_uri()}{INDEX_SUFFIX}?mode=rw"
    with closing(sqlite3.connect(uri, uri=True, timeout=LOCK_SECONDS)) as index:
        row = index.execute("SELECT end_at FROM cleancut_file WHERE sink = ?", (name,)).fetchone()
        return 0 if row is None else int(row[0])
