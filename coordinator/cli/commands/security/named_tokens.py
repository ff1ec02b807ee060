"""``cleancut keys token | ca | list | renew | revoke``: access tokens. Named ones expire and can be revoked."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from coordinator.cli.arguments.parameter_types import DURATION
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.security.certificates import renew_folder
from coordinator.cli.display.output import format_time, items, note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from protocol.settings import read_text_file

_OUT = click.option(
    "--out", type=click.Path(path_type=Path), help="File to create (mode 600). Default: standard output."
)


def issue(
    session: Session,
    name: str,
    role: str,
    lifetime_ms: int | None = None,
    *,
    kinds: Sequence[str] = (),
    agent: str = "",
) -> str:
    """Request a named token from the cluster, or sign one locally with the secret if the cluster is stopped.

    Raises:
        ConfigError: There can be no such token.
        Failure: The cluster refused, or it is unreachable and no secret is available.
    """
    from protocol.tokens import LIFETIME_MS, new_grant, token_of

    cluster = session.description.get("cluster") or session.env.get("CLEANCUT_CLUSTER", "")
    lifetime_ms = LIFETIME_MS if lifetime_ms is None else lifetime_ms
    grant = new_grant(cluster, name, role, time.time_ns() // 1_000_000, lifetime_ms, kinds=kinds, agent=agent)
    body = {"name": name, "role": role, "life_ms": lifetime_ms, "kinds": grant.kinds, "agent": agent}
    try:
        document = session.client.call("POST", "keys", body={key: value for key, value in body.items() if value})
    except Failure as failure:
        if not (failure.exit is Exit.UNREACHABLE or failure.code == "not-running") or not cluster or not session.keys:
            raise
        note(f"the cluster does not answer, so `keys list` shows {name} only after its first use")
        return token_of(session.keys, grant)
    return str(document["token"])


@contextmanager
def _delivery(session: Session, out: Path | None) -> Iterator[Callable[[str, dict[str, Any]], None]]:
    """Yield a function that outputs a token. The file is created first, so that a bad path wastes no token."""
    try:
        descriptor = None if out is None else os.open(out, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        raise Failure(Exit.REFUSED, f"{out} already exists", "specify a new file", code="exists") from None

    def deliver(text: str, about: dict[str, Any]) -> None:
        if descriptor is not None:
            os.write(descriptor, f"{text}\n".encode())
        if session.as_json:
            print_json(about | ({"token": text} if out is None else {"file": str(out)}))
        else:
            click.echo(text) if out is None else say(out)

    try:
        yield deliver
    except BaseException:
        if out is not None:
            out.unlink()
        raise
    finally:
        if descriptor is not None:
            os.close(descriptor)


@click.command()
@click.argument("role", type=click.Choice(["participant", "viewer", "operator", "client", "metrics"]))
@click.option("--name", help="Name of the token's holder. A named token expires and can be revoked.")
@click.option("--for", "lifetime_ms", type=DURATION, help="With --name: it expires after this long [90d].")
@click.option("--kind", "kinds", multiple=True, help="A client reaches only agents of this kind. May be repeated.")
@click.option("--agent", metavar="KIND/NAME", help="A client reaches only this agent.")
@click.option("--id", "participant", help="Restrict the token to this participant. Default: any participant.")
@_OUT
@pass_session
def token(
    session: Session,
    role: str,
    *,
    name: str | None,
    lifetime_ms: int | None,
    kinds: tuple[str, ...],
    agent: str | None,
    participant: str | None,
    out: Path | None,
) -> None:
    """Create an access token.

    A viewer reads, and an operator reads and writes. A client calls agents and answers their questions. The role
    metrics reads /metrics, and a participant takes part. Without --name the token is derived from the secret, and lasts
    as long as that.

    \b
    For a web server, and for the web UI at http://127.0.0.1:7400/:
      cleancut keys token client --name web --kind chat --for 30d --dir ./shop
      cleancut keys token viewer --name ann --dir ./shop
    """  # noqa: D301 - click needs a literal backspace
    if name is None and (role in {"client", "metrics"} or lifetime_ms is not None or kinds or agent is not None):
        raise click.UsageError(
            "pass --name: only a named token has an expiry, a kind, an agent, or the role client or metrics"
        )
    if agent == "":
        raise click.UsageError("--agent is empty; omit it for a token that reaches all agents")
    if participant is not None and role != "participant":
        raise click.UsageError(f"--id goes with the role participant, not {role}")
    if participant is not None and name is not None:
        raise click.UsageError("--id cannot be combined with --name, which already is the participant's id")
    if name is not None:
        with _delivery(session, out) as deliver:
            deliver(
                issue(session, name, role, lifetime_ms, kinds=kinds, agent=agent or ""), {"role": role, "name": name}
            )
        return
    if session.keys is None:
        raise click.UsageError("the cluster's secret is required: use --secret-file or --dir")
    if participant is not None:
        from protocol.ids import participant_id

        text = session.keys.participant_token(participant_id(participant))
    else:
        text = session.keys.token(role)  # type: ignore[arg-type] # the others need a name
    with _delivery(session, out) as deliver:
        deliver(text, {"role": role})


@click.command()
@pass_session
def ca(session: Session) -> None:
    """Print the certificate that a client with a token needs as its ca_file. It is no secret."""
    if session.database is not None:
        text = session.database.cluster.authority
    elif named := session.description.get("ca"):
        text = read_text_file(Path(named))
    else:
        raise click.UsageError("specify a database with --database, or the folder of a cluster with HTTPS with --dir")
    print_json({"certificate": text}) if session.as_json else click.echo(text.strip())


@click.command("list")
@pass_session
def list_keys(session: Session) -> None:
    """List named tokens and keys, with their rights, expiry and revocation state."""
    document = session.client.read("keys")
    if session.as_json:
        print_json(document)
    elif rows := items(document, "keys"):
        print_table(("name", "role", "only for", "state", "ends", "issued by"), map(_row, rows), spare=("issued by",))
    else:
        say("no token has a name; `cleancut keys token ROLE --name NAME` makes one")


def _row(key: dict[str, Any]) -> tuple[object, ...]:
    bound = key["agent"] or ", ".join(key["kinds"])
    return key["name"], key["role"], bound, key["state"], format_time(key["ends_at_ms"]), key["issued_by"]


@click.command()
@click.argument("what", metavar="NAME|FOLDER")
@click.option(
    "--for", "lifetime_ms", type=DURATION, help="The new token expires after this long [as long as the one before]."
)
@click.option("--revoke-old", is_flag=True, help="Revoke the earlier tokens of the name at once.")
@_OUT
@pass_session
def renew(session: Session, what: str, *, lifetime_ms: int | None, revoke_old: bool, out: Path | None) -> None:
    """Create a new token for NAME, or renew the certificates in FOLDER/tls.

    The new token has the same rights. Earlier ones stay valid until they expire.

    Certificates are extended by ten years, even if expired. This needs tls/ca.key. Keys, names and hosts are unchanged,
    so old and new certificates accept each other and the cluster keeps running.
    """
    for_token = lifetime_ms is not None or revoke_old or out is not None
    if not for_token and (Path(what, "tls").is_dir() or not re.fullmatch(r"[a-z0-9*][a-z0-9._*-]*", what)):
        renew_folder(Path(what), as_json=session.as_json)
        return
    body = {"revoke_old": revoke_old} | ({} if lifetime_ms is None else {"life_ms": lifetime_ms})
    with _delivery(session, out) as deliver:
        document = session.client.call("POST", "keys", what, "renew", body=body)
        deliver(document["token"], {"role": document["role"], "name": what})
    _warn_unless_in_store(document)
    if document["role"] == "participant":
        note(f"a participant needs it in its folder: cleancut keys participant '{what}' --into DIR")


@click.command()
@click.argument("name")
@click.option("--unlisted", is_flag=True, help="Accept a name missing from `keys list`, such as one issued offline.")
@pass_session
def revoke(session: Session, name: str, *, unlisted: bool) -> None:
    """Revoke all tokens or keys of NAME. Its open requests and connections end within seconds."""
    document = session.client.call("POST", "keys", name, "revoke", body={"unlisted": unlisted})
    if session.as_json:
        print_json(document)
    else:
        say(f"{name} is revoked")
    _warn_unless_in_store(document)


def _warn_unless_in_store(document: dict[str, Any]) -> None:
    if not document.get("in_store", True):
        note(
            "the store has not recorded the revocation yet. Until it has, a host that reaches the store and no leader "
            "accepts the revoked tokens: fix the store, or stop such hosts"
        )
