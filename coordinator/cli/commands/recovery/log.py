"""``cleancut log move``: migrates participants' logs from disk or Redis into PostgreSQL."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import note, print_json, say
from coordinator.cli.sources.local import reader
from protocol.errors import ConfigError
from protocol.ids import cluster_name
from protocol.postgres_url import names_postgres
from protocol.settings import bare
from protocol.system.folder import DESCRIPTION_NAME, LOCAL_NAME, how_to_grow, local_root, read_description

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.storage.encrypted import Key


@click.group()
def log() -> None:
    """Move participants' logs into PostgreSQL."""


@log.command()
@click.option(
    "--to",
    "url",
    required=True,
    metavar="URL",
    help="Target database URL, to use as log=. PGPASSWORD can supply the password.",
)
@click.option(
    "--local",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    metavar="DIR",
    help="The setting local=, or one participant's folder in it. Default: local in --dir.",
)
@click.option("--redis", metavar="URL", help="The setting effects=, if the steps are in Redis.")
@click.option("--cluster", help="The cluster's name, if --dir is not given.")
@pass_session
def move(session: Session, *, url: str, local: Path | None, redis: str | None, cluster: str | None) -> None:
    """Copy input, turns, steps and questions into PostgreSQL, and fence the old logs.

    Stop the participants first; one that is still running stops acknowledging work and exits. Run this for each host's
    folder, then start all with log=URL and without effects=. If interrupted, run it again. Nothing is deleted.
    """
    if not (name := cluster or session.description.get("cluster") or session.env.get("CLEANCUT_CLUSTER")):
        raise click.UsageError("no cluster was specified: use --dir or --cluster")
    if not names_postgres(url := bare(url)):
        raise ConfigError("--to", "must be a URL like postgresql://user:password@host:port/database")
    if local is None and session.folder is not None and (session.folder / LOCAL_NAME).is_dir():
        local = session.folder / LOCAL_NAME
    paths = [] if local is None else reader().participants_in(local_root(local.resolve(), cluster_name(name)))
    if not paths and (local is not None or redis is None):
        raise ConfigError(
            "--local", "specify the participants' folder" if local is None else f"{local} has no participant's log"
        )
    if paths:
        for folder in paths[0].parents:
            if (folder / DESCRIPTION_NAME).exists() and read_description("--local", folder).get("embedded"):
                raise ConfigError(
                    "--local", f"a program in folder mode keeps its log in its folder; {how_to_grow(folder)}"
                )
    mover = reader("log_move")
    key = _key_of(session)
    moved = []

    def tell(done: dict[str, Any]) -> None:
        moved.append(done)
        counts = ", ".join(f"{what}: {done[what]}" for what in ("inputs", "turns", "steps") if what in done)
        if not session.as_json:
            say(f"{done['from']} is in {done['to']} ({counts or 'it was there already'})")

    for path in paths:
        tell(mover.move_folder(path, url, cluster_name(name), key))
    if redis is not None:
        tell(mover.move_redis(redis, url, cluster_name(name), key))
    if session.as_json:
        print_json({"cluster": name, "moved": moved})
    note("when all participants are moved, start them with log= and without effects=")


def _key_of(session: Session) -> Callable[[], Key] | None:
    """The keyring's newest key, or None if the cluster is not encrypted. This command may not know the store."""
    from protocol.storage.keyring import keyring_path, read_keyring

    keyring = keyring_path(session.secret_file)
    if keyring is None or not keyring.exists():
        return None
    from protocol.storage.encrypted import Key

    newest = Key(*read_keyring(keyring).popitem())
    return lambda: newest
