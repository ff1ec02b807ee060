"""``cleancut move``: finds and locks a stopped deployment, and migrates it into PostgreSQL with `Move`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coordinator.cli.arguments.settings import parse_api_addresses
from coordinator.cli.display.output import note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.coordinator_data import coordinators_in, first_listening
from coordinator.cli.sources.local import reader
from protocol.errors import ConfigError
from protocol.ids import cluster_name
from protocol.postgres_url import names_postgres, without_secrets
from protocol.settings import bare, read_location, read_path
from protocol.system.folder import DESCRIPTION_NAME, LOCAL_NAME, FolderLock, local_root, read_description

if TYPE_CHECKING:
    from collections.abc import Sequence

    from coordinator.cli.commands.recovery.moving import MoveSource


@click.command(short_help="Move a folder or a cluster into a database.")
@click.option("--dir", "folder", envvar="CLEANCUT_DIR", metavar="DIR", help="The folder of the program or cluster.")
@click.option("--config", metavar="FILE", help="A coordinator's settings file, instead of --dir.")
@click.option(
    "--to",
    "--database",
    "url",
    required=True,
    envvar="CLEANCUT_DATABASE",
    metavar="URL",
    help="Target database URL, to use as database=. Default: CLEANCUT_DATABASE.",
)
@click.option("--store", metavar="URL", help="A bucket for the epochs, which may be the present one. Default: a table.")
@click.option("--local", multiple=True, metavar="DIR", help="An additional local= folder; may be repeated.")
@click.option("--log", default="", metavar="URL", help="The setting log=, if it names another database or schema.")
@click.option("--redis", default="", metavar="URL", help="The setting effects=, if the steps are in Redis.")
@click.option("--without", multiple=True, metavar="NAME", help="Move without this participant's log; may be repeated.")
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def move(
    *,
    folder: str | None,
    config: str | None,
    url: str,
    store: str | None,
    local: tuple[str, ...],
    log: str,
    redis: str,
    without: tuple[str, ...],
    as_json: bool,
) -> None:
    """Copy epochs, history, logs, steps, questions, the secret and tokens into PostgreSQL, and close the source.

    First stop the program, or all participants and then all coordinators. Afterwards start the same program with
    database=URL, on any number of machines. If interrupted, run the command again. Nothing is deleted.
    """
    from coordinator.cli.commands.recovery.moving import Move
    from protocol.storage.urls import store_beside

    url = bare(url)
    log = bare(log)
    for option, given in (("--to", url), ("--log", log or url)):
        if not names_postgres(given):
            raise ConfigError(option, "must be a URL like postgresql://user:password@host:port/database")
    old = _lock_source(folder, config, [read_path("--local", path) for path in local])
    old = old._replace(database=log, redis=bare(redis), given_up=without)
    old = old._replace(logs=[path for path in old.logs if path.name not in without])
    moving = Move(old, url, store_beside(url, read_location("--store", store)) if store else "")
    ledger = moving.run()
    where = without_secrets(url)
    warnings = [] if ledger is None else list(moving.warnings(ledger))
    if as_json:
        print_json({"cluster": old.cluster, "database": where, "already_there": ledger is None, "warnings": warnings})
    elif ledger is None:
        say(f"{old.cluster} is in {where} already")
    else:
        logs = plural(sum(member.shared_log for member in ledger.participants.all()), "log")
        say(f"{old.cluster} is in {where}, with {plural(len(ledger.retirement.kept()), 'epoch')} and {logs}")
    settings = "folder=, or with CLEANCUT_DATABASE" if old.alone else "its cluster's settings, and of log= and effects="
    for line in (*warnings, f"start the program with database= in place of {settings}"):
        note(line)


def _lock_source(named: str | None, config: str | None, roots: Sequence[Path]) -> MoveSource:
    """Describe the source, check that it is stopped, and hold its local locks until the command exits."""
    from coordinator.cli.commands.recovery.moving import MoveSource
    from coordinator.config import load_config
    from coordinator.runtime.data_folder import DataDir

    context = click.get_current_context()
    addresses = set[tuple[str, int]]()
    if config:
        settings = load_config(read_path("--config", config), env=os.environ)
        old = MoveSource(
            settings.cluster, settings.store, settings.secret_file, None, alone=False, coordinators=[settings]
        )
    elif named:
        described = read_description("--dir", folder := read_path("--dir", named), also_moved=True)
        if not {"cluster", "store", "secret_file"} <= described.keys():
            raise ConfigError("--dir", f"its {DESCRIPTION_NAME} must name the cluster, the store and the secret")
        if "grown_into" in described and "moved_to" not in described:
            raise Failure(
                Exit.REFUSED, f"{folder} was converted to the cluster in {described['grown_into']}", "move that"
            )
        if not (lock := FolderLock(folder)).acquire():
            raise Failure(Exit.REFUSED, f"{folder} is in use by {lock.holder}", "stop the program first", code="in-use")
        context.call_on_close(lock.release)
        name = cluster_name(described["cluster"])
        secret_file = Path(described["secret_file"])
        alone = bool(described.get("embedded"))
        old = MoveSource(name, described["store"], secret_file, folder, alone, coordinators_in(folder, name))
        places = (
            place for text in described.get("coordinators", ()) for place in parse_api_addresses("coordinators", text)
        )
        addresses = {(place.host, place.port) for place in places}
        roots = [*filter(Path.is_dir, [folder / described.get("local", LOCAL_NAME)]), *roots]
    else:
        raise click.UsageError("specify the folder of the program or cluster with --dir")
    for coordinator in old.coordinators:
        addresses |= {(peer.http.host, peer.http.port) for peer in map(coordinator.member, coordinator.members)}
    if address := first_listening(sorted(addresses)):
        hint = "stop all participants, and then all coordinators"
        raise Failure(Exit.REFUSED, f"a coordinator is running at {address}", hint, code="in-use")
    for coordinator in old.coordinators:
        if coordinator.data_dir.is_dir():
            context.with_resource(
                DataDir(coordinator.data_dir, cluster=coordinator.cluster, coordinator=coordinator.id)
            )
    logs = {path for root in roots for path in reader().participants_in(local_root(root.resolve(), old.cluster))}
    return old._replace(logs=sorted(logs))
