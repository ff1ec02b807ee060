"""``cleancut audit``: the audit log of commands ("orders" in the API) and refused requests."""

from __future__ import annotations

from typing import Any

import click

from coordinator.cli.arguments.command_line import command_with
from coordinator.cli.arguments.parameter_types import SINCE
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import field, format_time, items, listed, note, plural, print_json, print_table, say


@click.command()
@click.option(
    "--kind",
    type=click.Choice(["order", "refusal", "stranger"]),
    help="Only commands (order), refused authenticated requests (refusal), or unauthenticated ones (stranger).",
)
@click.option("--who", metavar="NAME", help="Only entries of the token with this name, or of this role.")
@click.option(
    "--since", type=SINCE, help='Only entries from the last 2h or 7d, or since a time such as "2026-03-01 14:01".'
)
@click.option(
    "--before", type=click.IntRange(min=0), metavar="MS", help="Show the next page, using the previous page's cursor."
)
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="Rows per kind.")
@pass_session
def audit(
    session: Session, *, kind: str | None, who: str | None, since: int | None, before: int | None, limit: int
) -> None:
    """Show the commands and refused requests of the last 90 days, newest first.

    \b
    What one token has done this week:
      cleancut audit --who deploy --since 7d
    """  # noqa: D301 - click needs a literal backspace
    query: dict[str, object] = {"kind": kind, "who": who, "since": since, "before": before, "limit": limit}
    document = session.client.get("audit", query=query)
    if session.as_json:
        print_json(document)
        return
    if entries := items(document, "entries"):
        columns = ("time", "who", "from", "at", "what", "outcome")
        print_table(columns, map(_row, entries), spare=("at",))
    else:
        say("no entries")
    for entry_kind, cursor in (field(document, "before") or {}).items():
        note(f"older ones: {command_with(kind=entry_kind, before=cursor)}")
    if unverified := items(document, "unverified"):
        note(
            f"left out: {plural(len(unverified), 'object')}, "
            f"damaged or signed with another secret: {listed(unverified, 2)}"
        )


def _row(entry: dict[str, Any]) -> tuple[object, ...]:
    name = entry["name"]
    role = entry["role"]
    count = entry["count"]
    who = f"{name} ({role})" if name else role or ("stranger" if entry["kind"] == "stranger" else "")
    outcome = entry["outcome"] if count == 1 else f"{count} times {entry['outcome']}"
    return format_time(entry["at_ms"]), who, entry["source"], entry["server"], entry["what"], outcome
