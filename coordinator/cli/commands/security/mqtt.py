"""``cleancut mqtt acl``: the rules that keep each participant to its own topics."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from coordinator.cli.arguments.settings import pass_session
from coordinator.cli.display.output import print_json, say
from protocol.errors import ConfigError
from protocol.ids import cluster_name, participant_id

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session


@click.group()
def mqtt() -> None:
    """Print the access rules for an MQTT broker."""


@mqtt.command()
@click.option("--cluster", help="The cluster's name, if --dir is not given.")
@click.option(
    "--login",
    "logins",
    multiple=True,
    metavar="USER=ID,...",
    help="A broker login that differs from the participant id, or is shared. USER=* allows any id.",
)
@pass_session
def acl(session: Session, *, cluster: str | None, logins: tuple[str, ...]) -> None:
    """Rules for mosquitto's acl_file: a participant writes only as itself, and reads only what is meant for it.

    Each participant logs in at the broker with its id as the user name. Then the rules need no change when one is
    added.
    """
    if not (name := cluster or session.description.get("cluster") or session.env.get("CLEANCUT_CLUSTER")):
        raise click.UsageError("no cluster was specified: use --dir or --cluster")
    root = f"cleancut/{cluster_name(name)}/ch"
    rules = [f"pattern write {root}/%u/+", f"pattern read {root}/+/%u"]
    for login in logins:
        user, _, ids = login.rpartition("=")
        if not user or not user.isprintable() or user != user.strip():
            raise ConfigError("--login", f"{login[:200]!a} is not USER=ID,...")
        if "*" in ids and ids != "*":
            raise ConfigError(
                "--login", f"a broker's rules cannot match {ids[:200]!a}: list the ids, or give * for any"
            )
        rules.append(f"user {user}")
        for participant in ["+"] if ids == "*" else map(participant_id, ids.split(",")):
            rules += [f"topic write {root}/{participant}/+", f"topic read {root}/+/{participant}"]
    if session.as_json:
        print_json({"cluster": name, "rules": rules})
        return
    for rule in rules:
        say(rule)
