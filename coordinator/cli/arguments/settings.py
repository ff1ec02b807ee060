"""Resolves a command's target and credentials from flags, the environment and ``cleancut.json``, in that order.

Flags override the environment, and within each, ``--coordinators`` overrides ``--dir`` and ``--database``.
`pass_session` gives commands these options, which may also precede the command (``cleancut --dir D status``).

The target is a program with an embedded coordinator (folder mode), workers that share PostgreSQL (database mode), or a
group of standalone coordinators. The first two can also be read while they are stopped.
"""

from __future__ import annotations

import functools
import os
import shlex
import stat
from dataclasses import dataclass, field, fields
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.command_line import CONNECTION_FLAGS
from coordinator.cli.arguments.options import ADDRESS_DEFAULT, TIMEOUT_DEFAULT, cluster_options
from coordinator.cli.arguments.parameter_types import EpochKind
from coordinator.cli.display import output
from coordinator.cli.display.output import items, note
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.local import SESSION
from protocol.errors import ConfigError
from protocol.settings import bare, decode_text, read_api_address, read_list, read_location, read_path
from protocol.system.folder import DESCRIPTION_NAME, has_data, read_description

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterator, Mapping

    from coordinator.cli.sources.client import ApiAddress, Client
    from coordinator.cli.sources.database_mode import DatabaseSource
    from coordinator.cli.sources.epoch_reads import EpochReads
    from coordinator.cli.sources.folder_mode import FolderSource
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore


TOKEN_BYTES_MAX: Final = 4096
NOT_FOR_A_DATABASE: Final = {
    "backup": "back it up with pg_dump; if its store is a bucket, copy that, too",
    "coordinators add": "each worker is a coordinator: start one more",
    "coordinators remove": "each worker is a coordinator: stop one",
    "keys participant": "whoever can read the database has the secret; separate keys need standalone coordinators",
    "keys separate": "whoever can read the database has the secret; separate keys need standalone coordinators",
    "log move": "its logs are there already; specify the folder of another cluster with --dir",
}
"""Commands that are unavailable in database mode, each with its hint."""
_CLUSTER_ONLY_FIELDS: Final = frozenset(
    (
        "term",
        "incarnation",
        "topology",
        "member",
        "members",
        "session",
        "leader",
        "coordinators",
        "participant",
        "participants",
        "channels",
    )
)

_PAGE: Final = 1000


@dataclass(frozen=True, kw_only=True, slots=True)
class ConnectionFlags:
    """The connection flags from the command line. None means that a flag was omitted."""

    coordinators: str | None = None
    folder: Path | None = None
    database: str | None = field(default=None, repr=False)
    secret_file: Path | None = None
    token_file: Path | None = None
    ca: Path | None = None
    timeout: float | None = None
    as_json: bool = False

    def as_arguments(self) -> tuple[str, ...]:
        """Return the arguments that point another command at the same cluster."""
        named = {"--coordinators": self.coordinators, "--dir": self.folder, "--secret-file": self.secret_file}
        named |= {"--database": self.database, "--token-file": self.token_file, "--ca": self.ca}
        return tuple(str(part) for pair in named.items() if pair[1] for part in pair)

    def merged_with(self, other: ConnectionFlags) -> ConnectionFlags:
        """Merge with `other`, the flags that preceded the command. This object's flags take precedence."""
        return ConnectionFlags(
            coordinators=self.coordinators or other.coordinators,
            folder=self.folder or other.folder,
            database=other.database if self.database is None else self.database,
            secret_file=self.secret_file or other.secret_file,
            token_file=self.token_file or other.token_file,
            ca=self.ca or other.ca,
            timeout=self.timeout if self.timeout is not None else other.timeout,
            as_json=self.as_json or other.as_json,
        )


@dataclass(kw_only=True)
class Session:
    """Everything that a command needs to reach the cluster or its store. Files are read when they are needed."""

    given: ConnectionFlags
    env: Mapping[str, str] = field(default_factory=lambda: {name: bare(value) for name, value in os.environ.items()})

    def _path(self, variable: str) -> Path:
        return read_path(variable, self.env[variable])

    @property
    def as_json(self) -> bool:
        """Whether to print one JSON document instead of text."""
        return self.given.as_json

    @property
    def timeout(self) -> float:
        """Seconds that one call may take."""
        return TIMEOUT_DEFAULT if self.given.timeout is None else self.given.timeout

    @property
    def _flagged(self) -> bool:
        """Whether ``--dir`` or ``--database`` was given. The environment may then describe a different cluster."""
        return self.given.folder is not None or self.given.database is not None

    @functools.cached_property
    def database_url(self) -> str:
        """The workers' database URL, or "" outside database mode."""
        url = self.given.database
        if url is None:
            url = "" if self._flagged else self.env.get("CLEANCUT_DATABASE", "")
            if not url or (self.env.get("CLEANCUT_DIR") and has_data(self._path("CLEANCUT_DIR"))):
                return ""
        elif self.given.folder is not None:
            raise ConfigError("--database", "cannot be combined with --dir")
        from protocol.postgres_url import read_database

        return read_database("--database" if self._flagged else "CLEANCUT_DATABASE", bare(url))

    @functools.cached_property
    def database(self) -> DatabaseSource | None:
        """Access to the workers' database, or None outside database mode."""
        if not self.database_url:
            return None
        from coordinator.cli.sources.database_mode import DatabaseSource

        return DatabaseSource(self.database_url, "--database" if self._flagged else "CLEANCUT_DATABASE", self.timeout)

    @functools.cached_property
    def description(self) -> dict[str, Any]:
        """The folder's ``cleancut.json`` with absolute paths, its equivalent for a database, or an empty dict."""
        if self.database is not None:
            return {"cluster": self.database.cluster.name, "store": self.database.cluster.store or self.database.url}
        if self.given.folder is not None:
            return read_description("--dir", self.given.folder)
        named = self.env.get("CLEANCUT_DIR")
        return read_description("CLEANCUT_DIR", self._path("CLEANCUT_DIR")) if named else {}

    @property
    def folder(self) -> Path | None:
        """The folder from ``--dir`` or the environment. None in database mode."""
        if self.database_url:
            return None
        return self.given.folder or (self._path("CLEANCUT_DIR") if self.env.get("CLEANCUT_DIR") else None)

    @property
    def _names_coordinators(self) -> bool:
        return bool(self.given.coordinators or (not self._flagged and self.env.get("CLEANCUT_COORDINATORS")))

    @property
    def home(self) -> FolderSource | DatabaseSource | None:
        """The folder or database that has all data and can be read offline. None if coordinators must be queried."""
        return None if self._names_coordinators else self.database or self.one_folder

    @functools.cached_property
    def one_folder(self) -> FolderSource | None:
        """Access to the folder of a program with an embedded coordinator, or None outside folder mode."""
        if self._names_coordinators or self.database_url or not self.description.get("embedded"):
            return None
        from coordinator.cli.sources.folder_mode import FolderSource

        return FolderSource(self.given.folder or self._path("CLEANCUT_DIR"), self.description)

    @property
    def hidden_fields(self) -> frozenset[str]:
        """Lower-case names of the rows, columns and checks to hide, because they are irrelevant in folder mode."""
        return frozenset() if self.one_folder is None else _CLUSTER_ONLY_FIELDS

    @property
    def offline_logs(self) -> Any:  # noqa: ANN401 - a folder, or rows
        """The participants' logs if `home` is stopped, else None. Commands then read them instead of the API."""
        return None if self.home is None or self.home.runs else self.home.logs

    @functools.cached_property
    def places(self) -> tuple[ApiAddress, ...]:
        """The coordinators' API addresses, in the order in which they are tried."""
        if self.home is not None:
            return self.home.places
        if self.given.coordinators:
            return parse_api_addresses("--coordinators", self.given.coordinators)
        if not self._flagged and self.env.get("CLEANCUT_COORDINATORS"):
            return parse_api_addresses("CLEANCUT_COORDINATORS", self.env["CLEANCUT_COORDINATORS"])
        listed = self.description.get("coordinators")
        if listed is None:
            return parse_api_addresses("default", ADDRESS_DEFAULT)
        return parse_api_addresses(f"{DESCRIPTION_NAME}: coordinators", ",".join(listed))

    @functools.cached_property
    def client(self) -> Client:
        """The HTTP client for the coordinators' API."""
        from coordinator.cli.sources.client import Client

        database = self.database
        find = database.workers if database is not None and database is self.home and database.runs else None
        return Client(self.places, self.token, timeout=self.timeout, tls=lambda: self.tls, find=find)

    @functools.cached_property
    def epochs(self) -> EpochReads:
        """Replaces `client` in commands that only read epochs, which also work while the cluster is down."""
        from coordinator.cli.sources.epoch_reads import EpochReads

        return EpochReads(self)

    @functools.cached_property
    def tls(self) -> ssl.SSLContext | None:
        """The TLS context that verifies coordinators, or None for the system trust store."""
        from protocol.keys import trust

        if self.given.ca is not None:
            return trust("--ca", self.given.ca)
        if self.database is not None:
            return self.database.cluster.trust()
        if self.given.folder is None and self.env.get("CLEANCUT_CA"):
            return trust("CLEANCUT_CA", self._path("CLEANCUT_CA"))
        named = self.description.get("ca")
        return None if named is None else trust(f"{DESCRIPTION_NAME}: ca", named)

    @functools.cached_property
    def secret_file(self) -> Path | None:
        """The file with the cluster's secret, or None if none is configured."""
        if self.given.secret_file is not None:
            return self.given.secret_file
        if self.database_url:
            return None
        if self.given.folder is None and self.env.get("CLEANCUT_SECRET_FILE"):
            return self._path("CLEANCUT_SECRET_FILE")
        named = self.description.get("secret_file")
        return None if named is None else Path(named)

    @functools.cached_property
    def keys(self) -> ClusterKeys | None:
        """Keys from the secret; None without one."""
        if self.secret_file is None:
            return None if self.database is None else self.database.cluster.keys
        from protocol.keys import ClusterKeys, read_secret

        return ClusterKeys.from_secret(read_secret(self.secret_file))

    def keys_of_store(self, store: str | None) -> ClusterKeys | None:
        """Keys to check a store's signatures; None if the secret may belong to another store.

        The environment may select a folder whose secret belongs to its own store. With that secret, every signature in
        a different store would look forged.
        """
        explicit = self.given.secret_file or self._flagged or self.env.get("CLEANCUT_SECRET_FILE")
        if store is None or explicit or Path(str(self.description.get("store"))).resolve() == Path(store).resolve():
            return self.keys
        return None

    @functools.cached_property
    def _token_from_file(self) -> str | None:
        named = self.given.token_file
        if named is None and self.given.secret_file is None and not self._flagged:
            named = self._path("CLEANCUT_TOKEN_FILE") if self.env.get("CLEANCUT_TOKEN_FILE") else None
        return None if named is None else read_token(named)

    def token(self, writes: bool) -> str | None:  # noqa: FBT001 - the one thing that the client knows of a request
        """Return the access token for a read or write request, or None without credentials."""
        if self._token_from_file is not None:
            return self._token_from_file
        if self.keys is None:
            return None
        # A viewer's token is enough to read, so a command that reads cannot write by mistake.
        return self.keys.token("operator" if writes else "viewer")

    def open_store(self, store: str | None, cluster: str | None) -> ObjectStore:
        """The store, for commands that work without any coordinator.

        Args:
            store: Folder or URL; None: the folder's description, else the environment.
            cluster: The cluster's name. Defaults to the description's, the environment's, or the folder's only one.

        Raises:
            ConfigError: No store was named, or no cluster, or it is not there.
        """
        from protocol import storage
        from protocol.ids import cluster_name

        location = store or self.description.get("store") or self.env.get("CLEANCUT_STORE")
        if not location:
            raise ConfigError("--store", "no store is named: give its folder or URL, or a program's folder with --dir")
        location = read_location("--store", location)
        name = cluster or (None if store else self.description.get("cluster")) or self.env.get("CLEANCUT_CLUSTER")
        return storage.open_store(
            location, cluster_name(name or only_cluster(location)), writable=False, secret_file=self.secret_file
        )


def only_cluster(store: str) -> str:
    """The name of the one cluster in a store.

    Raises:
        ConfigError: The store has no cluster or several, or cannot list them.
    """
    from protocol.storage import clusters_in

    clusters = clusters_in(store)
    if len(clusters) == 1:
        return clusters[0]
    if not clusters:
        raise ConfigError("--store", f"{store!a} holds no cluster")
    raise ConfigError("--cluster", f"{store!a} holds several clusters, name one: {', '.join(clusters[:20])}")


def parse_api_addresses(setting: str, text: str) -> tuple[ApiAddress, ...]:
    """Parse ``host:port,https://host:port,...``, dropping duplicates.

    Raises:
        ConfigError: An address is invalid.
    """
    from coordinator.cli.sources.client import ApiAddress

    addresses = dict.fromkeys(read_api_address(setting, part) for part in read_list(setting, text) or [text])
    return tuple(ApiAddress(host=host, port=port, tls=tls) for host, port, tls in addresses)


def read_token(path: Path) -> str:
    """Read an access token from a file.

    Raises:
        ConfigError: Cannot be read, open to others, or not a token. Never shows its content.
    """
    try:
        with path.open("rb") as file:
            if os.fstat(file.fileno()).st_mode & (stat.S_IRWXO | stat.S_IWGRP):
                raise ConfigError(
                    "--token", f"{str(path)!a} can be read by others; run: chmod 600 {shlex.quote(str(path))}"
                )
            text = file.read(TOKEN_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError("--token", f"{str(path)!a} cannot be read: {error.strerror}") from None
    token = bare(decode_text(f"--token: {path}", text)).encode()
    if not token or len(text) > TOKEN_BYTES_MAX or not all(0x21 <= byte <= 0x7E for byte in token):
        raise ConfigError("--token", f"{str(path)!a} does not hold a token")
    return token.decode("ascii")


def pass_session[R](function: Callable[..., R]) -> Callable[..., R]:
    """Give a command the `cluster_options`; it gets a `Session` as its first argument."""

    @cluster_options
    @click.pass_context
    @functools.wraps(function)
    def with_session(context: click.Context, /, *args: Any, **kwargs: Any) -> R:  # noqa: ANN401 - the command's options
        given = ConnectionFlags(**{flag.name: kwargs.pop(flag.name) for flag in fields(ConnectionFlags)})
        root_flags = context.find_object(ConnectionFlags)
        session = Session(given=given if root_flags is None else given.merged_with(root_flags))
        context.meta[SESSION] = session
        CONNECTION_FLAGS.set(session.given.as_arguments())
        command = context.command_path.partition(" ")[2]
        if command in NOT_FOR_A_DATABASE and not kwargs.get("cluster") and session.database_url:
            raise Failure(Exit.USAGE, f"`{command}` is not available in database mode", NOT_FOR_A_DATABASE[command])
        for name in (param.name or "" for param in context.command.params if isinstance(param.type, EpochKind)):
            if isinstance(kwargs[name], datetime):
                kwargs[name] = epoch_before(session, kwargs[name], kwargs)
        return function(session, *args, **kwargs)

    return with_session


def epoch_before(session: Session, when: datetime, options: dict[str, Any]) -> int:
    """Find and report the newest epoch before `when`. Reads the store if one is known, else queries the API.

    Raises:
        Failure: No epoch is that old.
    """
    from protocol.offline.times import epoch_at, epoch_start_times, in_words

    store, cluster = (options.get(f"from_{name}", options.get(name)) for name in ("store", "cluster"))
    known = session.description.get("store") or session.env.get("CLEANCUT_STORE")
    in_store = store or (known and not session.given.coordinators)
    epochs = epoch_start_times(session.open_store(store, cluster)) if in_store else _listed(session)
    try:
        epoch, began = epoch_at(epochs, when)
    except ConfigError as error:
        raise Failure(Exit.NOT_FOUND, error.problem, "`cleancut epoch list` shows the epochs, in UTC") from None
    note(f"epoch {epoch}, of {in_words(began)}, is the newest before {in_words(when)}")
    return epoch


def _listed(session: Session) -> Iterator[tuple[int, int]]:
    """Yield the number and start time (ns) of each retained epoch from the API, newest first."""
    before = None
    while True:
        document = session.epochs.read("epochs", query={"limit": _PAGE, "before": before})
        for row in items(document, "epochs"):
            before = output.field(row, "epoch")
            if output.field(row, "state") == "committed" and not output.field(row, "retired"):
                yield before, output.field(row, "started_at_ms") * 1_000_000
        if not output.field(document, "more"):
            return


def folder_of_session(session: Session) -> Path:
    """Return the folder from ``--dir`` or the environment, or raise a usage error."""
    if session.given.folder is not None:
        return session.given.folder
    if not session.env.get("CLEANCUT_DIR"):
        raise click.UsageError("specify the folder of the program or cluster with --dir")
    return read_path("CLEANCUT_DIR", session.env["CLEANCUT_DIR"])
