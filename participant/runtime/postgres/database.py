"""One participant's connection to PostgreSQL, and the row that says who writes its log.

Rules:
    * Each transaction is one statement. So a host that freezes holds no lock, and a pooler may change the server's
      connection at any time.
    * Each commit of the writer compares and raises a counter in that row. A commit whose answer was lost is sent again: the
      counter lets only one of the two count. A lower counter shows a database that has lost commits.
    * A process that has lost the log never gets it back.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from typing import Any, Final, NamedTuple

import psycopg
from psycopg.conninfo import conninfo_to_dict

from participant.logs.parts import Life
from protocol.errors import ConfigError, FencedError, StoreError
from protocol.system.disk_space import DiskSpace

log = logging.getLogger("cleancut.participant.log")

FORMAT: Final = 1
_RETRY_SECONDS: Final = 0.2
_DEFAULTS: Final = {
    "application_name": "cleancut",
    "connect_timeout": "10",
    # A server that has vanished is given up after about 15 s, and not after the system's hours.
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "5",
    "tcp_user_timeout": "15000",
}
_TABLES: Final = """
DO $$ BEGIN
  IF to_regclass('cleancut_logs') IS NULL THEN
    PERFORM pg_advisory_xact_lock(hashtext('cleancut_logs'));
    CREATE TABLE IF NOT EXISTS cleancut_logs (
      log text PRIMARY KEY, format integer NOT NULL, writer text NOT NULL DEFAULT '',
      incarnation bigint NOT NULL DEFAULT 0, session bigint NOT NULL DEFAULT 0, commits bigint NOT NULL DEFAULT 0
    ) WITH (fillfactor = 10);
    CREATE TABLE IF NOT EXISTS cleancut_records (
      log text, part smallint, first bigint NOT NULL, last bigint, commit bigint, checksum bigint NOT NULL,
      data bytea NOT NULL, PRIMARY KEY (log, part, last, commit)
    );
    CREATE TABLE IF NOT EXISTS cleancut_files (log text, name text, data bytea NOT NULL, PRIMARY KEY (log, name));
  END IF;
END $$"""
_UNSAFE: Final = """CASE WHEN current_setting('fsync') = 'off' THEN 'fsync'
  WHEN current_setting('synchronous_commit') = 'off' THEN 'synchronous_commit' ELSE '' END"""
_COMMIT: Final = f"""
WITH allowed AS (
  UPDATE cleancut_logs SET commits = commits + 1, incarnation = %(incarnation)s, session = %(session)s
  WHERE log = %(log)s AND writer = %(writer)s AND commits = %(commits)s AND {_UNSAFE} = '' RETURNING log, commits
)"""  # noqa: S608 - made of constants
_TAKE_OVER: Final = """
UPDATE cleancut_logs SET commits = commits + 1, writer = %(writer)s, incarnation = %(incarnation)s, session = %(session)s
WHERE log = %(log)s AND writer = %(before)s AND (incarnation, session) <= (%(incarnation)s, %(session)s)"""
_HEAD: Final = f"""
SELECT pg_is_in_recovery(), {_UNSAFE}, format, writer, incarnation, session, commits
FROM (SELECT) AS one LEFT JOIN cleancut_logs ON log = %(log)s"""  # noqa: S608 - made of constants


class _Head(NamedTuple):
    """The row of one log."""

    writer: str
    """Names the process; "": there was none."""
    life: Life
    commits: int


class _Standby(psycopg.OperationalError):
    def __init__(self) -> None:
        super().__init__("it is a standby, which may lack commits: name the primary")


class Outage(DiskSpace):
    """To the participant, a database that is away is a disk that fails: writes wait, and it reports that."""

    reason = ""
    """Why a statement waits now; "": none does."""

    @property
    def lacking(self) -> str:
        """See `DiskSpace.lacking`."""
        return self.reason or super().lacking

    def wait(self, where: str, reason: str) -> bool:
        """Pause before the next attempt. False: there is none, since the participant starts or ends."""
        if not self.may_wait:
            return False
        if not self.reason:
            log.warning("%s cannot be written, and the participant waits for it: %s", where, reason)
        self.reason = f"{where}: {reason}"
        time.sleep(_RETRY_SECONDS)
        return self._still_waits(where)


class Database:
    """Any thread may use it. All methods block, wait while the server is away, and raise `StoreError`.

    Args:
        url: The setting ``log``.
        name: Of the log, among those in the database.

    Raises:
        ConfigError: The URL is wrong, or the server would lose commits.
        StoreError: The server cannot be reached, or refuses us.
    """

    def __init__(self, url: str, name: str) -> None:
        self._options = _options_of(url)
        host, port, database = (self._options.get(each, "") for each in ("host", "port", "dbname"))
        self.where = f"postgresql://{host}{':' if port else ''}{port}/{database}#{name}"
        """For messages; it has no password."""
        self.outage = Outage()
        self.lock = threading.RLock()
        """Held during each statement."""
        self._name = name
        self._writer = secrets.token_hex(16)
        self._connection: psycopg.Connection[tuple[Any, ...]] | None = None
        self._life: Life | None = None
        self._commits = 0
        self._failure: StoreError | FencedError | None = None
        self._closed = False
        try:
            self._prepare()
        except BaseException:
            self.close()
            raise

    def _prepare(self) -> None:
        if unsafe := self.run(f"SELECT {_UNSAFE}")[0][0]:
            raise ConfigError("log", f"{self.where}: {_loses_commits(unsafe)}")
        self.run(_TABLES)
        self.run("INSERT INTO cleancut_logs (log, format) VALUES (%(log)s, %(n)s) ON CONFLICT DO NOTHING", n=FORMAT)
        self._head()

    def run(self, statement: str, **values: object) -> list[tuple[Any, ...]]:
        """The rows of a statement that may run twice. ``%(log)s`` in it is the log's name."""
        with self.lock:
            if self._closed:
                raise StoreError("open", self.where, "the log is closed")
            try:
                while True:
                    was_open = self._connection is not None
                    try:
                        rows = self._attempt(statement, {"log": self._name, **values})
                    except psycopg.Error as error:
                        self._disconnect()
                        reason = self._without_password(error)
                        # A server or pooler may have closed an idle connection. That is no outage.
                        if not (_may_pass(error) and (was_open or self.outage.wait(self.where, reason))):
                            raise StoreError("open", self.where, reason, definite=False) from None
                    else:
                        if self.outage.reason:
                            log.warning("%s can be written again", self.where)
                        return rows
            finally:
                self.outage.reason = ""

    def _attempt(self, statement: str, values: dict[str, object]) -> list[tuple[Any, ...]]:
        if self._connection is None:
            self._connection = psycopg.connect(autocommit=True, prepare_threshold=None, **self._options)
            if self._connection.execute("SELECT pg_is_in_recovery()").fetchall()[0][0]:
                raise _Standby
        cursor = self._connection.execute(statement.encode(), values, binary=True)
        rows = [] if cursor.description is None else cursor.fetchall()
        if statement is _HEAD and rows[0][0]:
            raise _Standby  # a pooler has changed the server behind this connection
        return rows

    def _without_password(self, error: psycopg.Error) -> str:
        text, password = str(error), self._options.get("password")
        return " ".join((text.replace(password, "***") if password else text).split())

    def _head(self) -> _Head:
        _, unsafe, version, writer, incarnation, session, commits = self.run(_HEAD)[0]
        if unsafe:
            raise StoreError("put", self.where, _loses_commits(unsafe))
        if version is None or commits < self._commits + (self._life is not None and writer != self._writer):
            raise StoreError(
                "put",
                self.where,
                f"the database has come back older: it had confirmed commit {self._commits} of this log, and has lost it. "
                "Bring the server with the newest commits back before this participant starts again",
            )
        if version != FORMAT:
            raise StoreError("open", self.where, f"its format is {version}, and this version reads {FORMAT}: upgrade")
        return _Head(writer, Life(incarnation, session), commits)

    # --- the writer ---------------------------------------------------------------------------------------------------

    @property
    def taken_over(self) -> bool:
        """Whether this process is the writer, or was."""
        return self._life is not None

    def highest(self) -> Life | None:
        """The newest process that has been the writer; None: there was none."""
        with self.lock:
            head = self._head()
        return head.life if head.writer else None

    def take_over(self, life: Life) -> None:
        """Become the writer. The same process may call this again. Raises `FencedError` if a newer one is."""
        with self.lock:
            while self._life is None:
                head = self._head()
                if head.writer == self._writer:
                    self._life, self._commits = head.life, head.commits
                elif head.life > life:
                    raise _fenced(self.where, life, head.life)
                else:
                    self.run(_TAKE_OVER, writer=self._writer, before=head.writer, **life._asdict())
            self._life = max(life, self._life)
            self.commit()

    def check(self) -> None:
        """Raise `FencedError` if another process has become the writer."""
        with self.lock:
            if self._failure is not None:
                raise self._failure
            self._own_head()

    def _own_head(self) -> _Head:
        assert self._life is not None, "taken over before"
        head = self._head()
        if head.writer != self._writer:
            raise _fenced(self.where, self._life, head.life)
        return head

    def commit(self, *changes: str, **values: object) -> None:
        """Make changes exactly once, all or none, if this process is the writer. Otherwise raise `FencedError`.

        Each change is a statement that selects from ``allowed``. That has one row (``log``, ``commits``) or none.
        """
        with self.lock:
            if self._failure is not None:
                raise self._failure
            try:
                self._commit(changes, values)
            except (StoreError, FencedError) as error:
                # It may yet be committed. The next one would then take its count for its own.
                self._failure = error
                raise

    def _commit(self, changes: tuple[str, ...], values: dict[str, object]) -> None:
        assert self._life is not None, "taken over before"
        steps = "".join(f", change{number} AS ({change})" for number, change in enumerate(changes))
        statement = f"{_COMMIT}{steps} SELECT commits FROM allowed"  # noqa: S608 - made of constants
        while not self.run(statement, writer=self._writer, commits=self._commits, **self._life._asdict(), **values):
            if self._own_head().commits > self._commits:
                # An attempt without an answer has counted. A server that was restarted shows it before its standbys have
                # it, so one more commit waits for them.
                self._commits += 1
                statement = f"{_COMMIT} SELECT commits FROM allowed"  # noqa: S608 - made of constants
        self._commits += 1

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def close(self) -> None:
        """Close the connection. The log stays ours until somebody else takes it over."""
        self.outage.may_wait = False
        with self.lock:
            self._closed = True
            self._disconnect()


def _options_of(url: str) -> dict[str, Any]:
    try:
        options: dict[str, Any] = conninfo_to_dict(url)
    except (psycopg.Error, UnicodeError):
        options = {}  # the error would quote the URL
    # With a plain @ or / in the password, a piece of it is taken for the host, the port or the database.
    host, port, database = (options.get(each, "") for each in ("host", "port", "dbname"))
    if not options or "@" in host + database or port.strip("0123456789,"):
        raise ConfigError(
            "log",
            "is no postgresql://user:password@host:port/database with options that libpq knows; "
            "in a password, write @ as %40, / as %2F and % as %25",
        )
    return _DEFAULTS | ({"target_session_attrs": "read-write"} if "," in host else {}) | options


def _may_pass(error: psycopg.Error) -> bool:
    if isinstance(error, psycopg.errors.ProgramLimitExceeded):
        return False
    return isinstance(error, psycopg.OperationalError | psycopg.errors.ReadOnlySqlTransaction)


def _loses_commits(setting: str) -> str:
    return f"the server runs with {setting}=off, so a crash would lose what was acknowledged: set {setting}=on"


def _fenced(where: str, life: Life, newer: Life) -> FencedError:
    return FencedError(
        f"{where} belongs to another process now, with session {newer.session} of incarnation {newer.incarnation}; "
        f"this one, with session {life.session} of incarnation {life.incarnation}, must stop"
    )
