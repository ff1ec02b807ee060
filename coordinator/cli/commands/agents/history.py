"""``cleancut agent list | history``: the agents of the cluster, and what one of them did, turn by turn."""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.command_line import command_with
from coordinator.cli.arguments.parameter_types import AGENT, EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.search import parse_conditions, print_search
from coordinator.cli.commands.agents.steps import warn_unanswered
from coordinator.cli.display.output import field, format_time, items, note, plural, print_json, print_table, say
from coordinator.cli.display.turns import details, headline, stopped_lookup
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.local import local_option, reader
from coordinator.cli.sources.settled_steps import mark_settled_steps
from coordinator.cli.sources.stopped import OfflineListings

if TYPE_CHECKING:
    from pathlib import Path

    from protocol.ids import AgentId

HISTORY_SECONDS = 20.0
"""Request timeout. The participant may have to read a long log from disk."""


@click.command(name="list")
@click.option("--kind", metavar="KIND", help="Only agents of this kind.")
@click.option("--asleep/--awake", default=None, help="Only agents that are unloaded from memory, or only loaded ones.")
@click.option(
    "--limit",
    type=click.IntRange(1, 1000),
    help="Maximum number of rows. Default: 100 with on-demand agents; all in a search.",
)
@click.option("--after", metavar="AGENT", help="Show the next page, after this agent or an ordered search's cursor.")
@click.option(
    "--where",
    multiple=True,
    metavar="FIELD=VALUE",
    help="Search by state; also with !=, <, <=, > or >=. Repeat FIELD= to allow several values.",
)
@click.option("--order-by", metavar="[-]FIELD", help="Order a search by this field; with -, the largest comes first.")
@click.option("--count", is_flag=True, help="Print only the number of agents that a search finds.")
@click.option(
    "--fields", "--field", multiple=True, metavar="FIELD,...", help="Columns of a search. Default: the named fields."
)
@click.option("--epoch", type=EPOCH, metavar="EPOCH", help="Search this epoch or savepoint instead of a new epoch.")
@click.option("--app", metavar="MODULE:NAME", help="Search with these agents' classes, and run their migrations.")
@click.option("--as-saved", is_flag=True, help="Search without the current code's state version, types and defaults.")
@local_option
@pass_session
def list_agents(
    session: Session,
    *,
    kind: str | None,
    asleep: bool | None,
    limit: int | None,
    after: str | None,
    where: tuple[str, ...],
    order_by: str | None,
    fields: tuple[str, ...],
    epoch: int | str | None,
    app: str | None,
    as_saved: bool,
    count: bool,
    local: Path | None,
) -> None:
    """List agents, their hosts, and what they are waiting for. With --local, list agents that have logged turns.

    With --where, --fields, --order-by, --count or --epoch, search the state of one kind's agents instead. That wakes
    none of them, and also works on a stopped cluster. It exits with 1 if some cannot be read.
    """
    if after is not None and not order_by:
        after = AGENT(after)
    if where or fields or order_by or epoch is not None or as_saved or app or count:
        if count and (fields or limit or order_by):
            raise click.UsageError("--count lists no agents, so leave out --fields, --order-by and --limit")
        if app and as_saved:
            raise click.UsageError("--app runs migrations and --as-saved skips them, so give only one")
        if asleep is not None or local is not None:
            raise click.UsageError(
                "a search reads an epoch, so it cannot be combined with --asleep, --awake or --local"
            )
        conditions = parse_conditions(where)
        named = [*conditions, order_by.removeprefix("-")] if order_by else conditions
        columns = [path.strip() for option in fields for path in option.split(",")] or list(dict.fromkeys(named))
        search = {
            "kind": kind or "",
            "where": conditions,
            "text": True,
            "fields": [] if count else columns,
            "as_saved": as_saved,
            "epoch": epoch,
            "after": after or "",
        }
        if order_by:
            search["order_by"] = order_by
        print_search(session, search, limit, app, count=count)
        return
    from protocol.control.operator_requests import AGENTS_LISTED, ListAgents

    request = ListAgents(kind=kind or "", asleep=asleep, after=after or "", limit=limit or AGENTS_LISTED)
    if local is not None:
        if asleep is not None:
            raise click.UsageError("--asleep and --awake cannot be combined with --local")
        rows = [row for row in reader().logged_agents(local) if request.wants(row["agent"], asleep=False)]
        rows = sorted(rows, key=lambda row: row["agent"])[:limit]
        if session.as_json:
            print_json({"agents": rows})
            return
        print_table(
            ("AGENT", "PARTICIPANT", "TURNS LOGGED", "LAST"),
            [(row["agent"], row["participant"], row["turns"], format_time(row["last_turn_at_ms"])) for row in rows],
            numbers=("TURNS LOGGED",),
        )
        return
    query: dict[str, object] = {
        "kind": kind,
        "asleep": None if asleep is None else int(asleep),
        "limit": limit,
        "after": after,
    }
    document = session.client.read("agents", query=query)
    if session.offline_logs is not None and items(document, "unanswered"):
        document = OfflineListings(session, session.offline_logs).agents(document, request)
    if session.as_json:
        print_json(document)
        return
    agents = items(document, "agents")
    if agents:
        _print_agents(agents, {} if session.one_folder is None else {"member": "awake", "left": "saved"})
    elif any(option is not None for option in (kind, asleep, after)):
        say("no such agents")
    elif not items(document, "unanswered"):
        say("no agents: no participant has registered yet, or no message has created one")
    if field(document, "more"):
        say(f"more: add --after {shlex.quote(str(field(document, 'after')))}")
    if agents and session.offline_logs is not None:
        note("the program is not running, so agents may wait for more than this shows: see `cleancut task list`")
    warn_unanswered(document)


def _print_agents(known: list[Any], states: dict[str, str]) -> None:
    print_table(
        ("AGENT", "PARTICIPANT", "STATE", "VERSION", "WAITS FOR"),
        [
            (
                field(row, "agent"),
                field(row, "participant"),
                "asleep" if field(row, "asleep") else states.get(state := field(row, "participant_state"), state),
                field(row, "state_version"),
                _needs(row),
            )
            for row in known
        ],
        numbers=("VERSION",),
    )


def _wait(wait: object) -> str:
    """``call: pricer/main (Quote), and 2 more``."""
    kind = field(wait, "what")
    count = field(wait, "count")
    targets = items(wait, "which")
    if not targets:
        return plural(count, "step") if kind == "step" else str(kind)
    return f"{kind}: {targets[0]}" + (f", and {count - 1} more" if count > 1 else "")


def _needs(agent: object) -> str:
    letters = field(agent, "dead_letters")
    needs = (
        waits_for(field(agent, "waiting")),
        *map(_wait, items(agent, "waits_for")),
        "resume: it has stopped" if field(agent, "stopped") else "",
        f"retry or drop: {plural(letters, 'dead letter')}" if letters else "",
    )
    return "; ".join(filter(None, needs))


@click.command()
@click.argument("name", metavar="AGENT", type=AGENT)
@click.option("--limit", type=click.IntRange(1, 1000), default=20, show_default=True, help="Number of turns to show.")
@click.option("--before", type=click.IntRange(min=1), help="Only turns before the one with this number.")
@local_option
@pass_session
def history(session: Session, *, name: AgentId, limit: int, before: int | None, local: Path | None) -> None:
    """Turns of an agent with their steps, sends, timers and outputs, oldest first.

    With --local, or if the cluster keeps no history, they come from the turn log. That log exists with durability
    `turn`, and reaches back to the newest committed epoch.
    """
    if local is None and session.offline_logs is not None and not session.client.get("policy")["keep_history_ms"]:
        local = session.offline_logs
    if local is not None:
        document = reader().history_document(local, name, before=before or 0, limit=limit)
        if document is None:
            raise Failure(
                Exit.NOT_FOUND, f"no log under {local} has a turn of {name}", "`cleancut agent list --local DIR`"
            )
    elif (lookup := stopped_lookup(session, name)) is not None:
        import msgspec

        document = msgspec.to_builtins(lookup.agent(name, "", before=before or 0, limit=limit))
    else:
        document = session.client.call(
            "GET",
            "agents",
            *name.split("/"),
            "history",
            query={"limit": limit, "before": before},
            timeout=session.given.timeout or HISTORY_SECONDS,
        )
        mark_settled_steps(session, items(document, "turns"))
    if session.as_json:
        print_json(document)
        return
    turns = items(document, "turns")
    if not turns and field(document, "kept"):
        say(f"the history has no turn of {name}: it has had none lately, was forgotten, or its kind has history=False")
    elif not turns:
        say(f"no turn of {name} is in the log of {field(document, 'participant')}")
    elif field(document, "more"):
        say(f"older ones: {command_with(before=field(turns[0], 'number'))}")
    for turn in turns:
        at = field(turn, "at")
        origin = field(turn, "origin")
        say(f"{format_time(at // 1_000_000) if isinstance(at, int) else ''}  {headline(turn)}")
        for line, _ in (*([(f"task {origin}", "")] if origin else []), *details(turn)):
            say(f"    {line}")
    if field(document, "kept") and not before and (session.offline_logs is not None or sys.stdout.isatty()):
        note(f"turns that have not ended are not listed: see `cleancut task list --kind {name.partition('/')[0]}`")
    warn_unanswered(document)


def waits_for(waiting: Any) -> str:  # noqa: ANN401 - JSON
    """Why an agent waits, in a few words."""
    if not isinstance(waiting, dict):
        return ""
    return f"{field(waiting, 'cause')}: {field(waiting, 'step') or 'question'} ({field(waiting, 'token')})"


by_time(list_agents)
