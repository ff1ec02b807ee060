"""``cleancut coordinators [add | remove]``: change the group of coordinators while the cluster runs."""

from __future__ import annotations

import json
import shlex
import time
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import items, note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from protocol.errors import ConfigError
from protocol.ids import CoordinatorId, coordinator_id
from protocol.system.files import write_durably
from protocol.system.folder import DESCRIPTION_NAME

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from coordinator.config import PeerConfig

_POLL_SECONDS: Final = 0.2
Group = dict[str, dict[str, Any]]
"""Id -> its row in the API's answer."""


@click.group(invoke_without_command=True)
@pass_session
def coordinators(session: Session) -> None:
    """The coordinators of the group; add or remove one while the cluster runs."""
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        context.obj = session.given
        return
    _show(session, _group(session.client.read("coordinators")))


@coordinators.command()
@click.argument("newcomer", metavar="ID=HOST:RAFTPORT:HTTPPORT")
@click.option("--wait", is_flag=True, help="Wait until it has started, caught up and become a voter.")
@pass_session
def add(session: Session, *, newcomer: str, wait: bool) -> None:
    """Add one coordinator. It counts for the quorum only when it has caught up.

    With --dir, its settings, key and certificate are written to the folder from `keys init`. Start it with those. The
    other coordinators need no restart. The command is safe to repeat.
    """
    from coordinator.cli.commands.security.keys import parse_coordinators

    (name, peer), *others = parse_coordinators(newcomer).items()
    if others:
        raise click.UsageError("add one coordinator at a time")
    _until(session, lambda now: now.get(name, {}).get("role") != "leaving")
    listed = session.client.read("coordinators", strict=True)
    group = _group(listed)
    folder = session.folder
    settings = None
    generation = listed.get("removals", {}).get(name, 0)
    if folder is not None and name not in group and session.one_folder is None:
        settings = _write_member_files(folder, CoordinatorId(name), peer, group, generation)
    if generation and name not in group and settings is None:
        note(f"{name} was removed before, so its certificate needs generationQualifier={generation} in its subject")
    body = {"raft": str(peer.raft), "http": str(peer.http)}
    group = _group(session.client.call("PUT", "coordinators", name, body=body))
    _update_description(session, add=body["http"])
    if group.get(name, {}).get("role") == "joining":
        note(
            f"start it with: cleancut coordinator --config {shlex.quote(str(settings))}"
            if settings
            else f"{name} votes once it has caught up; its settings need join = true, and the others as peers"
        )
    if wait:
        group = _until(session, lambda now: now.get(name, {}).get("role") != "joining")
        if name not in group:
            raise Failure(Exit.FAILED, f"{name} was removed before it had caught up")
    _show(session, group)


@coordinators.command()
@click.argument("name", metavar="ID")
@pass_session
def remove(session: Session, *, name: str) -> None:
    """Remove one coordinator, even the leader or one that is down. If it is running, it exits.

    Its certificate is revoked. The command is refused if the remaining coordinators would have no quorum.
    """
    group = _group(session.client.read("coordinators", strict=True))
    if coordinator_id(name) not in group:
        raise Failure(Exit.NOT_FOUND, f"{name} is not in the group, which has {', '.join(group)}", code="not-found")
    address = group[name]["address"]
    session.client.add_addresses(member["address"] for member in group.values())
    session.client.call("DELETE", "coordinators", name)
    _update_description(session, remove=address, others=[member["address"] for member in group.values()])
    _show(session, _until(session, lambda now: now.get(name, {}).get("role") != "leaving"))
    note(f"{name} is out of the group, and its certificate is revoked; wipe the cluster's secret from its machine")


def _group(document: object) -> Group:
    return {member["id"]: member for member in items(document, "coordinators")}


def _until(session: Session, done: Callable[[Group], bool]) -> Group:
    while not done(group := _group(session.client.read("coordinators", strict=True))):
        time.sleep(_POLL_SECONDS)
    return group


def _show(session: Session, group: Group) -> None:
    if session.as_json:
        print_json({"coordinators": list(group.values())})
        return
    up = {True: "yes", False: "no", None: ""}
    rows = [
        (
            name,
            "leader" if member["leader"] else member.get("role"),
            up[member["up"]],
            member["address"],
            member.get("raft"),
        )
        for name, member in group.items()
    ]
    print_table(("COORDINATOR", "ROLE", "UP", "ADDRESS", "RAFT"), rows)
    if len(group) % 2 == 0:
        say(f"{len(group)} coordinators survive no more failures than {len(group) - 1}: add or remove one more")


def _update_description(session: Session, *, add: str = "", remove: str = "", others: list[str] | None = None) -> None:
    """Bring the folder's list of coordinators up to date. Addresses of proxies stay."""
    if session.folder is None or not session.description.get("coordinators"):
        return
    path = session.folder / DESCRIPTION_NAME
    try:
        described = json.loads(path.read_text(encoding="utf-8-sig"))
        scheme = "https://" if described["coordinators"][0].startswith("https://") else ""
        wanted = [*described["coordinators"], *([scheme + add] if add else [])]
        kept = [address for address in dict.fromkeys(wanted) if address.rpartition("//")[2] != remove]
        described["coordinators"] = kept or [scheme + address for address in others or () if address != remove]
        write_durably(path, (json.dumps(described, indent=2) + "\n").encode())
    except OSError as error:
        note(f"{path} cannot be written ({error.strerror}); change its list of coordinators yourself")


def _write_member_files(
    folder: Path, name: CoordinatorId, peer: PeerConfig, group: Group, generation: int
) -> Path | None:
    """Write a new coordinator's certificate and settings, using a member's settings as the template.

    Returns the settings file, or None if `keys init` did not create this folder.
    """
    import tomllib

    from coordinator.certificates import add_certificate, generation_in, make_certificates
    from coordinator.config import load_config, parse_address
    from protocol.system.loopback import is_loopback

    template = next((path for member in group if (path := folder / f"{member}.toml").is_file()), None)
    tls = folder / "tls"
    has_authority = (tls / "ca.key").is_file()
    if template is None or not (has_authority or (len(group) == 1 and not (tls / "ca.pem").exists())):
        return None
    known = load_config(template)
    if known.http_tls is None and not known.allow_plain_http and not is_loopback(peer.http.host):
        raise ConfigError(name, f"{peer.http} is not on loopback, and this group speaks plain HTTP on loopback only")
    files = {"ca": "tls/ca.pem", "cert": f"tls/{name}.pem", "key": f"tls/{name}.key"}
    settings = tomllib.loads(template.read_text(encoding="utf-8-sig"))
    settings.pop("rejoin", None)
    settings |= {"id": name, "data_dir": f"data-{name}", "http": str(peer.http), "raft": str(peer.raft)}
    settings |= {"join": True, "tls": files, **({"http_tls": files} if known.http_tls else {})}
    settings["peers"] = {other: {"raft": member["raft"], "http": member["address"]} for other, member in group.items()}
    text = _toml(settings)
    path = folder / f"{name}.toml"
    try:
        if path.is_file() and path.read_text(encoding="utf-8") == text and generation_in(tls, name) == generation:
            return path
        if len(group) == 1:  # A single coordinator may not have a certificate yet.
            hosts = {parse_address(key, group[known.id][key]).host for key in ("raft", "address")}
            make_certificates(tls, {known.id: sorted(hosts)}, cluster=known.cluster)
        add_certificate(tls, name, sorted({peer.raft.host, peer.http.host}), replace=True, generation=generation)
        write_durably(path, text.encode())
    except OSError as error:
        raise Failure(Exit.FAILED, f"cannot write into {folder}: {error.strerror}") from None
    return path


def _toml(table: dict[str, Any], prefix: str = "") -> str:
    """Serialize settings as TOML. Their strings, numbers, booleans and lists have the same syntax as in JSON."""
    text = ""
    tables = ""
    for name, value in table.items():
        key = name if name.replace("-", "_").isidentifier() else json.dumps(name)
        if isinstance(value, dict):
            tables += _toml(value, f"{prefix}{key}.")
        else:
            text += f"{key} = {json.dumps(value, ensure_ascii=False)}\n"
    return (f"\n[{prefix[:-1]}]\n" if prefix and text else "") + text + tables
