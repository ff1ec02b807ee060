"""Where the cluster is, and with which token to ask it: from options, the environment, and a folder, in that order.

A flag beats the environment, and within each, ``--coordinators`` beats ``--dir`` and ``--database``. Every command that looks at a cluster
takes the same options (`looks_at_cluster`); they may also stand before the command (``cleancut --dir D status``).
"""

from __future__ import annotations

import functools
import os
import shlex
import stat
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from coordinator.cli.arguments.command_line import PLACE
from coordinator.cli.arguments.options import PLACE_DEFAULT, TIMEOUT_DEFAULT, cluster_options
from coordinator.cli.arguments.parameter_types import EpochKind
from coordinator.cli.display import output
from coordinator.cli.display.output import items, note
from coordinator.cli.exits import Exit, Failure
from protocol.errors import ConfigError
from protocol.settings import bare, decode_text, read_api_address, read_list, read_location, read_path
from protocol.system.folder import DESCRIPTION_NAME, has_data, read_description

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterator, Mapping

    from coordinator.cli.sources.client import ApiAddress, Client
    from coordinator.cli.sources.database_mode import OneDatabase
    from coordinator.cli.sources.folder_mode import OneFolder
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

R = TypeVar("R")

TOKEN_BYTES_MAX: Final = 4096
NOT_FOR_A_DATABASE: Final = {
    "backup": "pg_dump makes its backup; if its store is a bucket, copy that, too",
    "coordinators add": "each worker is a coordinator: start one more",
    "coordinators remove": "each worker is a coordinator: end one",
    "keys participant": "whoever can read the database has the secret; keys of their own need coordinators with Raft",
    "keys separate": "whoever can read the database has the secret; keys of their own need coordinators with Raft",
    "log move": "its logs are there already; name the folder of another cluster with --dir",
}
"""Command -> why not. All others need no word of their own for ``--database``."""
_OF_CLUSTERS: Final = frozenset(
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
class Given:
    """Flags that the user has given; None: not given."""

    coordinators: str | None = None
    folder: Path | None = None
    database: str | None = field(default=None, repr=False)
    secret_file: Path | None = None
    token_file: Path | None = None
    ca: Path | None = None
    timeout: float | None = None
    as_json: bool = False

    def place(self) -> tuple[str, ...]:
        """The options that lead another command to the same cluster."""
        named = {"--coordinators": self.coordinators, "--dir": self.folder, "--secret-file": self.secret_file}
        named |= {"--database": self.database, "--token-file": self.token_file, "--ca": self.ca}
        return tuple(str(each) for pair in named.items() if pair[1] for each in pair)

    def under(self, other: Given) -> Given:
        """These flags, and those that stood before the command where one is missing here."""
        return Given(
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

    given: Given
    env: Mapping[str, str] = field(default_factory=lambda: {name: bare(value) for name, value in os.environ.items()})

    def _path(self, variable: str) -> Path:
        return read_path(variable, self.env[variable])

    @property
    def as_json(self) -> bool:
        """One JSON document instead of words and tables."""
        return self.given.as_json

    @property
    def timeout(self) -> float:
        """Seconds that one call may take."""
        return TIMEOUT_DEFAULT if self.given.timeout is None else self.given.timeout

    @property
    def _flagged(self) -> bool:
        """Whether a flag says where the data is. What the environment says may then be of another cluster."""
        return self.given.folder is not None or self.given.database is not None

    @functools.cached_property
    def database_url(self) -> str:
        """The workers' database; "": something else is named."""
        url = self.given.database
        if url is None:
            url = "" if self._flagged else self.env.get("CLEANCUT_DATABASE", "")
            if not url or (self.env.get("CLEANCUT_DIR") and has_data(self._path("CLEANCUT_DIR"))):
                return ""
        elif self.given.folder is not None:
            raise ConfigError("--database", "takes the place of --dir: give one of them")
        from protocol.postgres_url import read_database

        return read_database("--database" if self._flagged else "CLEANCUT_DATABASE", bare(url))

    @functools.cached_property
    def database(self) -> OneDatabase | None:
        """The way to `database_url`."""
        if not self.database_url:
            return None
        from coordinator.cli.sources.database_mode import OneDatabase

        return OneDatabase(self.database_url, "--database" if self._flagged else "CLEANCUT_DATABASE", self.timeout)

    @functools.cached_property
    def description(self) -> dict[str, Any]:
        """The folder's ``cleancut.json`` with absolute paths, or the same of a database. Empty: neither was named."""
        if self.database is not None:
            return {"cluster": self.database.cluster.name, "store": self.database.cluster.store or self.database.url}
        if self.given.folder is not None:
            return read_description("--dir", self.given.folder)
        named = self.env.get("CLEANCUT_DIR")
        return read_description("CLEANCUT_DIR", self._path("CLEANCUT_DIR")) if named else {}

    @property
    def folder(self) -> Path | None:
        """The folder that has `description`."""
        if self.database_url:
            return None
        return self.given.folder or (self._path("CLEANCUT_DIR") if self.env.get("CLEANCUT_DIR") else None)

    @property
    def _names_coordinators(self) -> bool:
        return bool(self.given.coordinators or (not self._flagged and self.env.get("CLEANCUT_COORDINATORS")))

    @property
    def home(self) -> OneFolder | OneDatabase | None:
        """What has all the data, and so can be read while nothing runs; None: coordinators are asked."""
        return None if self._names_coordinators else self.database or self.one_folder

    @functools.cached_property
    def one_folder(self) -> OneFolder | None:
        """The folder of a program that has its coordinator in its own process; None: something else is named."""
        if self._names_coordinators or self.database_url or not self.description.get("embedded"):
            return None
        from coordinator.cli.sources.folder_mode import OneFolder

        return OneFolder(self.given.folder or self._path("CLEANCUT_DIR"), self.description)

    @property
    def needless(self) -> frozenset[str]:
        """The lines, columns and checks that say nothing to this reader, in lower case."""
        return frozenset() if self.one_folder is None else _OF_CLUSTERS

    @property
    def stopped_local(self) -> Any:  # noqa: ANN401 - a folder, or rows
        """The logs of the `home`, if nothing runs there, or else None. Commands read them in place of asking."""
        return None if self.home is None or self.home.runs else self.home.logs

    @functools.cached_property
    def places(self) -> tuple[ApiAddress, ...]:
        """The coordinators, in the order in which they are asked."""
        if self.home is not None:
            return self.home.places
        if self.given.coordinators:
            return parse_places("--coordinators", self.given.coordinators)
        if not self._flagged and self.env.get("CLEANCUT_COORDINATORS"):
            return parse_places("CLEANCUT_COORDINATORS", self.env["CLEANCUT_COORDINATORS"])
        listed = self.description.get("coordinators")
        if listed is None:
            return parse_places("default", PLACE_DEFAULT)
        return parse_places(f"{DESCRIPTION_NAME}: coordinators", ",".join(listed))

    @functools.cached_property
    def client(self) -> Client:
        """Asks the coordinators."""
        from coordinator.cli.sources.client import Client

        database = self.database
        find = database.workers if database is not None and database is self.home and database.runs else None
        return Client(self.places, self.token, timeout=self.timeout, tls=lambda: self.tls, find=find)

    @functools.cached_property
    def tls(self) -> ssl.SSLContext | None:
        """What certificates are checked with; None: what this machine trusts."""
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
        """File with the cluster's secret; None: nobody named one."""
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

        The environment may name a folder with the secret of its own store. With that secret every signature in another store would look
        forged.
        """
        said = self.given.secret_file or self._flagged or self.env.get("CLEANCUT_SECRET_FILE")
        if store is None or said or Path(str(self.description.get("store"))).resolve() == Path(store).resolve():
            return self.keys
        return None

    @functools.cached_property
    def _token_from_file(self) -> str | None:
        named = self.given.token_file
        if named is None and self.given.secret_file is None and not self._flagged:
            named = self._path("CLEANCUT_TOKEN_FILE") if self.env.get("CLEANCUT_TOKEN_FILE") else None
        return None if named is None else read_token(named)

    def token(self, writes: bool) -> str | None:  # noqa: FBT001 - the one thing that the client knows of a request
        """The bearer token for a request; None: there is none."""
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
            cluster: Its name; None: the description, the environment, else the only one in the folder.

        Raises:
            ConfigError: No store was named, or no cluster, or it is not there.
        """
        from protocol import storage
        from protocol.ids import cluster_name

        where = store or self.description.get("store") or self.env.get("CLEANCUT_STORE")
        if not where:
            raise ConfigError("--store", "no store is named: give its folder or URL, or a program's folder with --dir")
        where = read_location("--store", where)
        name = cluster or (None if store else self.description.get("cluster")) or self.env.get("CLEANCUT_CLUSTER")
        return storage.open_store(
            where, cluster_name(name or only_cluster(where)), writable=False, secret_file=self.secret_file
        )


def only_cluster(store: str) -> str:
    """The name of the one cluster in a store.

    Raises:
        ConfigError: None or several are there, or the store cannot tell.
    """
    from protocol.storage import clusters_in

    found = clusters_in(store)
    if len(found) == 1:
        return found[0]
    if not found:
        raise ConfigError("--store", f"{store!a} holds no cluster")
    raise ConfigError("--cluster", f"{store!a} holds several clusters, name one: {', '.join(found[:20])}")


def parse_places(setting: str, text: str) -> tuple[ApiAddress, ...]:
    """``host:port,https://host:port,...`` as places.

    Raises:
        ConfigError: One of them is none.
    """
    from coordinator.cli.sources.client import ApiAddress

    addresses = dict.fromkeys(read_api_address(setting, part) for part in read_list(setting, text) or [text])
    return tuple(ApiAddress(host=host, port=port, tls=tls) for host, port, tls in addresses)


def read_token(path: Path) -> str:
    """A bearer token from its file.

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


def looks_at_cluster(function: Callable[..., R]) -> Callable[..., R]:
    """Give a command the `cluster_options`; it gets a `Session` as its first argument."""

    @cluster_options
    @click.pass_context
    @functools.wraps(function)
    def with_session(
        context: click.Context,
        /,
        *args: Any,  # noqa: ANN401 - whatever options the command declares
        coordinators: str | None,
        folder: Path | None,
        database: str | None,
        secret_file: Path | None,
        token_file: Path | None,
        ca: Path | None,
        timeout: float | None,
        as_json: bool,
        **kwargs: Any,  # noqa: ANN401
    ) -> R:
        given = Given(
            coordinators=coordinators,
            folder=folder,
            database=database,
            secret_file=secret_file,
            token_file=token_file,
            ca=ca,
            timeout=timeout,
            as_json=as_json,
        )
        before = context.find_object(Given)
        session = Session(given=given if before is None else given.under(before))
        PLACE.set(session.given.place())
        command = context.command_path.partition(" ")[2]
        if command in NOT_FOR_A_DATABASE and not kwargs.get("cluster") and session.database_url:
            raise Failure(Exit.USAGE, f"`{command}` is not for a cluster in a database", NOT_FOR_A_DATABASE[command])
        for name in (each.name or "" for each in context.command.params if isinstance(each.type, EpochKind)):
            if isinstance(kwargs[name], datetime):
                kwargs[name] = look_up(session, kwargs[name], kwargs)
        return function(session, *args, **kwargs)

    return with_session


def look_up(session: Session, when: datetime, options: dict[str, Any]) -> int:
    """The newest epoch before a time, which is said. The coordinators are asked only if the command knows of no store.

    Raises:
        Failure: There is none.
    """
    from protocol.offline.times import beginnings, epoch_at, in_words

    store, cluster = (options.get(f"from_{name}", options.get(name)) for name in ("store", "cluster"))
    known = session.description.get("store") or session.env.get("CLEANCUT_STORE")
    in_store = store or (known and not session.given.coordinators)
    epochs = beginnings(session.open_store(store, cluster)) if in_store else _listed(session)
    try:
        epoch, began = epoch_at(epochs, when)
    except ConfigError as error:
        raise Failure(Exit.NOT_FOUND, error.problem, "`cleancut epoch list` shows the epochs, in UTC") from None
    note(f"epoch {epoch}, of {in_words(began)}, is the newest before {in_words(when)}")
    return epoch


def _listed(session: Session) -> Iterator[tuple[int, int]]:
    before = None
    while True:
        document = session.client.read("epochs", query={"limit": _PAGE, "before": before})
        for row in items(document, "epochs"):
            before = output.field(row, "epoch")
            if output.field(row, "state") == "committed" and not output.field(row, "retired"):
                yield before, output.field(row, "started_at_ms") * 1_000_000
        if not output.field(document, "more"):
            return


def folder_of_session(session: Session) -> Path:
    """The folder that was named."""
    if session.given.folder is not None:
        return session.given.folder
    if not session.env.get("CLEANCUT_DIR"):
        raise click.UsageError("name the folder of the program or cluster with --dir")
    return read_path("CLEANCUT_DIR", session.env["CLEANCUT_DIR"])
