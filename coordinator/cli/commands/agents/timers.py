"""``cleancut timers list``: upcoming timers and schedules."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.steps import warn_unanswered
from coordinator.cli.display.output import (
    field,
    format_duration,
    format_time,
    items,
    note,
    print_json,
    print_table,
    say,
)

if TYPE_CHECKING:
    from protocol.ids import AgentId


@click.group()
def timers() -> None:
    """Timers and schedules of agents."""


@timers.command(name="list")
@click.option("--agent", type=AGENT, metavar="KIND/NAME", help="Only this agent's.")
@click.option("--kind", metavar="KIND", help="Only timers of agents of this kind.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="Maximum number of rows.")
@pass_session
def list_timers(session: Session, *, agent: AgentId | None, kind: str | None, limit: int) -> None:
    """List timers and schedules, soonest first, without waking sleeping agents.

    If the program is stopped, they are read from the newest epoch.
    """
    if session.offline_logs is None:
        document = session.client.get("timers", query={"agent": agent, "kind": kind, "limit": limit})
    else:
        from protocol.control.operator_requests import ListAgents
        from protocol.control.timer_list import merged_timers, stored_timers

        request = ListAgents(only=agent or "", kind=kind or "", limit=limit)
        epoch = session.client.get("status")["recovery"]["epoch"]
        pages = [stored_timers(session.open_store(None, None), epoch, request)] if epoch else []
        document = {**merged_timers(pages, limit), "unanswered": [], "epoch": epoch}
        detail = (
            f"this is epoch {epoch}, without any turns that were logged after it" if epoch else "it has no epoch yet"
        )
        note(f"the program is not running: {detail}")
    rows = items(document, "timers")
    now = time.time_ns() // 1_000_000
    if session.as_json:
        print_json(document)
    elif rows:
        print_table(
            ("AT", "IN", "AGENT", "KEY", "EVERY", "SET BY", "MESSAGE"),
            [
                (
                    format_time(row["at_ms"]),
                    format_duration(row["at_ms"] - now) if row["at_ms"] > now else "due",
                    *(field(row, name) or "" for name in ("agent", "key", "every", "set_by", "type")),
                )
                for row in rows
            ],
            spare=("SET BY", "IN"),
        )
        if field(document, "more"):
            note("there are later ones: raise --limit, or pass --agent or --kind")
    else:
        say("no timers found")
    warn_unanswered(document)
