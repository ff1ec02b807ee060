"""The settings that ``database=`` and ``CLEANCUT_DATABASE`` stand for. Nothing is opened here."""

from __future__ import annotations

import logging
import os
import re
import secrets
import shlex
from typing import Any, Final, NamedTuple

from participant.runtime.lifecycle.folder_mode.settings import NamedFolder
from protocol.errors import ConfigError
from protocol.postgres.cluster import DEFAULT_NAME, VARIABLE
from protocol.postgres_url import names_postgres
from protocol.settings import bare

log = logging.getLogger("cleancut.participant")

_IN_THE_DATABASE: Final = {
    "coordinators": "its workers elect a leader there",
    "secret": "it has the cluster's secret",
    "secret_file": "it has the cluster's secret",
    "ca_file": "its workers make their own certificates",
    "log": "the log is there, too",
}


class Moved(NamedTuple):
    """The cluster of a program's folder, and the database to which it was moved."""

    cluster: str
    to: str


def complete(
    given: dict[str, Any], database: object, folder: str | os.PathLike[str] | None
) -> tuple[dict[str, Any], Moved | None]:
    """A worker's settings, as far as they are known before the database is asked, and what has become of its folder.

    Args:
        given: What the program has said.
        database: Its setting; None: the variable names the database.
        folder: Its setting.

    Raises:
        ConfigError: They contradict each other.
    """
    setting, url = (VARIABLE, os.environ[VARIABLE]) if database is None else ("database", database)
    if not isinstance(url, str) or not names_postgres(url := bare(url)):
        raise ConfigError(setting, "is no postgresql://user:password@host:port/database")  # it may be a password
    if folder is not None and database is not None:
        raise ConfigError("database", "takes the place of folder=: give one of them")
    moved = None if folder is None else _leave_aside(NamedFolder(folder, also_moved=True))
    source = f"{VARIABLE}, which is set" if database is None else "database="
    for name, why in _IN_THE_DATABASE.items():
        if given[name]:
            raise ConfigError(name, f"does not go with {source}: {why}. Leave one of the two out")
    if not isinstance(given["store"], str | os.PathLike) or str(given["store"]).startswith("memory:"):
        raise ConfigError("store", f"must be a URL that all workers can open, since they share {source}")
    if given["transport"] == "memory":
        raise ConfigError("transport", f"'memory' does not reach the other processes that share {source}. Leave it out")
    own = {"id": mint_id(), "cluster": DEFAULT_NAME, "durability": "turn", "log": url}
    return given | {name: value for name, value in own.items() if not given[name]} | {"database": url}, moved


def _leave_aside(folder: NamedFolder) -> Moved | None:
    """The variable wins over a folder without data. Agents that began anew beside their data would repeat their steps."""
    if (described := folder.read()) and not described.get("moved_to"):
        raise ConfigError(
            VARIABLE,
            f"is set, and the program's folder {folder.path} has data that the database lacks. Take it along: "
            f'cleancut move --dir {shlex.quote(str(folder.path))} --to "${VARIABLE}". '
            "To begin without it, move the folder away. To go on from it, unset the variable",
        )
    log.info("%s is set, so the folder %s is not used", VARIABLE, folder.path)
    return Moved(described["cluster"], described["moved_to"]) if described else None


def mint_id(name: str = "") -> str:
    """A name or the machine's, for people, and digits that no other process has."""
    machine = re.sub(r"[^a-z0-9]+", "-", (name or os.uname().nodename.partition(".")[0]).lower())[-40:].strip("-")
    return f"{machine or 'worker'}-{secrets.token_hex(4)}"
