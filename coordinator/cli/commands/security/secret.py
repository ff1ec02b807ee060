"""``cleancut keys change-secret | endorse``: a new secret, under which the stored data stays valid.

The endorsement (`protocol.epochs.endorsements`) is written before the secret is replaced. So an interrupted change
leaves the old secret in force, and can be repeated.
"""

from __future__ import annotations

import os
import stat
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.security.encryption import require_stopped
from coordinator.cli.display.output import note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.coordinator_data import first_listening
from coordinator.cli.sources.stored_epoch import reads_a_store
from protocol.errors import ConfigError
from protocol.limits import SECRET_BYTES_MIN
from protocol.system.files import write_durably

if TYPE_CHECKING:
    from coordinator.runtime.disasters.signed_documents import SignedDocuments
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

FORMER_SUFFIX: Final = ".former"


@click.command("change-secret", short_help="Replace the cluster's secret, and keep its data valid.")
@pass_session
def change_secret(session: Session) -> None:
    """Give the cluster a new secret. Stop all its processes first.

    Its epochs, savepoints, backups and audit log stay valid. The old secret, all access tokens and all participants'
    keys stop working. If interrupted, run the command again.
    """
    from protocol.epochs.endorsements import Endorsements
    from protocol.keys import ClusterKeys
    from protocol.separate_keys import secret_file

    if session.database is not None:
        session.database.cluster.require_known_format(str(session.database))
    keys = _operator_keys(session)
    _require_stopped_cluster(session)
    store = initialized_store(session)
    signed = documents_to_keep(store, keys)
    random = os.urandom(SECRET_BYTES_MIN)
    secret = secret_file(random, ()) if keys.separate else random
    if store is not None:
        Endorsements(store, ClusterKeys.from_secret(secret)).add(signed.digests)

    former = None
    if session.database is not None:
        from protocol.postgres.cluster import replace_secret

        if not replace_secret(session.database.pool, session.database.cluster.secret, secret):
            raise Failure(Exit.REFUSED, "another command has just changed the secret", "run this one again")
    else:
        assert session.secret_file is not None, "the keys come from it"
        former = replace_secret_file(session.secret_file, secret if keys.separate else f"{secret.hex()}\n".encode())

    if session.as_json:
        print_json({"epochs": signed.epochs, "not_signed": signed.not_signed, "former": former and str(former)})
        return
    say(f"{session.database or session.secret_file} has a new secret, and {plural(signed.epochs, 'epoch')} from before")
    if former is not None:
        note(f"the old one is in {former}")
    if keys.separate:
        note("copy the new one to each coordinator, and run `cleancut keys participant NAME --into DIR` for each key")
    elif session.home is None:
        note("copy the new one to each machine")
    note("then start the cluster, run `cleancut keys renew NAME` for each access token, and make a backup")


@click.command(short_help="Keep what a former secret has signed valid.")
@click.argument("former_secret_file", type=click.Path(path_type=Path))
@reads_a_store
@pass_session
def endorse(session: Session, former_secret_file: Path, *, store: str | None, cluster: str | None) -> None:
    """Make the epochs and audit entries that a former secret has signed valid under the current one.

    Use this after you have replaced the secret file yourself, or with --store for an older copy of the store. It
    accepts what is there now, and nothing that the former secret signs later. The cluster can keep running.
    """
    from coordinator.runtime.disasters.signed_documents import signed_documents
    from protocol.epochs.endorsements import Endorsements
    from protocol.keys import ClusterKeys, read_secret

    keys = _operator_keys(session)
    former = ClusterKeys.from_secret(read_secret(former_secret_file))
    if former.public_key() == keys.public_key():
        raise ConfigError("FORMER_SECRET_FILE", "this is the current secret; specify the one that it has replaced")
    opened = session.open_store(store, cluster)
    signed = signed_documents(opened, former)
    if not signed.digests:
        problem = f"{former_secret_file} has signed nothing in {opened.url}"
        raise Failure(Exit.NOT_FOUND, problem, "check that it is a former secret of this cluster, byte for byte")
    Endorsements(opened, keys).add(signed.digests)
    records = len(signed.digests) - signed.epochs
    if session.as_json:
        print_json({"epochs": signed.epochs, "records": records})
    else:
        say(f"endorsed {plural(signed.epochs, 'epoch')} and {plural(records, 'other record')} in {opened.url}")


def _operator_keys(session: Session) -> ClusterKeys:
    if session.keys is None:
        raise click.UsageError("this needs the cluster's secret: use --dir or --database")
    session.keys.token("operator")  # raises if this is only a participant's key
    return session.keys


def _require_stopped_cluster(session: Session) -> None:
    if session.home is not None:
        require_stopped(session, "change its secret")
    elif not all(map(session.description.get, ("cluster", "coordinators", "store"))):
        raise click.UsageError("use --dir with the folder of `cleancut keys init`, or --database")
    elif address := first_listening((place.host, place.port) for place in session.places):
        hint = "stop all the cluster's processes before you change its secret"
        raise Failure(Exit.REFUSED, f"a coordinator is running at {address}", hint, code="in-use")


def documents_to_keep(store: ObjectStore | None, keys: ClusterKeys) -> SignedDocuments:
    """Return what must stay valid when this secret is replaced. Refuses a secret that is not the store's."""
    from coordinator.runtime.disasters.signed_documents import SignedDocuments, signed_documents
    from protocol.epochs.endorsements import ENDORSE_HINT

    if store is None:
        return SignedDocuments([], 0, [])
    signed = signed_documents(store, keys)
    if signed.not_signed and not signed.epochs:
        hint = f"check that the secret file belongs to this cluster; {ENDORSE_HINT}"
        raise Failure(Exit.INCONSISTENT, f"this secret has signed no epoch in {store.url}", hint)
    if signed.not_signed:
        epochs = plural(len(signed.not_signed), "epoch")
        note(f"{epochs} had no valid signature and still have none, such as {signed.not_signed[-1]}")
    return signed


def replace_secret_file(path: Path, content: bytes) -> Path:
    """Replace the file's content, and return the new file that has its old content."""
    path = path.resolve()
    before = path.stat()
    suffixes = (FORMER_SUFFIX if number == 1 else f"{FORMER_SUFFIX}.{number}" for number in count(1))
    former = next(name for suffix in suffixes if not (name := path.with_name(path.name + suffix)).exists())
    for file, data in ((former, path.read_bytes()), (path, content)):
        write_durably(file, data)
        # The cluster and its backup may run as another user than this command.
        try:
            os.chown(file, before.st_uid, before.st_gid)
        except PermissionError:
            note(f"only you can read {file} now; if the cluster runs as another user, change its owner")
        else:
            file.chmod(stat.S_IMODE(before.st_mode))
    return former


def initialized_store(session: Session) -> ObjectStore | None:
    """Open the store, or return None if it was never initialized."""
    from protocol.epochs.digests import FORMAT_KEY
    from protocol.ids import cluster_name
    from protocol.storage import connect
    from protocol.storage.listing import exists
    from protocol.storage.urls import folder_of

    url = session.description["store"]
    cluster = cluster_name(session.description["cluster"])
    if (root := folder_of(url)) and os.path.isdir(root) and cluster not in os.listdir(root):
        return None
    bare = connect(url, cluster, writable=False)
    return session.open_store(None, None) if exists(bare, FORMAT_KEY) else None
