"""``cleancut limits``: shows and changes the cluster-wide quotas on steps."""

from __future__ import annotations

from typing import Any, Final

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import format_duration, items, note, print_json, print_table, say

_USE_OF: Final = {"concurrency": "running", "rate": "requests", "tokens": "tokens"}


@click.group()
def limits() -> None:
    """Show, change, pause and resume the limits on steps, such as a model's quota."""


@limits.command("list")
@pass_session
def list_limits(session: Session) -> None:
    """Show each limit's use, and its queue by tenant. A limit is listed once a step has used it."""
    document = session.client.read("limits")
    if session.as_json:
        print_json(document)
        return
    statuses = items(document, "limits")
    if not statuses:
        say('no step has used a limit yet; declare one with @limited(Limit("model", concurrency=20))')
        return
    columns = ["LIMIT", "RUNNING", "REQUESTS", "TOKENS", "WAITING", "BACKLOG", "OLDEST WAIT", "BLOCKED BY"]
    print_table(
        columns, [row for status in statuses for row in _rows(status)], numbers=("WAITING", "BACKLOG", "OLDEST WAIT")
    )
    for status in statuses:
        _print_overrides(status)
        if status["quota"] != status["in_code"]:
            name = status["limit"]
            note(
                f"{name} has {_figures(status['in_code'])} in the code; to return: `cleancut limits set {name} --reset`"
            )


def _rows(status: dict[str, Any]) -> list[list[object]]:
    use = status["use"] or {}
    figures = []
    for name, used in _USE_OF.items():
        quota = status["quota"][name]
        amount = use.get(used, "?")
        if quota is None:
            figures.append(amount if name == "concurrency" else "")
        elif status["per"]:
            figures.append(f"{amount} ({quota} per {status['per']})")
        else:
            figures.append(f"{amount} of {quota}")
    blocked_by = "paused" if status["paused"] else use.get("blocked_by", "")
    rows = [[status["limit"], *figures, *_queue(use), blocked_by]]
    if status["per"] or status["fair_by"]:
        for tenant in use.get("tenants", ()):
            name = tenant["tenant"] or "(no label)"
            spent = (tenant.get("requests") or "", tenant.get("tokens") or "")
            rows.append([f"  {name}", tenant["running"], *spent, *_queue(tenant), ""])
    return rows


def _queue(use: dict[str, Any]) -> tuple[object, object, str]:
    return (
        use.get("waiting", "?"),
        use.get("backlog", "?"),
        format_duration(use["oldest_wait_ms"]) if use.get("waiting") else "",
    )


def _figures(quota: dict[str, Any]) -> str:
    return ", ".join(f"{name} {figure}" for name, figure in quota.items() if figure is not None)


@limits.command("set")
@click.argument("name")
@click.option("--concurrency", type=int, metavar="N", help="Maximum number of concurrent steps.")
@click.option("--rate", metavar="N/PERIOD", help="Maximum steps started per period, such as 600/m.")
@click.option("--tokens", metavar="N/PERIOD", help="Maximum model tokens per period, such as 200000/m.")
@click.option("--burst", metavar="PERCENT", help="The share of a rate that may be used at once, such as 25%.")
@click.option("--tenant", metavar="VALUE", help="Change only the figures of this value of the limit's per= label.")
@click.option("--reset", is_flag=True, help="Drop earlier changes, and use the values declared in the code.")
@pass_session
def set_limit(
    session: Session,
    *,
    name: str,
    concurrency: int | None,
    rate: str | None,
    tokens: str | None,
    burst: str | None,
    tenant: str | None,
    reset: bool,
) -> None:
    """Change a limit on all workers. The change outlasts restarts and deploys, until --reset."""
    given = {"concurrency": concurrency, "rate": rate, "tokens": tokens, "burst": burst, "reset": reset or None}
    body = {key: value for key, value in given.items() if value is not None}
    if not body:
        raise click.UsageError("pass --concurrency, --rate, --tokens, --burst or --reset")
    if tenant is not None:
        body["tenant"] = tenant
    _print(session, session.client.call("PUT", "limits", name, body=body))


@limits.command()
@click.argument("name")
@pass_session
def pause(session: Session, *, name: str) -> None:
    """Start no more steps of a limit, until it is resumed. Running steps finish, and the others wait."""
    _print(session, session.client.call("POST", "limits", name, "pause"))


@limits.command()
@click.argument("name")
@pass_session
def resume(session: Session, *, name: str) -> None:
    """Resume a paused limit, and end any Retry-After of the service."""
    _print(session, session.client.call("POST", "limits", name, "resume"))


def _print(session: Session, status: dict[str, Any]) -> None:
    if session.as_json:
        print_json(status)
    else:
        state = "paused" if status["paused"] else "active"
        say(f"limit {status['limit']} is {state}: {_figures(status['quota'])}")
        _print_overrides(status)


def _print_overrides(status: dict[str, Any]) -> None:
    for tenant, quota in status.get("overrides", {}).items():
        say(f"limit {status['limit']} for {tenant!r}: {_figures(quota)}")
