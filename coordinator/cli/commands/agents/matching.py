"""``--match`` of ``cleancut agent forget`` and ``erase``: previews the agents of a pattern, and asks to confirm."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.display.output import listed, note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session

_FORGET_SECONDS: Final = 600.0

match_option = click.option(
    "--match", "pattern", metavar="PATTERN", help="All agents like 'customer/test-*'. * is any text, ? one character."
)
yes_option = click.option("--yes", is_flag=True, help="With --match: do not ask for confirmation.")


def require_one_selection(name: str | None, pattern: str | None) -> None:
    """Reject a command line with both or neither."""
    if (name is None) == (pattern is None):
        raise click.UsageError("give either one AGENT, or --match with a pattern in quotes")


def confirm(session: Session, verb: str, names: list[str], noun: str = "agent") -> None:
    """Show what would be affected, and raise `Failure` unless a person agrees."""
    note(f"this would {verb} {plural(len(names), noun)}: {listed(names)}")
    interactive = not session.as_json and sys.stdin.isatty() and sys.stderr.isatty()
    if not (interactive and click.confirm("Continue?", default=False, err=True)):
        raise Failure(Exit.REFUSED, "nothing was changed", "confirm with --yes", code="not-confirmed")


def forget_matching(session: Session, pattern: str, *, ended_ago_ms: int | None, dry_run: bool, yes: bool) -> None:
    """Run ``agent forget --match``."""

    def request(*, preview: bool) -> dict[str, Any]:
        body: dict[str, object] = {"pattern": pattern, "dry_run": preview}
        if ended_ago_ms is not None:
            body["ended_ago_ms"] = ended_ago_ms
        timeout = session.given.timeout or _FORGET_SECONDS
        document = session.client.call("POST", "agents", "forget", body=body, repeatable=preview, timeout=timeout)
        if not document["agents"] and not document.get("retires_kind"):
            wanted = "agent" if ended_ago_ms is None else "workflow that has ended that long ago"
            raise Failure(
                Exit.NOT_FOUND, f"no {wanted} matches {pattern}", "see `cleancut agent list`", code="no-agent"
            )
        return dict(document)

    if not dry_run and not yes and (matches := request(preview=True)["agents"]):
        confirm(session, "forget", matches)
    document = request(preview=dry_run)
    agents = document["agents"]
    if session.as_json:
        print_json(document)
        return
    if agents:
        say(f"{'would forget' if dry_run else 'forgot'} {plural(len(agents), 'agent')}: {listed(agents)}")
    if document.get("retires_kind"):
        say(f"{'would retire' if dry_run else 'retired'} the kind {pattern.partition('/')[0]}, which nobody hosts")
