"""``cleancut participants drain | undrain | rebalance``: move agents between running hosts."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import items, listed, note, plural, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from protocol.ids import participant_id

_RETRY_SECONDS: Final = 5.0
"""Long, because each refused request is a warning in the leader's log and an entry in the audit log."""
_WAIT_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 0.25
_TIED_SHOWN_MAX: Final = 3
_no_wait_option = click.option("--no-wait", is_flag=True, help="Return before the agents have moved.")


@click.command()
@click.argument("name")
@_no_wait_option
@pass_session
def drain(session: Session, *, name: str, no_wait: bool) -> None:
    """Move all agents off a running participant, and keep it empty until `undrain`.

    No step is interrupted. A named agent moves if another participant takes its kind. The
    command waits for two minutes, or for --timeout.
    """
    row = session.client.call("POST", "participants", participant_id(name), "drain")
    agents = set() if row["state"] == "left" else set(row["agents"])
    moving = agents.intersection(row["moving"])
    if not no_wait:
        row = _wait(session, partial(_still_to_drain, name, moving), host=name)[name]
    if staying := sorted(agents - moving):
        problem = f"{name} takes no shards now, but no other participant can run its named agents {listed(staying)}"
        hint = "start one that lists their classes in takes=, and drain again; or stop this one with SIGTERM"
        raise Failure(Exit.FAILED, problem, hint, code="named-agents")
    if session.as_json:
        print_json(row)
    else:
        say(f"{name} is {'draining' if row['shards'] or (moving and no_wait) else 'drained'}")


def _still_to_drain(name: str, agents: set[str], hosts: list[dict[str, Any]]) -> str:
    shards = sum(sum(host["shards"].values()) for host in hosts if host["id"] == name)
    if shards:
        return plural(shards, "shard")
    others = (host for host in hosts if host["id"] != name and host["state"] == "member")
    unmoved = agents.difference(*(host["agents"] for host in others))
    return listed(sorted(unmoved)) if unmoved else ""


def _still_to_rebalance(hosts: list[dict[str, Any]]) -> str:
    shards = sum(host["shards_expected"] for host in hosts)
    return plural(shards, "shard") if shards else ""


@click.command()
@click.argument("name")
@pass_session
def undrain(session: Session, *, name: str) -> None:
    """Give a drained participant its share of the agents again."""
    row = session.client.call("POST", "participants", participant_id(name), "undrain")
    if session.as_json:
        print_json(row)
    else:
        say(f"{name} takes agents again")


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the plan, and change nothing.")
@_no_wait_option
@pass_session
def rebalance(session: Session, *, dry_run: bool, no_wait: bool) -> None:
    """Move shards from busy participants to idle ones, by the turn time of the last minute.

    `cleancut policy set --rebalance auto` does that continuously.
    """
    plan = _request_plan(session, dry_run=dry_run)
    verb = "would move" if dry_run else "moving"
    if plan["moves"] and not dry_run and not no_wait:
        _wait(session, _still_to_rebalance)
        verb = "moved"
    if session.as_json:
        print_json(plan)
        return
    rows = [
        (host["participant"], f"{host['load']:.2f}", f"{host['load_after']:.2f}", host["swapped"])
        for host in plan["hosts"]
    ]
    print_table(("PARTICIPANT", "LOAD", "AFTER", "SWAPPED"), rows, numbers=("LOAD", "AFTER", "SWAPPED"))
    if plan["moves"]:
        say(f"{verb} {plural(plan['moves'], 'shard')}")
    else:
        say("nothing to move: the load is even, or the busiest participant's work cannot be divided")


def _request_plan(session: Session, *, dry_run: bool) -> dict[str, Any]:
    """Repeat the request until all hosts have reported their load."""
    deadline = time.monotonic() + (session.given.timeout or _WAIT_SECONDS)
    while True:
        try:
            return dict(session.client.call("POST", "participants", "rebalance", body={"dry_run": dry_run}))
        except Failure as failure:
            if failure.code != "not-ready" or time.monotonic() >= deadline:
                raise
            note(f"waiting: {failure.message}")
        time.sleep(max(0, min(_RETRY_SECONDS, deadline - time.monotonic())))


def _wait(
    session: Session, unmoved: Callable[[list[dict[str, Any]]], str], *, host: str = ""
) -> dict[str, dict[str, Any]]:
    """Wait until `unmoved` finds nothing in the list of participants, and return the participants by id.

    A failure names the agents that are tied to the drained `host`.
    """
    deadline = time.monotonic() + (session.given.timeout or _WAIT_SECONDS)
    while True:
        hosts = session.client.read("participants", strict=True)["participants"]
        remaining = unmoved(hosts)
        if not remaining:
            return {row["id"]: row for row in hosts}
        if time.monotonic() >= deadline:
            hint = _tied_agents(session, host) or (
                "they move when they can. A shard stays while a step runs, while epochs fail (see `cleancut status`), "
                "or if it needs its host's own effect ledger (see that host's log). "
                "Named agents that stayed for such a reason need another `drain`"
            )
            raise Failure(Exit.FAILED, f"{remaining} did not move in time", hint, code="still-moving")
        time.sleep(_POLL_SECONDS)


def _tied_agents(session: Session, host: str) -> str:
    """Say which agents keep their shards at a drained host and why, or return ""."""
    from protocol.control.alerts import TIED_AGENT  # `status` loads this module, and must start without msgspec

    alerts = items(session.client.read("status"), "alerts", "listed") if host else []
    tied = [alert for alert in alerts if alert["kind"] == TIED_AGENT and alert["participant"] == host]
    reasons = [f"{alert['agent']} stays, because {alert['detail']}" for alert in tied[:_TIED_SHOWN_MAX]]
    if len(tied) > _TIED_SHOWN_MAX:
        reasons.append("`cleancut status` lists more")
    return ". ".join(reasons)
