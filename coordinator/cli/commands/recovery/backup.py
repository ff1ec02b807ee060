"""``cleancut backup``: incrementally copies a store, the coordinators' ledger and a folder's files."""

from __future__ import annotations

import shlex
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.arguments.settings import Session, folder_of_session, pass_session
from coordinator.cli.commands.storage.store_copy import open_target
from coordinator.cli.display.output import listed, note, plural, print_json, say, size
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure, unsaved_edits
from coordinator.cli.sources.coordinator_data import coordinators_in, first_listening, own_ledgers
from coordinator.cli.sources.damage import report_damage
from coordinator.cli.sources.epoch_hold import holding
from protocol.errors import ConfigError, ObjectConflict
from protocol.system.folder import (
    COORDINATOR_NAME,
    DESCRIPTION_NAME,
    LOCAL_NAME,
    LOCK_NAME,
    STORE_NAME,
    FolderLock,
    local_root,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.keys import ClusterKeys
    from protocol.offline.copy import CopyResult
    from protocol.ports import ObjectStore

EPOCH_SECONDS: Final = 60.0


@click.command(short_help="Back up a folder or cluster, even while it runs.")
@click.argument("dest")
@pass_session
def backup(session: Session, *, dest: str) -> None:
    """Back up the epochs, savepoints, settings, keys and local participant logs of --dir to the folder DEST.

    A running cluster takes an epoch first. Later backups to DEST are incremental, and an interrupted one leaves the
    previous backup intact. Restore with `cleancut recover --from DEST`. Exit code 4: damaged epochs were skipped.
    """
    from coordinator.cli.commands.recovery.backup_secret import endorse_backup, endorse_copied, former_keys
    from coordinator.runtime.disasters.backup_files import FileBackup, files_of, read_index
    from coordinator.runtime.disasters.copies import copy_of
    from coordinator.runtime.disasters.recorded_group import group_in, with_group
    from coordinator.runtime.disasters.recovery import newest_ledger
    from protocol.epochs.ledger_copy import read_copy, write_copy
    from protocol.offline.retained_epochs import is_removed
    from protocol.offline.verify import newest_epoch
    from protocol.storage.urls import folder_of

    folder = folder_of_session(session)
    store = session.open_store(None, None)
    keys = session.keys
    cluster = session.description.get("cluster")
    alone = session.one_folder
    if keys is None or not cluster:
        raise ConfigError("--dir", f"{folder / DESCRIPTION_NAME} must name the cluster and its secret")
    stored = [Path(root, cluster)] if (root := folder_of(store.url)) else []
    path = _claim_folder(dest, [folder, *stored])
    last = read_index("DEST", path)
    if last is not None and last.cluster != cluster:
        raise Failure(Exit.REFUSED, f"{path} is a backup of cluster {last.cluster}", "specify another folder")
    into = open_target(session, store, str(path.absolute() / STORE_NAME), cluster, repair=False)
    former = None if last is None else former_keys(files_of(path, last.number), keys)
    if former is not None:
        endorse_backup(into, former, into, keys)

    # The epochs come first, so that the ledger and the logs, which are copied later, reach at least as far.
    pin_name = ""
    warnings: list[str] = []
    is_incomplete = False
    if alone.runs if alone is not None else first_listening((address.host, address.port) for address in session.places):
        is_incomplete, warnings = _take_epoch(session)
        # Pin the epoch. Otherwise retention could remove it, and truncate the logs, before they are copied.
        if fresh := newest_epoch(store):
            pin_name = click.get_current_context().with_resource(holding(session, store, fresh, "backup"))
    taken_at = time.time_ns() // 1_000_000
    copied = copy_epochs(store, into, keys, repair=False)
    endorse_copied(into, keys, copied.epochs)
    epoch = max([0, *copied.epochs, *copied.already_there])

    configs = coordinators_in(folder, cluster)
    own = own_ledgers(cluster, None if alone is None else folder, configs)
    ledger_copy = read_copy(store, keys)
    if (ledger := newest_ledger(cluster, own, ledger_copy)) is not None:
        if not epoch and ledger.state.committed:
            problem = f"{store.url} has no intact epoch, so {path} stays as it was"
            raise Failure(Exit.INCONSISTENT, problem, "`cleancut store check` says what is wrong")
        ledger.state.savepoints.pop(pin_name, None)
        write_copy(into, keys, with_group(copy_of(ledger.state), group_in(ledger_copy)))
    if former is not None:
        # If this backup is interrupted, it is restored with the former secret, which must accept the new ledger.
        endorse_backup(into, keys, into, former)
    without = [folder / LOCK_NAME, folder / COORDINATOR_NAME, *(config.data_dir for config in configs)]
    files = FileBackup(folder, path, last, [*without, *stored])
    files.copy()
    if epoch and not pin_name and is_removed(store, epoch):
        raise Failure(Exit.FAILED, f"retention has removed epoch {epoch} while it was copied", "run the backup again")
    files.finish(cluster=cluster, epoch=epoch, taken_at=taken_at)

    local = local_root(folder / LOCAL_NAME, cluster)
    participants = () if ledger is None else ledger.participants.listed()
    in_database = [member.id for member in participants if member.shared_log]
    hosts = (member for member in participants if not (member.agentless or member.shared_log))
    elsewhere = [member.id for member in hosts if not (local / member.id).is_dir()]
    objects = copied.objects + files.copied
    written = copied.bytes + files.bytes
    if session.as_json:
        document = {"backup": str(path), "cluster": cluster, "epoch": epoch, "objects": objects, "bytes": written}
        print_json(
            {**document, "without_logs": elsewhere + in_database, "damaged": copied.damaged, "warnings": warnings}
        )
    else:
        newest = f"up to epoch {epoch}" if epoch else "before its first epoch"
        say(f"{path} has {folder} {newest}; copied {plural(objects, 'file')}, {size(written)}")
        for number, why in copied.damaged.items():
            say(f"epoch {number} was left out: {why}")
    for warning in warnings:
        note(f"warning: {warning}")
    _note_omissions(copied, files.left_out, local, elsewhere=elsewhere, in_database=in_database)
    _note_next_steps(session, folder, path, is_first=last is None)
    if copied.damaged:
        if max(copied.damaged) > epoch:  # later epochs would inherit the damage
            report_damage(session)
        problem = f"{plural(len(copied.damaged), 'damaged epoch')} could not be copied"
        raise Failure(Exit.INCONSISTENT, problem, "`cleancut store check` says what is wrong", shown=True)
    if is_incomplete:
        raise unsaved_edits(epoch)


def _note_omissions(
    copied: CopyResult, links: Iterable[object], local: Path, *, elsewhere: list[str], in_database: list[str]
) -> None:
    """Name all that a restore from this backup would lack."""
    for key in copied.damaged_history:
        note(f"without {key}: it is damaged")
    if elsewhere:
        note(f"without the input logs and effect ledgers of {listed(elsewhere)}: they are not in {local}")
    if in_database:
        note(
            f"without the logs and steps of {listed(in_database)}: they are in PostgreSQL. "
            "Back that up now, with `pg_dump --schema` or your server's own backups"
        )
    for link in links:
        note(f"without {link}: it is a link to a folder")


def _note_next_steps(session: Session, folder: Path, path: Path, *, is_first: bool) -> None:
    """Say how to keep the backup at `path`, and how to restore it."""
    if session.secret_file is not None and not session.secret_file.absolute().is_relative_to(folder.absolute()):
        note(f"without the secret {session.secret_file}: keep a copy of it, too")
    elif is_first:
        note(f"it holds the cluster's keys: keep it as private as {folder}")
    if is_first:
        note(f"to restore it: cleancut recover --from {shlex.quote(str(path))} --dir {shlex.quote(str(folder))}")


def copy_epochs(
    source: ObjectStore, target: ObjectStore, keys: ClusterKeys, *, repair: bool, source_keys: ClusterKeys | None = None
) -> CopyResult:
    """Copy all epochs that the source has now."""
    from protocol.offline.copy import Copier
    from protocol.storage.listing import list_sizes

    # A backup mirrors the history's compactions and purges. Restoring from one never deletes anything.
    copier = Copier(source, target, keys, repair=repair, mirror=not repair, source_keys=source_keys)
    try:
        with epoch_progress("copying") as progress:
            return copier.run(dict(list_sizes(source, "")), progress)
    except ObjectConflict as conflict:
        raise Failure(Exit.REFUSED, f"{conflict.key}: {conflict.reason}") from None


def _claim_folder(dest: str, copied: list[Path]) -> Path:
    """Create the backup folder, and lock it until the command exits."""
    from protocol.settings import read_path

    if "://" in dest:
        raise ConfigError(
            "DEST", "must be a folder, because it gets the keys; `cleancut store copy` copies to a bucket"
        )
    path = read_path("DEST", dest)
    if inside := next((source for source in copied if path.resolve().is_relative_to(source.resolve())), None):
        raise ConfigError("DEST", f"{path} is inside of {inside}, and would be lost with it")
    names = {entry.name for entry in path.iterdir()} - {"lost+found"} if path.exists() else set()
    if names and (LOCK_NAME not in names or DESCRIPTION_NAME in names):
        raise Failure(Exit.REFUSED, f"{path} is neither empty nor a backup", "specify a new folder", code="exists")
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = FolderLock(path)
    if not lock.acquire():
        raise Failure(Exit.REFUSED, f"{path} is in use by {lock.holder}", "wait until it finishes", code="in-use")
    click.get_current_context().call_on_close(lock.release)
    return path


def _take_epoch(session: Session) -> tuple[bool, list[str]]:
    """Take an epoch for the recent work of hosts whose logs are not copied.

    Returns whether it may lack files of a participant, and warnings.
    """
    try:
        body = {"reason": "backup", "wait": True}
        seconds = session.given.timeout or EPOCH_SECONDS
        taken = session.client.call("POST", "epochs", body=body, repeatable=False, timeout=seconds)
        if taken.get("state") == "committed":
            return bool(taken.get("incomplete")), list(taken.get("warnings", ()))
        why = f"epoch {taken.get('epoch')} was aborted"
    except Failure as failure:
        why = failure.message
    return False, [f"no new epoch was taken, so the backup has the previous one: {why}"]
