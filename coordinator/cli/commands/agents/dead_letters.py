"""``cleancut dead-letters``, and ``cleancut agent resume | forget``: operator actions on failed work."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.command_line import with_connection_flags
from coordinator.cli.arguments.id_prefixes import expand_prefixes, pages_of, row_of
from coordinator.cli.arguments.parameter_types import AGENT, DURATION
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.matching import forget_matching, match_option, require_one_selection, yes_option
from coordinator.cli.commands.agents.steps import DECISION_SECONDS, print_next_page, task_command, warn_unanswered
from coordinator.cli.display.output import (
    field,
    format_time,
    items,
    note,
    plural,
    print_json,
    print_pairs,
    print_table,
    safe,
    say,
)
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.previews import send_as_seen
from coordinator.cli.sources.stopped import OfflineListings

if TYPE_CHECKING:
    from protocol.ids import AgentId

MESSAGE_CHARACTERS_MAX: Final = 50
_OUTPUT_TYPE: Final = "cleancut.output"

_ids = click.argument("ids", nargs=-1, metavar="[ID]...")
_agent = click.option("--agent", type=AGENT, metavar="KIND/NAME", help="Only this agent's dead letters.")
_all = click.option("--all", "everything", is_flag=True, help="The dead letters of all agents.")


@click.group(name="dead-letters")
def dead_letters() -> None:
    """List, retry or drop messages that could not be handled. Their agents keep them until then.

    A unique prefix of an id is enough.
    """


@dead_letters.command(name="list")
@_agent
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="Maximum number of rows.")
@click.option("--before", metavar="CURSOR", help="Show the next page, using the previous page's cursor.")
@pass_session
def list_letters(session: Session, *, agent: AgentId | None, limit: int, before: str | None) -> None:
    """Dead letters with their ids and reasons, newest first."""
    if session.offline_logs is None:
        document = session.client.get("dead-letters", query={"agent": agent, "limit": limit, "before": before})
    else:
        stopped = OfflineListings(session, session.offline_logs)
        document = stopped.dead_letters(agent=agent or "", before=before or "", limit=limit)
    rows = items(document, "dead_letters")
    if session.as_json:
        print_json(document)
    elif rows:
        print_table(
            ("ID", "AGENT", "TASK", "FROM", "PUT ASIDE", "ATTEMPTS", "MESSAGE", "REASON"),
            [
                (
                    field(row, "id"),
                    field(row, "agent"),
                    field(row, "task"),
                    field(row, "source"),
                    format_time(field(row, "at_ms")),
                    field(row, "attempts"),
                    _message(row),
                    field(row, "reason"),
                )
                for row in rows
            ],
            numbers=("ATTEMPTS",),
            spare=("ATTEMPTS", "FROM", "PUT ASIDE", "TASK"),
        )
        if sys.stdout.isatty():
            note(f"the first, with its traceback: `cleancut dead-letters show {rows[0]['id']}`")
        print_next_page(document)
    else:
        say("no dead letters")
    warn_unanswered(document)


@dead_letters.command()
@click.argument("identity", metavar="ID")
@pass_session
def show(session: Session, *, identity: str) -> None:
    """One dead letter, with its message, its task and the traceback of its last attempt."""
    (identity,) = expand_prefixes(session, "dead-letters", [identity])
    if (row := row_of(session, "dead-letters", identity)) is None:
        problem = f"no dead letter {identity} is listed"
        hint = "see `cleancut dead-letters list`"
        raise Failure(Exit.NOT_FOUND, problem, hint, code="no-dead-letter")
    if session.as_json:
        print_json(row)
        return
    print_pairs(
        [
            ("agent", row["agent"]),
            ("message", f"{row['type']} {json.dumps(row['body'], ensure_ascii=False)} from {row['source']}"),
            ("put aside", f"{format_time(row['at_ms'])}, after {plural(row['attempts'], 'attempt')}"),
            ("reason", row["reason"]),
            ("standing", ", ".join(field(row, "standing") or ())),
            ("task", field(row, "task") and with_connection_flags(task_command(row["task"]))),
            ("a retry", "only cleans up, since it is cancelled" if field(row, "cancelled") else ""),
            ("try again", with_connection_flags(f"`cleancut dead-letters retry {identity}`")),
            ("delete", with_connection_flags(f"`cleancut dead-letters drop {identity}`")),
        ]
    )
    if traceback := field(row, "traceback"):
        click.echo("".join(f"\n  {safe(line, scripts=True)}" for line in traceback.split("\n")))


@dead_letters.command()
@_ids
@_agent
@_all
@pass_session
def retry(session: Session, *, ids: tuple[str, ...], agent: AgentId | None, everything: bool) -> None:
    """Redeliver dead letters to their agents, oldest first.

    The attempt count is reset. Completed steps are not repeated. An output that its sink may already have is retried
    only if you give its id.
    """
    _decide(session, "retry", "retried", _chosen(ids, agent, everything=everything))


@dead_letters.command()
@_ids
@_agent
@_all
@click.option("--leave-standing", is_flag=True, help="Drop these ids although their sagas are not compensated.")
@pass_session
def drop(
    session: Session, *, ids: tuple[str, ...], agent: AgentId | None, everything: bool, leave_standing: bool
) -> None:
    """Delete dead letters. They are never handled.

    One with an unfinished saga is refused, with the list of the actions that stand. Confirm that list with
    --leave-standing.
    """
    body = _chosen(ids, agent, everything=everything)
    if leave_standing:
        if not ids:
            raise click.UsageError("--leave-standing needs the id of each dead letter")
        body["ids"] = expand_prefixes(session, "dead-letters", ids, agent=agent)
        rows = filter(None, (row_of(session, "dead-letters", identity) for identity in body["ids"]))
        body["standing"] = {row["id"]: row["standing"] for row in rows if field(row, "standing")}
        for identity, actions in body["standing"].items():
            note(f"{identity}: these stay uncompensated: {', '.join(actions)}")
    _decide(session, "drop", "dropped", body)
    if body.get("standing"):
        note("a caller's own saga stands too: to compensate it, cancel its task, and then retry its dead letter")


@click.command()
@click.argument("name", type=AGENT, metavar="AGENT")
@pass_session
def resume(session: Session, *, name: AgentId) -> None:
    """Start a stopped agent again.

    It first retries the message that stopped it. If that still fails, it stops again.
    """
    document = session.client.call(
        "POST", "agents", *name.split("/", 1), "resume", body={}, timeout=session.given.timeout or DECISION_SECONDS
    )
    done = f"{name} is resumed" if field(document, "resumed") else f"{name} is not stopped; nothing was done"
    _print_result(session, document, done)


@click.command()
@click.argument("name", type=AGENT, metavar="[AGENT]", required=False)
@match_option
@click.option(
    "--ended-ago",
    "ended_ago_ms",
    type=DURATION,
    help="With --match: only workflows that have ended at least this long ago. 0s: all that have ended.",
)
@click.option("--dry-run", is_flag=True, help="With --match: list the agents, and change nothing.")
@yes_option
@pass_session
def forget(
    session: Session, *, name: AgentId | None, pattern: str | None, ended_ago_ms: int | None, dry_run: bool, yes: bool
) -> None:
    """Delete an on-demand agent.

    Its state, timers, mailbox and dead letters are deleted, and a running turn is rolled back. Older epochs contain it
    until they are removed. The next message to this name creates a new agent. `cleancut agent erase` then removes its
    data from the logs.
    """
    require_one_selection(name, pattern)
    if name is None:
        forget_matching(session, pattern or "", ended_ago_ms=ended_ago_ms, dry_run=dry_run, yes=yes)
        return
    if dry_run or ended_ago_ms is not None:
        raise click.UsageError(f"{'--dry-run' if dry_run else '--ended-ago'} needs --match")
    # Never retried: a second request could delete a new agent with the same name.
    document = session.client.call(
        "POST",
        "agents",
        *name.split("/", 1),
        "forget",
        body={},
        repeatable=False,
        timeout=session.given.timeout or DECISION_SECONDS,
    )
    if not field(document, "forgotten") and field(document, "durable"):
        hint = "a pattern needs --match" if "*" in name else "see `cleancut agent list`"
        raise Failure(Exit.NOT_FOUND, f"there is no agent {name}", hint, code="no-agent")
    _print_result(
        session, document, f"{name} is forgotten" if field(document, "forgotten") else f"there is no agent {name}"
    )


def _chosen(ids: tuple[str, ...], agent: AgentId | None, *, everything: bool) -> dict[str, Any]:
    if not (ids or agent or everything) or (ids and everything):
        raise click.UsageError(
            "select dead letters: ids from `cleancut dead-letters list`, or --agent KIND/NAME, or --all"
        )
    return {name: value for name, value in (("ids", list(ids)), ("agent", agent), ("all", everything)) if value}


def _decide(session: Session, verb: str, done: str, body: dict[str, Any]) -> None:
    def send(more: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
        seconds = session.given.timeout or DECISION_SECONDS
        return session.client.call("POST", "dead-letters", verb, body=body | more, repeatable=False, timeout=seconds)

    if "ids" in body:
        body["ids"] = expand_prefixes(session, "dead-letters", body["ids"], agent=body.get("agent"))
        pages = pages_of(session, "dead-letters", {"agent": body.get("agent")})
        rows = [row for page in pages for row in items(page, "dead_letters") if row["id"] in body["ids"]]
        for row in rows:
            if verb == "retry" and row["standing"]:
                note(row["preview"][0]["text"])
        document = send_as_seen(send, [item for row in rows for item in row["preview"]])
    else:
        document = send({})
    _print_result(session, document, f"{done} {plural(field(document, 'count'), 'dead letter')}")
    if verb == "drop" and "agent" in body and not field(document, "count"):
        note(f"a message that has stopped its agent is no dead letter: see `cleancut turns end {body['agent']}`")
    unknown = items(document, "unknown")
    silent = items(document, "unanswered")
    if silent:
        named = "; ".join(f"{field(row, 'participant')}: {field(row, 'why')}" for row in silent)
        hint = "see `cleancut dead-letters list` when they are back"
        raise Failure(
            Exit.FAILED, f"some participants did not respond: {named}", hint, code="unanswered", shown=session.as_json
        )
    if unknown:
        problem = f"there is no dead letter {', '.join(unknown)}"
        hint = "see `cleancut dead-letters list`"
        raise Failure(Exit.NOT_FOUND, problem, hint, code="no-dead-letter", shown=session.as_json)


def _print_result(session: Session, document: object, done: str) -> None:
    if session.as_json:
        print_json(document)
    else:
        say(done)
    if not field(document, "durable"):
        note("cleancut: this is not saved yet: a crash before the next epoch undoes it; see `cleancut status`")


def _message(row: object) -> str:
    body = field(row, "body")
    if field(row, "type") == _OUTPUT_TYPE:
        body = field(body, "payload")  # its id would fill the column
    text = f"{field(row, 'type')} {json.dumps(body, ensure_ascii=False)}"
    return text if len(text) <= MESSAGE_CHARACTERS_MAX else f"{text[: MESSAGE_CHARACTERS_MAX - 3]}..."
