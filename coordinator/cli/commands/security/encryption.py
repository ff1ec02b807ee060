"""``cleancut keys encrypt | rotate``: the keys that encrypt a store."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.arguments.settings import pass_session
from coordinator.cli.display.output import listed, note, plural, print_json, say
from coordinator.cli.display.store_versions import note_earlier_versions
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.stored_epoch import reads_a_store
from protocol.system.folder import FolderLock

if TYPE_CHECKING:
    from pathlib import Path

    from coordinator.cli.arguments.settings import Session
    from protocol.ports import ObjectStore
    from protocol.storage.rotation import Rewritten

_OBJECTS_PER_NOTE: Final = 1_000


@click.command(short_help="Encrypt the store, including future writes.")
@reads_a_store
@pass_session
def encrypt(session: Session, *, store: str | None, cluster: str | None) -> None:
    """Encrypt the store and all future writes with the keyring's newest key.

    The first time, stop all processes of the cluster. The keyring is created next to the secret, or at
    CLEANCUT_KEYRING_FILE. If interrupted, run the command again.
    """
    from protocol.storage import connect, ensure_format

    described = session.description
    if not store and not cluster and {"store", "cluster"} <= described.keys():
        # A cluster that has not run yet has nothing in its store.
        ensure_format(connect(described["store"], described["cluster"], writable=True), described["cluster"])
    opened = session.open_store(store, cluster)
    keyring = _keyring(session)
    first = not getattr(opened, "encrypted", False)
    if first:
        require_stopped(session, "turn encryption on")
    _encrypt(session, opened, keyring)
    if first:
        note(f"copy {keyring} to each machine, and keep a backup: without it no epoch can be read")


@click.command(short_help="Re-encrypt the store with a new key.")
@click.option(
    "--prepare", is_flag=True, help="Only add the key. Copy the keyring to each machine, then run `keys encrypt`."
)
@reads_a_store
@pass_session
def rotate(session: Session, *, prepare: bool, store: str | None, cluster: str | None) -> None:
    """Add a key to the keyring, and re-encrypt the store with it. The cluster can keep running."""
    from protocol.storage.keyring import add_key

    opened = session.open_store(store, cluster)
    keyring = _keyring(session)
    if not getattr(opened, "encrypted", False):
        raise Failure(
            Exit.REFUSED, f"{opened.url} is not encrypted", "run `cleancut keys encrypt`", code="not-encrypted"
        )
    key = add_key(keyring)
    if not prepare:
        _encrypt(session, opened, keyring)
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


def require_stopped(session: Session, purpose: str) -> None:
    """Refuse if the cluster is running, because its processes would keep using the old keys."""
    if session.one_folder is not None:
        lock = FolderLock(session.one_folder.path)
        if lock.acquire():
            click.get_current_context().call_on_close(lock.release)
            return
    elif session.database is not None:
        if not session.database.runs:
            return
    elif not (session.given.coordinators or session.description or session.env.get("CLEANCUT_COORDINATORS")):
        note("no coordinator is named, so none was asked whether the cluster runs")
        return
    else:
        try:
            session.client.get("status")
        except Failure as failure:
            if failure.exit is not Exit.UNREACHABLE:
                raise
            return
    raise Failure(Exit.REFUSED, "the cluster is running", f"stop all its processes before you {purpose}", code="in-use")


def _encrypt(session: Session, opened: ObjectStore, keyring: Path) -> None:
    from protocol.storage.rotation import encrypt_store

    def progress(done: Rewritten) -> None:
        if (seen := done.rewritten + done.unchanged + len(done.damaged)) % _OBJECTS_PER_NOTE == 0:
            note(f"{seen} objects so far")

    done = encrypt_store(getattr(opened, "inner", opened), keyring, progress)
    if session.as_json:
        print_json({"keyring": str(keyring), **dataclasses.asdict(done)})
    else:
        say(
            f"the store has key {done.key}: {plural(done.rewritten, 'object')} encrypted, "
            f"{done.unchanged} had it already"
        )
    if done.rewritten:
        note_earlier_versions(opened.url, "the objects as they were before")
    if done.damaged:
        problem = f"these objects are damaged, and stay as they were: {listed(done.damaged)}"
        raise Failure(Exit.INCONSISTENT, problem, "`cleancut store check` names their epochs", shown=session.as_json)
