"""``cleancut questions list | answer``: agents' requests for human input."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import click

from coordinator.cli.arguments.id_prefixes import expand_prefixes
from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.steps import (
    DECISION_SECONDS,
    parse_json,
    print_next_page,
    print_task_hint,
    warn_unanswered,
)
from coordinator.cli.display.output import field, format_duration, format_time, items, print_json, print_table, say
from coordinator.cli.sources.local import local_option, reader
from coordinator.cli.sources.stopped import OfflineListings

if TYPE_CHECKING:
    from pathlib import Path

    from protocol.ids import AgentId


@click.group()
def questions() -> None:
    """List and answer agents' open questions."""


@questions.command(name="list")
@click.option("--agent", type=AGENT, metavar="KIND/NAME", help="Only this agent's.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="Maximum number of rows.")
@click.option("--before", metavar="CURSOR", help="Show the next page, using the previous page's cursor.")
@local_option
@pass_session
def list_questions(
    session: Session, *, agent: AgentId | None, limit: int, before: str | None, local: Path | None
) -> None:
    """Open questions with their tokens, newest first."""
    if local is None and session.offline_logs is not None:
        stopped = OfflineListings(session, session.offline_logs)
        document = stopped.steps("questions", agent=agent or "", before=before or "", limit=limit)
    elif local is not None:
        document = reader().questions_page(local, agent=agent or "", before=before or "", limit=limit)
        rows = items(document, "questions")
        document["before"] = field(rows[-1], "cursor") if rows and document["more"] else None
    else:
        document = session.client.get("questions", query={"agent": agent, "limit": limit, "before": before})
    if session.as_json:
        print_json(document)
    else:
        rows = items(document, "questions")
        if rows:
            print_table(
                ("TOKEN", "AGENT", "TASK", "ASKED", "EXPIRES IN", "QUESTION"),
                [
                    (
                        field(row, "token"),
                        field(row, "agent"),
                        field(row, "task"),
                        format_time(field(row, "claimed_at_ms")),
                        format_duration(field(row, "expires_in_ms")),
                        _text(field(row, "question")),
                    )
                    for row in rows
                ],
                spare=("ASKED", "TASK"),
            )
            print_task_hint(rows)
        else:
            say("no question is open")
        print_next_page(document)
    warn_unanswered(document)


@questions.command()
@click.argument("token")
@click.argument("answer", metavar="JSON")
@pass_session
def answer(session: Session, *, token: str, answer: str) -> None:
    """Answer a question with a JSON value: true, 12, '"yes"', '{"cents": 5}'.

    The first answer counts. Another one is refused, and so is one that comes after the question has expired.
    A unique prefix of TOKEN is enough.
    """
    value = parse_json("the answer", answer)
    (token,) = expand_prefixes(session, "questions", [token])
    document = session.client.call(
        "POST",
        "questions",
        token,
        "answer",
        body={"answer": value},
        timeout=session.given.timeout or DECISION_SECONDS,
    )
    if session.as_json:
        print_json(document)
        return
    row = field(document, "question")
    outcome = "had this answer already" if field(document, "duplicate") else "has its answer"
    say(f"{field(row, 'agent')} {outcome}: {_text(field(row, 'question'))}")


def _text(question: object) -> str:
    return question if isinstance(question, str) else json.dumps(question, ensure_ascii=False)
