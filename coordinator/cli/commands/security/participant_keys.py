"""``cleancut keys separate | participant``: each participant gets a key of its own (`protocol.separate_keys`)."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.security.encryption import require_stopped
from coordinator.cli.commands.security.named_tokens import issue
from coordinator.cli.commands.security.secret import documents_to_keep, initialized_store, replace_secret_file
from coordinator.cli.display.output import note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.coordinator_data import first_listening
from protocol.errors import ConfigError, IllegalName
from protocol.ids import participant_id
from protocol.system.files import write_durably
from protocol.system.folder import DESCRIPTION_NAME, LOCAL_NAME, how_to_grow, read_description

if TYPE_CHECKING:
    from protocol.keys import ClusterKeys


@click.command()
@pass_session
def separate(session: Session) -> None:
    """Switch a cluster from a shared secret to one key per participant. Stop all its processes first.

    The cluster gets a new secret, for coordinators and operators alone. Its epochs stay readable. The old secret and
    all tokens stop working. Then make each participant's key with `cleancut keys participant`.
    """
    keys, path = _secret(session)
    kept, doubted = (0, []) if keys.separate else _separate(session, keys, path)
    if session.as_json:
        print_json({"secret_file": str(path), "moved": not keys.separate, "epochs": kept, "not_signed": doubted})
    elif keys.separate:
        say("the cluster has separate keys already")
    else:
        say(f"the cluster has separate keys now, and {plural(kept, 'epoch')} from before")
        note("next: `cleancut keys participant NAME --into DIR` for each participant, new tokens, and a new backup")


@click.command()
@click.argument("name")
@click.option(
    "--into", required=True, type=click.Path(path_type=Path), help="The participant's folder; made if missing."
)
@click.option("--days", type=click.IntRange(1, 3650), default=365, show_default=True, help="How long the key is valid.")
@pass_session
def participant(session: Session, name: str, *, into: Path, days: int) -> None:
    """Write all that one participant needs, for Participant(folder=DIR). Its key lets it be NAME, and nothing more.

    NAME is an id, or for pods a pattern such as 'worker-*'. Run it again to renew the key. A cluster that has never run
    gets separate keys with this; another one needs `cleancut keys separate` first.
    """
    from protocol.separate_keys import KEY_NAME, SeparateKeys
    from protocol.storage.keyring import keyring_path
    from protocol.tokens import DAY_MS, new_grant, token_of

    _check_name(name)
    keys, path = _secret(session)
    description = _description(session, name, into)
    if not keys.separate:
        if _has_run(session):
            hint = "stop its processes, and migrate it with `cleancut keys separate`"
            raise Failure(Exit.REFUSED, "the processes of this cluster share one secret", hint, code="shared-secret")
        _separate(session, keys, path)
        del session.keys  # it is cached, and the secret has changed
    assert isinstance(session.keys, SeparateKeys), "the cluster has separate keys now"
    if _listens(session):
        token = issue(session, name, "participant", days * DAY_MS)
    else:
        grant = new_grant(description["cluster"], name, "participant", time.time_ns() // 1_000_000, days * DAY_MS)
        token = token_of(session.keys, grant)
    files = {KEY_NAME: session.keys.key_file(name, token)}
    if "ca" in description:
        files[description["ca"]] = Path(session.description["ca"]).read_bytes()
    if (keyring := keyring_path(path)) and keyring.exists():
        files[Path(KEY_NAME).with_suffix(".keyring").name] = keyring.read_bytes()
    files[DESCRIPTION_NAME] = f"{json.dumps(description, indent=2)}\n".encode()
    into.mkdir(mode=0o700, parents=True, exist_ok=True)
    for file, content in files.items():
        write_durably(into / file, content)
    if session.as_json:
        print_json({"folder": str(into), **description, "files": [str(into / file) for file in files]})
        return
    for file in files:
        say(into / file)
    note(f"start it with folder={str(into)!r}" + (", and an id= or a host name that matches" if "*" in name else ""))
    if "local" in description:
        note(f"its logs stay in {description['local']}")


def _secret(session: Session) -> tuple[ClusterKeys, Path]:
    """The operator's keys, and their file."""
    if session.one_folder is not None:
        raise ConfigError("--dir", f"this program is in folder mode; {how_to_grow(session.one_folder.path)}")
    keys = session.keys
    path = session.secret_file
    if keys is None or path is None or not all(map(session.description.get, ("cluster", "coordinators", "store"))):
        raise click.UsageError(
            f"use --dir with a {DESCRIPTION_NAME} that names cluster, coordinators, store and secret"
        )
    keys.token("operator")  # raises if this is only a participant's key
    return keys, path


def _listens(session: Session) -> bool:
    """Probe the coordinators' ports, because a request to a stopped cluster would wait for its full timeout."""
    return bool(first_listening((address.host, address.port) for address in session.places))


def _check_name(name: str) -> None:
    try:
        participant_id(name.removesuffix("*"))
    except IllegalName as error:
        raise ConfigError("NAME", f"{error}; specify an id, or an id prefix and a *, such as 'worker-*'") from None


def _description(session: Session, name: str, into: Path) -> dict[str, Any]:
    """The participant's ``cleancut.json``. Refuses a folder that is somebody else's."""
    from protocol.keys import is_named
    from protocol.separate_keys import KEY_NAME

    ours = session.description
    description: dict[str, Any] = {
        key: ours[key] for key in ("cluster", "coordinators", "store", "durability") if key in ours
    }
    description |= {"participant": name, "secret_file": KEY_NAME, **({"ca": "ca.pem"} if ours.get("ca") else {})}
    if ":" not in description["store"]:
        description["store"] = os.path.abspath(description["store"])
    if (into / DESCRIPTION_NAME).exists():
        existing = read_description("--into", into)
        is_same_participant = (existing.get("cluster"), existing.get("participant")) == (ours["cluster"], name)
        if not (is_same_participant and (into / KEY_NAME).exists()):
            problem = (
                f"{into} is not the folder of {name} in cluster {ours['cluster']}; keys of others are never overwritten"
            )
            raise Failure(Exit.REFUSED, problem, "specify a new folder", code="exists")
    # A participant that has run with the cluster's folder must find its logs again.
    local = (session.given.folder or Path(session.env["CLEANCUT_DIR"])).absolute() / LOCAL_NAME
    if not (into / LOCAL_NAME).exists() and any(is_named(path.name, name) for path in local.glob("*")):
        description["local"] = str(local)
    return description


def _has_run(session: Session) -> bool:
    from protocol.epochs.digests import EPOCHS_PREFIX, LEDGER_KEY
    from protocol.storage.listing import exists

    store = initialized_store(session)
    return store is not None and (any(store.list(EPOCHS_PREFIX)) or exists(store, LEDGER_KEY))


def _separate(session: Session, keys: ClusterKeys, path: Path) -> tuple[int, list[int]]:
    """Replace the secret. Returns how many epochs stay genuine, and those that the old secret has not signed."""
    from protocol.epochs.digests import DIGEST_PREFIX
    from protocol.separate_keys import secret_file

    if _listens(session):
        require_stopped(session, "give participants keys of their own")
    signed = documents_to_keep(initialized_store(session), keys)
    # The digests go into the key files, because earlier releases read no endorsements.
    former = (bytes.fromhex(named.removeprefix(DIGEST_PREFIX)) for named in signed.digests)
    replace_secret_file(path, secret_file(os.urandom(32), former))
    note(f"{path.resolve()} has a new secret: copy it to each coordinator's machine, and never to a participant")
    return signed.epochs, signed.not_signed
