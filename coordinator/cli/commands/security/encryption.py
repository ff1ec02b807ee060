"""``cleancut keys encrypt | rotate``: the keys that encrypt a store and the logs."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import listed, note, plural, print_json, say
from coordinator.cli.display.store_versions import note_earlier_versions
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.local import reader
from coordinator.cli.sources.stored_epoch import reads_a_store
from protocol.errors import ConfigError
from protocol.postgres_url import names_postgres
from protocol.settings import bare
from protocol.system.folder import LOCAL_NAME, FolderLock, local_root

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.ports import ObjectStore
    from protocol.storage.rotation import Rewritten

_OBJECTS_PER_NOTE: Final = 1_000


class _Logs(NamedTuple):
    """Where the command finds participants' logs."""

    folders: list[Path]
    urls: list[str]


def _names_logs(function: Callable[..., Any]) -> Callable[..., Any]:
    """The options for logs that are neither in the cluster's folder nor in its database."""
    local = click.option(
        "--local",
        multiple=True,
        type=click.Path(path_type=Path, file_okay=False, exists=True),
        metavar="DIR",
        help="The setting local=, if it is outside --dir; may be repeated.",
    )
    log = click.option("--log", default="", metavar="URL", help="The setting log=, if the logs are in PostgreSQL.")
    return local(log(function))


@click.command(short_help="Encrypt the store and the logs, including future writes.")
@_names_logs
@reads_a_store
@pass_session
def encrypt(session: Session, *, local: tuple[Path, ...], log: str, store: str | None, cluster: str | None) -> None:
    """Encrypt the store, the logs and all future writes with the keyring's newest key.

    The first time, stop all processes of the cluster. The keyring is created next to the secret, or at
    CLEANCUT_KEYRING_FILE. If interrupted, run the command again. A log that the command cannot reach is
    encrypted when its participant starts.
    """
    from protocol.storage import connect, ensure_format

    described = session.description
    if not store and not cluster and {"store", "cluster"} <= described.keys():
        # A cluster that has not run yet has nothing in its store.
        ensure_format(connect(described["store"], described["cluster"], writable=True), described["cluster"])
    opened = session.open_store(store, cluster)
    keyring = _keyring(session)
    first = not getattr(opened, "encrypted", False)
    logs = _logs_of(session, local, log, is_own=not (store or cluster) or _is_described(session, opened))
    if first:
        require_stopped(session, "turn encryption on")
    _encrypt(session, opened, keyring, logs, runs=not first and any(logs) and _runs(session))
    if first:
        note(f"copy {keyring} to each machine, and keep a backup: without it no epoch or log can be read")


@click.command(short_help="Re-encrypt the store and the logs with a new key.")
@click.option(
    "--prepare", is_flag=True, help="Only add the key. Copy the keyring to each machine, then run `keys encrypt`."
)
@_names_logs
@reads_a_store
@pass_session
def rotate(
    session: Session, *, prepare: bool, local: tuple[Path, ...], log: str, store: str | None, cluster: str | None
) -> None:
    """Add a key to the keyring, and re-encrypt the store and the logs with it.

    The cluster can keep running. A log in a folder then needs the older keys until its participant starts again.
    """
    from protocol.storage.keyring import add_key

    opened = session.open_store(store, cluster)
    keyring = _keyring(session)
    if not getattr(opened, "encrypted", False):
        raise Failure(
            Exit.REFUSED, f"{opened.url} is not encrypted", "run `cleancut keys encrypt`", code="not-encrypted"
        )
    logs = _logs_of(session, local, log, is_own=not (store or cluster) or _is_described(session, opened))
    key = add_key(keyring)
    if not prepare:
        _encrypt(session, opened, keyring, logs, runs=any(logs) and _runs(session))
        note(f"machines with a copy of {keyring} need the new one now; their epochs abort until then")
    elif session.as_json:
        print_json({"key": key, "keyring": str(keyring)})
    else:
        say(f"key {key} is in {keyring}; copy the file to each machine, then run `cleancut keys encrypt`")


def _keyring(session: Session) -> Path:
    from protocol.storage.keyring import VARIABLE, keyring_path

    path = keyring_path(session.secret_file)
    if path is None:
        raise click.UsageError(f"cannot locate the keyring: use --dir, --secret-file or {VARIABLE}")
    return path


def _logs_of(session: Session, local: tuple[Path, ...], log: str, *, is_own: bool) -> _Logs:
    """The logs that the options name, and with `is_own` those of the session's folder or database."""
    if (log := bare(log)) and not names_postgres(log):
        raise ConfigError("--log", "must be a URL like postgresql://user:password@host:port/database")
    folders = [*local]
    urls = [log] if log else []
    if is_own:
        if session.database is not None:
            urls.append(session.database.url)
        elif session.folder is not None and (session.folder / LOCAL_NAME).is_dir():
            folders.append(session.folder / LOCAL_NAME)
    return _Logs(folders, urls)


def _is_described(session: Session, opened: ObjectStore) -> bool:
    """Whether ``--store`` and ``--cluster`` have named the store of the session's folder or database."""
    from protocol.storage import cluster_of, connect

    described = session.description
    if "store" not in described or described.get("cluster") != cluster_of(opened)[0]:
        return False
    return connect(described["store"], described["cluster"], writable=False).url == opened.url


def require_stopped(session: Session, purpose: str) -> None:
    """Refuse if the cluster is running, because its processes would keep using the old keys."""
    if _runs(session):
        raise Failure(
            Exit.REFUSED, "the cluster is running", f"stop all its processes before you {purpose}", code="in-use"
        )


def _runs(session: Session) -> bool:
    """Whether the cluster runs. A stopped program's folder stays locked until the command ends, so ask only once."""
    if session.one_folder is not None:
        lock = FolderLock(session.one_folder.path)
        if not lock.acquire():
            return True
        click.get_current_context().call_on_close(lock.release)
        return False
    if session.database is not None:
        return session.database.runs
    if not (session.given.coordinators or session.description or session.env.get("CLEANCUT_COORDINATORS")):
        note("no coordinator is named, so none was asked whether the cluster runs")
        return False
    try:
        session.client.get("status")
    except Failure as failure:
        if failure.exit is not Exit.UNREACHABLE:
            raise
        return False
    return True


def _encrypt(session: Session, opened: ObjectStore, keyring: Path, logs: _Logs, *, runs: bool) -> None:
    from protocol.storage.rotation import encrypt_store

    def progress(done: Rewritten) -> None:
        if (seen := done.rewritten + done.unchanged + len(done.damaged)) % _OBJECTS_PER_NOTE == 0:
            note(f"{seen} objects so far")

    store = getattr(opened, "inner", opened)
    done = encrypt_store(store, keyring, progress)
    in_logs = _encrypt_logs(store, keyring, done.key, logs, runs=runs)
    if session.as_json:
        print_json({"keyring": str(keyring), **dataclasses.asdict(done), "logs": dataclasses.asdict(in_logs)})
    else:
        say(
            f"the store has key {done.key}: {plural(done.rewritten, 'object')} encrypted, "
            f"{done.unchanged} had it already"
        )
        if any(logs):
            say(f"files and rows of the logs: {in_logs.rewritten} encrypted")
    if done.rewritten:
        note_earlier_versions(opened.url, "the objects as they were before")
    if in_logs.in_use:
        note(
            f"keep the older keys: {listed(in_logs.in_use)} cannot be rewritten while the cluster runs. Restart its "
            "participants, and run `cleancut keys encrypt` again"
        )
    if session.home is None:
        note("any other log is encrypted when its participant next starts; keep the older keys until all have")
    if damaged := done.damaged + in_logs.damaged:
        problem = f"these are damaged, and stay as they were: {listed(damaged)}"
        hint = "`cleancut store check` names their epochs" if done.damaged else "restore the logs from a backup"
        raise Failure(Exit.INCONSISTENT, problem, hint, shown=session.as_json)


def _encrypt_logs(store: ObjectStore, keyring: Path, key_id: str, logs: _Logs, *, runs: bool) -> Any:  # noqa: ANN401 - imported by name
    from protocol.storage import cluster_of
    from protocol.storage.encrypted import Key
    from protocol.storage.keyring import read_keyring

    cluster, identity = cluster_of(store)
    key = Key(key_id, read_keyring(keyring)[key_id])
    encryption = reader("log_encryption").LogEncryption()
    for folder in logs.folders:
        encryption.add_folders(local_root(folder, cluster), cluster, identity, key, runs=runs)
    for url in logs.urls:
        encryption.add_database(url, cluster, identity, key, runs=runs)
    return encryption
