"""``cleancut store copy``: an incremental, verified copy between stores."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coordinator.cli.arguments.settings import Session, only_cluster, pass_session
from coordinator.cli.display.output import note, plural, print_json, say, size
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure
from protocol.errors import ConfigError, ObjectConflict, ObjectCorrupt
from protocol.settings import read_location

if TYPE_CHECKING:
    from protocol.ids import ClusterName
    from protocol.ports import ObjectStore


@click.command(short_help="Copy all epochs to another store.")
@click.argument("source")
@click.argument("target")
@click.option("--cluster", help="Cluster in SOURCE; not needed where it holds only one.")
@click.option("--repair", is_flag=True, help="Also verify TARGET, and rewrite damaged or missing objects.")
@pass_session
def copy(session: Session, *, source: str, target: str, cluster: str | None, repair: bool) -> None:
    """Copy a cluster's epochs and history from the store SOURCE to the store TARGET: for a backup, or to move.

    Every object is checked on its way. The cluster may run. A second run copies only what is new, and nothing is ever
    deleted. Exit code 4: damaged epochs were left out.
    """
    import msgspec

    from coordinator.cli.sources.offline import note_old_listings
    from protocol.ids import cluster_name
    from protocol.offline.copy import Copier
    from protocol.storage.listing import list_sizes

    source = _store_in(read_location("SOURCE", source))
    target = read_location("TARGET", target)
    name = cluster_name(
        cluster or session.description.get("cluster") or session.env.get("CLEANCUT_CLUSTER") or only_cluster(source)
    )
    opened = session.open_store(source, name)
    keys = session.keys_of_store(source) or session.keys_of_store(target)
    note_old_listings(opened)
    if keys is None:
        note("signatures not checked: no secret was given (--secret-file)")
    into = open_target(session, opened, target, name, repair=repair)
    try:
        with epoch_progress("copying") as progress:
            done = Copier(opened, into, keys, repair=repair).run(dict(list_sizes(opened, "")), progress)
    except ObjectConflict as conflict:
        raise Failure(Exit.REFUSED, f"{conflict.key}: {conflict.reason}") from None
    if session.as_json:
        print_json({"source": opened.url, "target": into.url, "cluster": name, **msgspec.to_builtins(done)})
    else:
        say(
            f"copied {plural(len(done.epochs), 'epoch')} of {name} to {into.url}: "
            f"{plural(done.objects, 'object')}, {size(done.bytes)}"
        )
        if done.already_there:
            say(f"there already: {plural(len(done.already_there), 'epoch')}")
        for epoch, why in done.damaged.items():
            say(f"epoch {epoch} was left out: {why}")
    if done.damaged or done.damaged_history:
        what = plural(len(done.damaged), "damaged epoch") if done.damaged else f"the damaged {done.damaged_history[0]}"
        problem = f"{what} could not be copied"
        raise Failure(Exit.INCONSISTENT, problem, "`cleancut store check` says what is wrong", shown=True)


def _store_in(location: str) -> str:
    """Return the store inside a folder that `cleancut backup` has written, and any other location unchanged."""
    from coordinator.runtime.disasters.backup_files import INDEX_NAME
    from protocol.storage.urls import folder_of
    from protocol.system.folder import STORE_NAME

    folder = folder_of(location)
    if folder is not None and os.path.isfile(Path(folder, INDEX_NAME)):
        return str(Path(folder, STORE_NAME))
    return location


def open_target(session: Session, source: ObjectStore, url: str, name: ClusterName, *, repair: bool) -> ObjectStore:
    """The store that a copy goes to. It gets the source's ``format.json``, and so the same identity and encryption."""
    import msgspec

    from protocol.data_format import UNIFIED_FORMAT_MIN
    from protocol.epochs.digests import FORMAT_KEY
    from protocol.limits import KIB
    from protocol.storage import connect, ensure_format, raise_format, ready
    from protocol.storage.probe import probe
    from protocol.storage.urls import check_shared, folder_of, is_same_store, shown

    check_shared(url)
    if is_same_store(url, source.url):
        raise ConfigError("TARGET", f"{shown(url)} is the source itself")
    if (folder := folder_of(url)) is not None:
        Path(folder).mkdir(mode=0o700, parents=True, exist_ok=True)
    target = connect(url, name, writable=True)
    probe(target)
    described = source.get(FORMAT_KEY, size_max=4 * KIB)
    try:
        target.put(FORMAT_KEY, described)
    except ObjectConflict:
        try:
            if ensure_format(target, name, create=False) != ensure_format(source, name, create=False):
                raise Failure(
                    Exit.REFUSED, f"{shown(url)} holds another cluster named {name}", "copy to another place"
                ) from None
            # A backup adopts the source's rotated key. A store that is repaired from an older backup keeps its own.
            renew = getattr(source, "encrypted", False) and not repair
        except ObjectCorrupt:
            if not repair:
                raise
            renew = True
        if renew:
            target.replace(FORMAT_KEY, described)
        source_format = msgspec.json.decode(described)["format"]
        if source_format >= UNIFIED_FORMAT_MIN:
            raise_format(target, name, source_format)
    opened = ready(target, name, writable=False, secret_file=session.secret_file)
    if getattr(source, "encrypted", False) and not getattr(opened, "encrypted", False):
        raise Failure(Exit.REFUSED, f"the source is encrypted, and {shown(url)} is not", "copy once without --repair")
    return opened
