"""``cleancut epoch fork``: creates a new cluster from an epoch. The original is only read.

A coordinator is needed only to resolve a savepoint name.
"""

from __future__ import annotations

import os
import shlex
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordinator.cli.display.output import note, print_json, say, size
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.epoch_hold import holding
from coordinator.cli.sources.stored_epoch import number_in
from protocol.errors import ConfigError
from protocol.system.folder import initialize_folder, read_description
from protocol.system.fsync import sync_file

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session
    from protocol.ids import ClusterName
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

_NOT_CONFINED: Final = (
    "repeatable tools run for real, and Cleancut cannot confine them. "
    "Workspaces are copied, but a shell command or a tool "
    "with a path of its own can change the original's files, and whatever else it reaches"
)


class ForkTarget(NamedTuple):
    """Store, name and secret of a fork."""

    cluster: str
    store: str
    secret_file: Path
    program_folder: Path | None = None
    """Set for a fork in folder mode."""
    cluster_folder: Path | None = None
    """Set if `keys init` has made the fork's folder."""


def fork(
    session: Session,
    number: int | str,
    place: ForkTarget,
    *,
    from_store: str | None,
    from_cluster: str | None,
    do_repeatable: bool = False,
) -> None:
    """Create a fork, and print the next steps.

    Args:
        session: Names the original: its store, and its secret to check the signature.
        number: The epoch, ``latest``, or a savepoint's name.
        place: The fork's name, store and secret.
        from_store: The original's store. Defaults to the session's.
        from_cluster: The original's name. Defaults to the session's, or the only cluster in the store.
        do_repeatable: Whether the fork really runs `repeatable` steps.

    Raises:
        Failure: There is no such epoch.
        ConfigError: The destination is in use, or is the original itself.
        StoreError: The epoch is damaged, or a store failed.
    """
    from protocol.ids import cluster_name
    from protocol.restore.forks import make_fork

    name = cluster_name(place.cluster)
    source = session.open_store(from_store, from_cluster)
    source_cluster = str(getattr(source, "cluster", ""))
    epoch = number_in(session, source, number)
    _require_other_name(name, source_cluster)
    source_keys = session.keys_of_store(from_store)
    if source_keys is None:
        note("signature not checked: no secret was given (--secret-file)")
    made_secret = _secret_of(place.secret_file, session.secret_file)
    _, target, keys, identity = open_target(place, encrypt=getattr(source, "encrypted", False))
    with holding(session, source, epoch, "fork"):
        report = make_fork(
            source,
            epoch,
            source_keys,
            target,
            name,
            keys,
            identity=identity,
            do_repeatable=do_repeatable,
            progress=_bar(session),
        )
    document: dict[str, Any] = {
        "cluster": str(name),
        "epoch": epoch,
        "manifest": report.fork.manifest,
        "origin": {"cluster": report.fork.origin_cluster, "manifest": report.fork.origin_manifest},
        "dry_run": report.fork.dry_run,
        **({"do_repeatable": True, "warning": _NOT_CONFINED} if do_repeatable else {}),
        "store": place.store,
        "secret_file": str(place.secret_file),
        "secret_made": made_secret,
        "objects_copied": report.copied,
        "objects_present": report.present,
        "bytes_copied": report.bytes,
    }
    if session.as_json:
        print_json(document)
        return
    say(f"epoch {epoch} of {report.fork.origin_cluster} is now the beginning of cluster {name} in {place.store}")
    say(
        f"{report.copied} objects copied ({size(report.bytes)})"
        + (f", {report.present} were there already" if report.present else "")
    )
    if do_repeatable:
        say("dry-run: its participants do only repeatable steps, and write to no sink")
        say(_NOT_CONFINED)
    else:
        say("dry-run: its participants run no steps and write to no sink; the original is untouched")
    note(f"the fork's secret is {place.secret_file}" + (" (new)" if made_secret else ""))
    note(
        f"check it: cleancut epoch verify {epoch} --store {shlex.quote(str(place.store))} --cluster {name} "
        f"--secret-file {shlex.quote(str(place.secret_file))}"
    )
    if place.program_folder is not None:
        note(f"then start your program with folder={str(place.program_folder)!r}")
        return
    folder = place.cluster_folder or Path(name)
    note("then start its coordinators:")
    for command in _start_commands(place, folder):
        note(f"  {shlex.join(command)}")
    note(f"and start your program with folder={str(folder)!r}")


def _start_commands(place: ForkTarget, folder: Path) -> list[list[str]]:
    """Return the commands that start a fork's coordinators. Without a folder of `keys init`, they first make one."""
    from protocol.storage.keyring import keyring_path
    from protocol.storage.urls import folder_of

    if place.cluster_folder is not None:
        return [["cleancut", "coordinator", "--config", str(path)] for path in sorted(folder.glob("*.toml"))]
    store = str(Path(path).absolute()) if (path := folder_of(place.store)) else place.store
    # The original's coordinator may have the usual ports.
    with socket.create_server(("127.0.0.1", 0)) as raft, socket.create_server(("127.0.0.1", 0)) as http:
        address = f"c1=127.0.0.1:{raft.getsockname()[1]}:{http.getsockname()[1]}"
    commands = [
        [
            "cleancut",
            "keys",
            "init",
            str(folder),
            "--cluster",
            place.cluster,
            "--store",
            store,
            "--coordinators",
            address,
        ],
        ["cp", str(place.secret_file), str(folder / "cluster.secret")],
    ]
    keyring = keyring_path(place.secret_file)
    if keyring is not None and keyring.exists() and keyring != (copy := keyring_path(folder / "cluster.secret")):
        commands.append(["cp", str(keyring), str(copy)])
    return [*commands, ["cleancut", "coordinator", "--config", str(folder / "c1.toml")]]


def open_target(place: ForkTarget, *, encrypt: bool) -> tuple[ClusterName, ObjectStore, ClusterKeys, str]:
    """Name, store, keys and identity of a fork. With `encrypt`, a store without epochs is encrypted first."""
    from protocol.epochs.digests import EPOCHS_PREFIX
    from protocol.ids import cluster_name
    from protocol.keys import ClusterKeys, read_secret
    from protocol.postgres_url import names_table
    from protocol.storage import connect, ensure_format, open_store
    from protocol.storage.keyring import keyring_path
    from protocol.storage.rotation import encrypt_store
    from protocol.storage.urls import check_kept, folder_of

    name = cluster_name(place.cluster)
    keys = ClusterKeys.from_secret(read_secret(place.secret_file))
    if names_table(place.store):
        check_kept(place.store)
    if folder := folder_of(place.store):
        Path(folder).mkdir(mode=0o700, parents=True, exist_ok=True)
    bare = connect(place.store, name, writable=True)
    identity = ensure_format(bare, name)
    if encrypt and not any(bare.list(EPOCHS_PREFIX)) and (keyring := keyring_path(place.secret_file)):
        encrypt_store(bare, keyring)
        note(f"the fork is encrypted, too; its keyring is {keyring}")
    return name, open_store(place.store, name, secret_file=place.secret_file), keys, identity


def create_folder(session: Session, source: ObjectStore, number: int | str, folder: Path, cluster: str | None) -> None:
    """Create the folder of a fork in folder mode. A wrong epoch or name is refused first, so nothing is left behind."""
    from protocol.ids import cluster_name

    number_in(session, source, number)
    original = str(getattr(source, "cluster", ""))
    name = cluster_name(cluster or f"{original}-fork")
    _require_other_name(name, original)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    initialize_folder(folder, name)


def _require_other_name(name: str, original: str) -> None:
    if name == original:
        raise ConfigError("--cluster", f"{name} is the original's own name; a fork needs another one")


def resolve_target(cluster: str | None, store: str | None, secret_file: Path | None, into: Path | None) -> ForkTarget:
    """Resolve the fork's destination from the options, or from a folder created by `keys init`.

    Raises:
        Failure: Something is missing.
        ConfigError: The folder holds no description.
    """
    if into is not None and not into.exists():
        hint = "make it first with `cleancut keys init`, or leave out --store and --fork-secret-file"
        raise Failure(Exit.USAGE, f"--into: there is no folder {into}", hint)
    description: dict[str, Any] = {} if into is None else read_description("--into", into)
    name = cluster or description.get("cluster")
    location = store or description.get("store")
    if not name or not location:
        raise Failure(
            Exit.USAGE,
            "a fork needs a name and a store of its own",
            "pass --cluster NEW --store STORE, or --into DIR with a folder of `cleancut keys init`",
        )
    secret = secret_file or description.get("secret_file")
    if secret is None:
        secret = Path(f"{name}.secret")
    if description.get("embedded"):
        return ForkTarget(str(name), str(location), Path(secret), program_folder=into)
    is_as_described = not (cluster or store or secret_file)
    return ForkTarget(str(name), str(location), Path(secret), cluster_folder=into if is_as_described else None)


def _secret_of(path: Path, original: Path | None) -> bool:
    """Create the fork's secret if it is missing, and return whether it was created.

    Raises:
        ConfigError: `path` is the original's secret.
    """
    if original is not None and path.exists() and original.exists() and path.samefile(original):
        raise ConfigError("--fork-secret-file", f"{path} is the original's secret; a fork has one of its own")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        return False
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(os.urandom(32).hex() + "\n")
        file.flush()
        sync_file(file.fileno())
    return True


def _bar(session: Session) -> Any:  # noqa: ANN401 - a callable
    """Progress on a terminal, none in a pipe."""
    if session.as_json or not sys.stderr.isatty():
        return lambda done, of: None

    def show(done: int, total: int) -> None:
        end = "\n" if done == total else ""
        sys.stderr.write(f"\rcopying: {done} of {total} objects{end}")
        sys.stderr.flush()

    return show
