"""``cleancut coordinators [add | remove]``: change the group of coordinators while the cluster runs."""

from __future__ import annotations

import json
import shlex
import time
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.settings import looks_at_cluster
from coordinator.cli.display.output import items, note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from protocol.errors import ConfigError
from protocol.ids import CoordinatorId, coordinator_id
from protocol.system.files import write_durably
from protocol.system.folder import DESCRIPTION_NAME

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from coordinator.cli.arguments.settings import Session
    from coordinator.config import PeerConfig

_LOOK_SECONDS: Final = 0.2
Group = dict[str, dict[str, Any]]
"""Id -> its row in the API's answer."""


@click.group(invoke_without_command=True)
@looks_at_cluster
def coordinators(session: Session) -> None:
    """The coordinators of the group; add or remove one while the cluster runs."""
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        context.obj = session.given
        return
    _show(session, _group(session.client.read("coordinators")))


@coordinators.command()
@click.argument("newcomer", metavar="ID=HOST:RAFTPORT:HTTPPORT")
@click.option("--wait", is_flag=True, help="Return only when it votes, which it does once it runs and has caught up.")
@looks_at_cluster
def add(session: Session, *, newcomer: str, wait: bool) -> None:
    """Add one coordinator. It counts for the quorum only when it has caught up.

    With --dir, the folder of `keys init` gets the newcomer's settings, key and certificate. Start it with those. The others
    need no restart. Running this again does no harm.
    """
    from coordinator.cli.commands.security.keys import parse_coordinators

    (name, peer), *others = parse_coordinators(newcomer).items()
    if others:
        raise click.UsageError("add one coordinator at a time")
    _until(session, lambda now: now.get(name, {}).get("role") != "leaving")
    listed = session.client.read("coordinators", strict=True)
    group, folder, settings = _group(listed), session.folder, None
    generation = listed.get("removals", {}).get(name, 0)
    if folder is not None and name not in group and session.one_folder is None:
        settings = _write_newcomer(folder, CoordinatorId(name), peer, group, generation)
    if generation and name not in group and settings is None:
        note(f"{name} was removed before, so its certificate needs generationQualifier={generation} in its subject")
    body = {"raft": str(peer.raft), "http": str(peer.http)}
    group = _group(session.client.call("PUT", "coordinators", name, body=body))
    _describe(session, add=body["http"])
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
@looks_at_cluster
def remove(session: Session, *, name: str) -> None:
    """Remove one coordinator, which may be down, or the leader. If it runs, it ends by itself.

    The others refuse its certificate from then on. The order is refused if the others would have no quorum.
    """
    group = _group(session.client.read("coordinators", strict=True))
    if coordinator_id(name) not in group:
        raise Failure(Exit.NOT_FOUND, f"{name} is not in the group, which has {', '.join(group)}", code="not-found")
    address = group[name]["address"]
    session.client.also_ask(each["address"] for each in group.values())
    session.client.call("DELETE", "coordinators", name)
    _describe(session, remove=address, others=[each["address"] for each in group.values()])
    _show(session, _until(session, lambda now: now.get(name, {}).get("role") != "leaving"))
    note(f"{name} is out of the group, and its certificate is revoked; wipe the cluster's secret from its machine")


def _group(document: object) -> Group:
    return {each["id"]: each for each in items(document, "coordinators")}


def _until(session: Session, done: Callable[[Group], bool]) -> Group:
    while not done(group := _group(session.client.read("coordinators", strict=True))):
        time.sleep(_LOOK_SECONDS)
    return group


def _show(session: Session, group: Group) -> None:
    if session.as_json:
        print_json({"coordinators": list(group.values())})
        return
    up = {True: "yes", False: "no", None: ""}
    rows = [
        (name, "leader" if each["leader"] else each.get("role"), up[each["up"]], each["address"], each.get("raft"))
        for name, each in group.items()
    ]
    print_table(("COORDINATOR", "ROLE", "UP", "ADDRESS", "RAFT"), rows)
    if len(group) % 2 == 0:
        say(f"{len(group)} coordinators survive no more failures than {len(group) - 1}: add or remove one more")


def _describe(session: Session, *, add: str = "", remove: str = "", others: list[str] | None = None) -> None:
    """Bring the folder's list of coordinators up to date. Addresses of proxies stay."""
    if session.folder is None or not session.description.get("coordinators"):
        return
    path = session.folder / DESCRIPTION_NAME
    try:
        described = json.loads(path.read_text(encoding="utf-8-sig"))
        scheme = "https://" if described["coordinators"][0].startswith("https://") else ""
        wanted = [*described["coordinators"], *([scheme + add] if add else [])]
        kept = [each for each in dict.fromkeys(wanted) if each.rpartition("//")[2] != remove]
        described["coordinators"] = kept or [scheme + each for each in others or () if each != remove]
        write_durably(path, (json.dumps(described, indent=2) + "\n").encode())
    except OSError as error:
        note(f"{path} cannot be written ({error.strerror}); change its list of coordinators yourself")


def _write_newcomer(folder: Path, name: CoordinatorId, peer: PeerConfig, group: Group, generation: int) -> Path | None:
    """Its certificate, and settings like those of a member. None: this is not the folder that `keys init` has made."""
    import tomllib

    from coordinator.certificates import add_certificate, generation_in, make_certificates
    from coordinator.config import load_config, parse_address
    from protocol.system.loopback import is_loopback

    model = next((path for each in group if (path := folder / f"{each}.toml").is_file()), None)
    tls = folder / "tls"
    has_authority = (tls / "ca.key").is_file()
    if model is None or not (has_authority or (len(group) == 1 and not (tls / "ca.pem").exists())):
        return None
    known = load_config(model)
    if known.http_tls is None and not known.allow_plain_http and not is_loopback(peer.http.host):
        raise ConfigError(name, f"{peer.http} is not on loopback, and this group speaks plain HTTP on loopback only")
    files = {"ca": "tls/ca.pem", "cert": f"tls/{name}.pem", "key": f"tls/{name}.key"}
    settings = tomllib.loads(model.read_text(encoding="utf-8-sig"))
    settings.pop("rejoin", None)
    settings |= {"id": name, "data_dir": f"data-{name}", "http": str(peer.http), "raft": str(peer.raft)}
    settings |= {"join": True, "tls": files, **({"http_tls": files} if known.http_tls else {})}
    settings["peers"] = {other: {"raft": each["raft"], "http": each["address"]} for other, each in group.items()}
    text, path = _toml(settings), folder / f"{name}.toml"
    try:
        if path.is_file() and path.read_text(encoding="utf-8") == text and generation_in(tls, name) == generation:
            return path
        if len(group) == 1:  # It may have had no use for a certificate so far.
            hosts = {parse_address(key, group[known.id][key]).host for key in ("raft", "address")}
            make_certificates(tls, {known.id: sorted(hosts)}, cluster=known.cluster)
        add_certificate(tls, name, sorted({peer.raft.host, peer.http.host}), replace=True, generation=generation)
        write_durably(path, text.encode())
    except OSError as error:
        raise Failure(Exit.FAILED, f"cannot write into {folder}: {error.strerror}") from None
    return path


def _toml(table: dict[str, Any], prefix: str = "") -> str:
    """Settings hold only text, numbers, truth values and lists of text. JSON writes those as TOML does."""
    text, tables = "", ""
    for name, value in table.items():
        key = name if name.replace("-", "_").isidentifier() else json.dumps(name)
        if isinstance(value, dict):
            tables += _toml(value, f"{prefix}{key}.")
        else:
            text += f"{key} = {json.dumps(value, ensure_ascii=False)}\n"
    return (f"\n[{prefix[:-1]}]\n" if prefix and text else "") + text + tables
