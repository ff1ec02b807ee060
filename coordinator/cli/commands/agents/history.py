"""``cleancut agent list | history``: the agents of the cluster, and what one of them did, turn by turn."""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.command_line import again
from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import looks_at_cluster
from coordinator.cli.commands.agents.steps import tell_unanswered
from coordinator.cli.display.output import field, items, moment, note, plural, print_json, print_table, say
from coordinator.cli.display.turns import details, headline, stopped_lookup
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.local import local_option, reader
from coordinator.cli.sources.stopped import Stopped

if TYPE_CHECKING:
    from pathlib import Path

    from coordinator.cli.arguments.settings import Session
    from protocol.ids import AgentId

HISTORY_SECONDS = 20.0
"""A long log is read from the disk."""


@click.command(name="list")
@click.option("--kind", metavar="KIND", help="Only agents of this kind.")
@click.option("--asleep/--awake", default=None, help="Only those that have left memory, or only the others.")
@click.option(
    "--limit", type=click.IntRange(1, 1000), help="At most so many. Default: 100 if there are agents on demand."
)
@click.option("--after", type=AGENT, metavar="AGENT", help="The next page: only agents behind this one.")
@local_option
@looks_at_cluster
def list_agents(
    session: Session,
    *,
    kind: str | None,
    asleep: bool | None,
    limit: int | None,
    after: AgentId | None,
    local: Path | None,
) -> None:
    """Agents, where they are, who is asleep, and who waits for what. With --local: agents with turns in a log."""
    from protocol.control.operator_requests import AGENTS_LISTED, ListAgents

    what = ListAgents(kind=kind or "", asleep=asleep, after=after or "", limit=limit or AGENTS_LISTED)
    if local is not None:
        if asleep is not None:
            raise click.UsageError("a log does not say who is asleep: leave out --local")
        rows = [row for row in reader().logged_agents(local) if what.wants(row["agent"], asleep=False)]
        rows = sorted(rows, key=lambda row: row["agent"])[:limit]
        if session.as_json:
            print_json({"agents": rows})
            return
        print_table(
            ("AGENT", "PARTICIPANT", "TURNS LOGGED", "LAST"),
            [(row["agent"], row["participant"], row["turns"], moment(row["last_turn_at_ms"])) for row in rows],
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
    if session.stopped_local is not None and items(document, "unanswered"):
        document = Stopped(session, session.stopped_local).agents(document, what)
    if session.as_json:
        print_json(document)
        return
    known = items(document, "agents")
    if known:
        _print_agents(known, {} if session.one_folder is None else {"member": "awake", "left": "saved"})
    elif any(each is not None for each in (kind, asleep, after)):
        say("no such agents")
    elif not items(document, "unanswered"):
        say("no agents: no participant has registered yet, or no message has begun one")
    if field(document, "more"):
        say(f"more: add --after {shlex.quote(str(field(document, 'after')))}")
    if known and session.stopped_local is not None:
        note("the program does not run, so agents may wait for more than this shows: see `cleancut task list`")
    tell_unanswered(document)


def _print_agents(known: list[Any], states: dict[str, str]) -> None:
    print_table(
        ("AGENT", "PARTICIPANT", "STATE", "VERSION", "WAITS FOR"),
        [
            (
                field(each, "agent"),
                field(each, "participant"),
                "asleep" if field(each, "asleep") else states.get(state := field(each, "participant_state"), state),
                field(each, "state_version"),
                _needs(each),
            )
            for each in known
        ],
        numbers=("VERSION",),
    )


def _wait(wait: object) -> str:
    """``call: pricer/main (Quote), and 2 more``."""
    what, count, which = field(wait, "what"), field(wait, "count"), items(wait, "which")
    if not which:
        return plural(count, "step") if what == "step" else str(what)
    return f"{what}: {which[0]}" + (f", and {count - 1} more" if count > 1 else "")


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
@click.option("--limit", type=click.IntRange(1, 1000), default=20, show_default=True, help="The newest so many turns.")
@click.option("--before", type=click.IntRange(min=1), help="Only turns before the one with this number.")
@local_option
@looks_at_cluster
def history(session: Session, *, name: AgentId, limit: int, before: int | None, local: Path | None) -> None:
    """Turns of an agent with their steps, sends, timers and outputs, oldest first.

    With --local, or if the cluster keeps no history, they come from the log of turns. That is kept with durability `turn`,
    back to the newest committed epoch.
    """
    if local is None and session.stopped_local is not None and not session.client.get("policy")["keep_history_ms"]:
        local = session.stopped_local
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
    if session.as_json:
        print_json(document)
        return
    turns = items(document, "turns")
    if not turns and field(document, "kept"):
        say(f"the history has no turn of {name}: it has had none lately, was forgotten, or its kind has history=False")
    elif not turns:
        say(f"no turn of {name} is in the log of {field(document, 'participant')}")
    elif field(document, "more"):
        say(f"older ones: {again(before=field(turns[0], 'number'))}")
    for turn in turns:
        at, origin = field(turn, "at"), field(turn, "origin")
        say(f"{moment(at // 1_000_000) if isinstance(at, int) else ''}  {headline(turn)}")
        for line, _ in (*([(f"task {origin}", "")] if origin else []), *details(turn)):
            say(f"    {line}")
    if field(document, "kept") and not before and (session.stopped_local is not None or sys.stdout.isatty()):
        note(f"turns that have not ended are not listed: see `cleancut task list --kind {name.partition('/')[0]}`")
    tell_unanswered(document)


def waits_for(waiting: Any) -> str:  # noqa: ANN401 - JSON
    """Why an agent waits, in a few words."""
    if not isinstance(waiting, dict):
        return ""
    return f"{field(waiting, 'cause')}: {field(waiting, 'step') or 'question'} ({field(waiting, 'token')})"
