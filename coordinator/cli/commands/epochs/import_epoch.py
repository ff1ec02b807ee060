"""``cleancut epoch import``: creates a cluster from an exported epoch, by forking from the archive."""

from __future__ import annotations

from pathlib import Path

import click

from coordinator.cli.commands.epochs.fork import open_target, resolve_target
from coordinator.cli.commands.epochs.verify import FILE, verified
from coordinator.cli.display.output import note, print_json, say
from coordinator.cli.exits import Exit, Failure
from protocol.system.folder import DESCRIPTION_NAME, FolderLock, initialize_folder, read_description


@click.command(name="import", short_help="Create a cluster from an exported epoch.")
@click.argument("file", type=FILE)
@click.option(
    "--into",
    "--dir",
    "into",
    type=click.Path(path_type=Path, file_okay=False),
    required=True,
    help="A folder of `keys init` that has not run yet, or a new one for a program in folder mode.",
)
@click.option("--key", type=FILE, help="The public key of the cluster that exported it.")
@click.option("--trust", is_flag=True, help="Import without --key. Integrity is still checked.")
@click.option(
    "--live", is_flag=True, help="Run steps and deliver outputs. The original must have stopped at this epoch."
)
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def import_epoch(*, file: Path, into: Path, key: Path | None, trust: bool, live: bool, as_json: bool) -> None:
    """Create a cluster from an archive written by `cleancut epoch export`.

    Without --live it is a fork in dry-run: it does no step and writes to no sink.
    """
    from protocol.epochs.stored import read_outline
    from protocol.restore.forks import make_fork

    if key is None and not trust:
        raise click.UsageError("pass --key with the original's `cleancut keys public`, or --trust: state may hold code")
    with verified(file, key) as archive:
        origin = read_outline(archive, archive.epoch).cluster
        _claim_folder(into, origin)
        name, target, keys, identity = open_target(resolve_target(None, None, None, into), encrypt=False)
        report = make_fork(
            archive, archive.epoch, None, target, name, keys, identity=identity, dry_run=not live, imported=True
        )
    if as_json:
        print_json({"cluster": name, "epoch": archive.epoch, "manifest": report.fork.manifest, "dry_run": not live})
        return
    say(f"epoch {archive.epoch} of {origin} is now the beginning of {into}")
    say(
        "live: its steps and outputs are real"
        if live
        else "dry-run: it does no step and writes to no sink (see --live)"
    )
    first = "" if read_description("--into", into).get("embedded") else "its coordinators, then "
    note(f"start {first}your program with folder={str(into)!r}")


def _claim_folder(folder: Path, cluster: str) -> None:
    """Create and lock the folder. Refuse a used one, because coordinators that have run would ignore the epoch."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = FolderLock(folder)
    click.get_current_context().call_on_close(lock.release)
    if not lock.acquire() or any(folder.glob("coordinator/journal")) or any(folder.glob("data-*/raft")):
        raise Failure(Exit.REFUSED, f"a cluster has run in {folder} already", "specify a new folder", code="exists")
    if not (folder / DESCRIPTION_NAME).exists():
        initialize_folder(folder, cluster)
