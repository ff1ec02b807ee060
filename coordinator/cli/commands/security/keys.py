"""``cleancut keys init``: everything that a new cluster needs before its first coordinator starts.

`init` makes one folder with the cluster's secret, a certificate for each coordinator, a settings file for each, and the
description (``cleancut.json``) that ``--dir`` reads. Paths in it are relative, so the folder can be copied. Nothing is
ever overwritten: a second secret for a running cluster would lock everybody out.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.commands.epochs.verify import public
from coordinator.cli.commands.security.certificates import add_coordinator
from coordinator.cli.commands.security.encryption import encrypt, rotate
from coordinator.cli.commands.security.named_tokens import ca, list_keys, renew, revoke, token
from coordinator.cli.commands.security.participant_keys import participant, separate
from coordinator.cli.commands.security.secret import change_secret, endorse
from coordinator.cli.display.output import note, print_json, say
from coordinator.cli.exits import Exit, Failure
from protocol.errors import ConfigError
from protocol.settings import bare, read_list, read_location
from protocol.system.folder import DESCRIPTION_NAME, SECRET_NAME
from protocol.system.fsync import sync_file

if TYPE_CHECKING:
    from coordinator.config import Address, PeerConfig

ONE_COORDINATOR: Final = "c1=127.0.0.1:7500:7400"
TLS_NAME: Final = "tls"


@click.group()
def keys() -> None:
    """Create and manage a cluster's secret, certificates and access tokens."""


keys.add_command(change_secret)
keys.add_command(endorse)
keys.add_command(encrypt)
keys.add_command(participant)
keys.add_command(separate)
keys.add_command(public)
keys.add_command(rotate)


keys.add_command(token)
keys.add_command(ca)
keys.add_command(list_keys)
keys.add_command(renew)
keys.add_command(revoke)
keys.add_command(add_coordinator)


@keys.command()
@click.argument("folder", type=click.Path(path_type=Path))
@click.option(
    "--coordinators",
    "listed",
    metavar="ID=HOST:RAFTPORT:HTTPPORT,...",
    help=f"All coordinators of the cluster: 1, 3 or 5. Required, except with --from [{ONE_COORDINATOR}].",
)
@click.option(
    "--from",
    "source",
    type=click.Path(path_type=Path),
    help="Migrate a stopped program's folder, with all its epochs, steps and questions.",
)
@click.option("--cluster", "name", default="cleancut", show_default=True, help="The cluster's name.")
@click.option(
    "--store",
    default="store",
    show_default=True,
    help="Where epochs are stored: s3://bucket/prefix, another URL, or a shared folder relative to FOLDER.",
)
@click.option(
    "--store-mode",
    type=click.Choice(["private", "group"]),
    default="private",
    show_default=True,
    help="Who may use the store's folder: this user, or also the folder's group.",
)
@click.option(
    "--durability",
    type=click.Choice(["epoch", "turn"]),
    help="With turn, a crashed participant resumes from its log, and replies need no epoch [epoch].",
)
@click.option(
    "--https/--http",
    "https",
    default=None,
    help="Whether the API speaks HTTPS; without it: HTTP if all hosts are loopback, else HTTPS.",
)
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def init(
    folder: Path,
    *,
    listed: str | None,
    source: Path | None,
    name: str,
    store: str,
    store_mode: str,
    durability: str | None,
    https: bool | None,
    as_json: bool,
) -> None:
    """Create a new cluster's secret, certificates and settings in FOLDER.

    Every coordinator then starts with `cleancut coordinator --config FOLDER/ID.toml`. On several machines, copy the
    secret, tls/ca.pem, and that coordinator's own settings, certificate and key to each; tls/ca.key stays where it was
    made. The store must be a bucket or a folder that all of them reach.

    \b
    One coordinator, to try it:
      cleancut keys init ./shop --durability turn --coordinators c1=127.0.0.1:7500:7400
    Three on one machine:
      cleancut keys init ./shop --cluster shop --coordinators \\
        c1=127.0.0.1:7501:7401,c2=127.0.0.1:7502:7402,c3=127.0.0.1:7503:7403
    A program with folder="./shop" grows into a cluster:
      cleancut keys init ./shop-cluster --from ./shop
    """  # noqa: D301 - click needs a literal backspace
    from protocol.ids import CoordinatorId, cluster_name
    from protocol.storage.urls import folder_of
    from protocol.system.loopback import is_loopback

    context = click.get_current_context()
    growth = None
    if source is not None and durability:
        raise click.UsageError("with --from the cluster keeps the folder's durability: omit --durability")
    if source is not None:
        from coordinator.runtime.embedded.conversion import ClusterConversion

        growth = context.with_resource(ClusterConversion(source, folder))
        if name != growth.cluster and context.get_parameter_source("name") is not click.core.ParameterSource.DEFAULT:
            raise ConfigError("--cluster", f"the epochs in {source} are of cluster {growth.cluster}; omit it")
        name = growth.cluster
    elif listed is None:
        raise click.UsageError("Missing option '--coordinators'.")
    cluster = cluster_name(name)
    peers = parse_coordinators(ONE_COORDINATOR if listed is None else listed)
    store = store and read_location("--store", store)
    _check_store(store, store_mode)
    if len(peers) % 2 == 0:
        raise click.UsageError(
            f"{len(peers)} coordinators survive no more failures than {len(peers) - 1}: use 1, 3 or 5"
        )
    _refuse_taken(folder)
    remote = sorted(peer_id for peer_id, peer in peers.items() if not is_loopback(peer.http.host))
    tls = bool(remote) if https is None else https
    description = {
        "cluster": cluster,
        "coordinators": [f"{'https://' if tls else ''}{peers[peer_id].http}" for peer_id in sorted(peers)],
        "secret_file": SECRET_NAME,
        "store": store,
        **({"ca": f"{TLS_NAME}/ca.pem"} if tls else {}),
        **({"durability": durability} if durability else {}),
        **({} if growth is None else growth.description),
    }
    policy = f'\n[policy]\ndurability = "{durability}"\n' if durability else ""
    # Build in a temporary folder and rename it, because a partial result would block a second attempt.
    folder.parent.mkdir(parents=True, exist_ok=True)
    building = Path(tempfile.mkdtemp(prefix=f".{folder.name}.", dir=folder.parent))
    try:
        if growth is None:
            _write(building / SECRET_NAME, os.urandom(32).hex() + "\n")
        if len(peers) > 1 or tls:
            from coordinator.certificates import make_certificates

            make_certificates(
                building / TLS_NAME,
                {CoordinatorId(peer_id): sorted({peer.raft.host, peer.http.host}) for peer_id, peer in peers.items()},
                cluster=cluster,
            )
        for peer_id in sorted(peers):
            _write(building / f"{peer_id}.toml", settings_text(peer_id, cluster, store, peers, https=tls) + policy)
        _write(building / DESCRIPTION_NAME, json.dumps(description, indent=2) + "\n")
        if ":" not in store:
            (building / store).mkdir(mode=0o700, parents=True, exist_ok=True)
        if store_mode == "group":
            shared = Path(folder_of(store) or store)
            shared.mkdir(mode=0o700, parents=True, exist_ok=True)
            shared.chmod(shared.stat().st_mode | 0o2770)
        if growth is None:
            building.rename(folder)
        else:
            growth.finish(building, store, {CoordinatorId(peer_id): building / f"data-{peer_id}" for peer_id in peers})
    except BaseException:
        shutil.rmtree(building, ignore_errors=True)
        raise
    files = sorted(path for path in (*folder.glob("*"), *folder.glob(f"{TLS_NAME}/*")) if path.is_file())
    if as_json:
        print_json({"folder": str(folder), **description, "files": [str(path) for path in files]})
        return
    for path in files:
        say(path)
    for peer_id in sorted(peers):
        note(f"start with: cleancut coordinator --config {shlex.quote(f'{folder / peer_id}.toml')}")
    if growth is not None:
        note(f"then start the program with folder={str(folder)!r}; {source} does not start any more")
        if growth.other_files:
            note(f"your own files stay in {source}: {', '.join(growth.other_files[:10])}")
    if remote and not tls:
        note("the API speaks plain HTTP beyond loopback: anyone who can observe the network can read tokens and state")
    note("whoever has the secret can read and stop the cluster: keep it and every .key to yourself")


def _write(path: Path, text: str) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        sync_file(file.fileno())


def parse_coordinators(listed: str) -> dict[str, PeerConfig]:
    """``c1=host:raftport:httpport,...``, as the setting `peers` has it.

    Raises:
        ConfigError: An entry is malformed, has port 0, or is a duplicate.
    """
    from coordinator.config import PeerConfig, parse_address
    from protocol.ids import coordinator_id

    peers: dict[str, PeerConfig] = {}
    for part in read_list("--coordinators", listed) or [listed]:
        name, equals, rest = map(bare, part.partition("="))
        host, _, http = rest.rpartition(":")
        host, colon, raft = host.rpartition(":")
        if not equals or not colon:
            raise ConfigError("--coordinators", f"{part[:200]!a} is not ID=HOST:RAFTPORT:HTTPPORT")
        if coordinator_id(name) in peers:
            raise ConfigError("--coordinators", f"{name} is named twice")
        peers[name] = PeerConfig(
            raft=parse_address(f"--coordinators: {name}", f"{host}:{raft}"),
            http=parse_address(f"--coordinators: {name}", f"{host}:{http}"),
        )
        if 0 in {peers[name].raft.port, peers[name].http.port}:
            raise ConfigError("--coordinators", f"{name} has port 0; others must know the port")
    seen: dict[Address, str] = {}
    for name, peer in peers.items():
        for what, address in (("raft", peer.raft), ("http", peer.http)):
            if address in seen:
                raise ConfigError("--coordinators", f"{address} is both {seen[address]} and {name}'s {what} address")
            seen[address] = f"{name}'s {what} address"
    return peers


def _check_store(store: str, mode: str) -> None:
    """Refuse what several processes cannot share, before anything is made."""
    from protocol.storage.urls import check_kept, folder_of

    check_kept(store)
    if folder_of(store) is not None and ":" in store and not store.startswith("file:/"):
        raise ConfigError(
            "--store", f"{store[:200]!a} is not a folder; specify one that all processes reach, or file:/path"
        )
    if mode == "group" and not os.path.isabs(folder_of(store) or ""):
        raise ConfigError(
            "--store-mode", "group needs --store with the absolute path of a folder that the group reaches"
        )


def _refuse_taken(folder: Path) -> None:
    """Refuse a folder that is not empty.

    Raises:
        Failure: Something already exists.
    """
    try:
        taken = sorted(entry.name for entry in folder.iterdir())
    except FileNotFoundError:
        return
    except NotADirectoryError:
        raise Failure(Exit.REFUSED, f"{folder} is not a folder", "specify a new one", code="exists") from None
    if taken:
        raise Failure(
            Exit.REFUSED,
            f"{folder} is not empty ({', '.join(taken[:5])}); keys are never overwritten",
            "specify a new folder",
            code="exists",
        )


def settings_text(own_id: str, cluster: str, store: str, peers: dict[str, PeerConfig], *, https: bool) -> str:
    """One coordinator's settings file."""
    # A JSON string of ASCII is a TOML string too.
    from protocol.system.loopback import is_loopback

    quoted = json.dumps
    me = peers[own_id]
    lines = [
        f"id = {quoted(own_id)}",
        f"cluster = {quoted(cluster)}",
        f"data_dir = {quoted(f'data-{own_id}')}",
        f"store = {quoted(store)}",
        f"http = {quoted(str(me.http))}",
        f"raft = {quoted(str(me.raft))}",
        f"secret_file = {quoted(SECRET_NAME)}",
    ]
    if not https and not is_loopback(me.http.host):
        lines.append("allow_plain_http = true")
    if https:
        lines += [
            "",
            "[http_tls]",
            f"ca = {quoted(f'{TLS_NAME}/ca.pem')}",
            f"cert = {quoted(f'{TLS_NAME}/{own_id}.pem')}",
            f"key = {quoted(f'{TLS_NAME}/{own_id}.key')}",
        ]
    if len(peers) > 1:
        lines += [
            "",
            "[tls]",
            f"ca = {quoted(f'{TLS_NAME}/ca.pem')}",
            f"cert = {quoted(f'{TLS_NAME}/{own_id}.pem')}",
            f"key = {quoted(f'{TLS_NAME}/{own_id}.key')}",
        ]
        for name in sorted(peers):
            if name != own_id:
                peer = peers[name]
                lines += ["", f"[peers.{name}]", f"raft = {quoted(str(peer.raft))}", f"http = {quoted(str(peer.http))}"]
    return "\n".join(lines) + "\n"
