"""``cleancut steps list | settle``: steps that agents did outside of the cluster, and decisions about those in doubt."""

from __future__ import annotations

import json
import shlex
import sys
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.command_line import again
from coordinator.cli.arguments.id_prefixes import row_of, whole_tokens
from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import looks_at_cluster
from coordinator.cli.commands.agents.steps_bulk import SETTLE_SECONDS, Filter, settle_matching
from coordinator.cli.commands.agents.steps_gap import close_gap
from coordinator.cli.display.output import field, items, moment, note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.local import local_option, reader

if TYPE_CHECKING:
    from pathlib import Path

    from coordinator.cli.arguments.settings import Session
    from protocol.ids import AgentId

WORD_SECONDS = SETTLE_SECONDS
CELL = 60


@click.group(name="steps")
def effects() -> None:
    """Steps that agents did outside of the cluster; settle those that are in doubt.

    A step is in doubt if it was begun and nobody knows whether it was done. It has diverged if its turn runs again and wants something
    else at the same place. Its agent waits until somebody settles it.
    """


@effects.command(name="list")
@click.option("--in-doubt", is_flag=True, help="Only what waits for a decision: in doubt, or diverged.")
@click.option("--agent", type=AGENT, metavar="KIND/NAME", help="Only this agent's.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="At most so many.")
@click.option("--before", metavar="CURSOR", help="Only older ones; the cursor stands in the answer before.")
@local_option
@looks_at_cluster
def list_effects(
    session: Session, *, in_doubt: bool, agent: AgentId | None, limit: int, before: str | None, local: Path | None
) -> None:
    """Steps with their tokens, newest first. With --local they come from a folder, whether its participant runs or not."""
    local = local or session.stopped_local
    if local is not None:
        document = reader().effects_page(local, in_doubt=in_doubt, agent=agent or "", before=before or "", limit=limit)
        rows = items(document, "effects")
        document["before"] = field(rows[-1], "cursor") if rows and document["more"] else None
    else:
        document = session.client.get(
            "effects",
            query={"in_doubt": 1 if in_doubt else None, "agent": agent, "limit": limit, "before": before},
        )
    if session.as_json:
        print_json(document)
    else:
        rows = items(document, "effects")
        if rows:
            print_table(
                ("TOKEN", "AGENT", "TASK", "STEP", "STATE", "CLAIMED", "BY", "ARGUMENTS", "CAME TO"),
                [
                    (
                        field(each, "token"),
                        field(each, "agent"),
                        field(each, "task"),
                        f"{field(each, 'name') or 'question'}#{field(each, 'ordinal')}",
                        state_of(each),
                        moment(field(each, "claimed_at_ms")),
                        field(each, "claimed_by"),
                        _cut(field(each, "arguments")),
                        _came_to(each),
                    )
                    for each in rows
                ],
                spare=("BY", "CLAIMED", "TASK", "ARGUMENTS"),
            )
            tell_task(rows)
        else:
            say("nothing is in doubt" if in_doubt else "no effects")
        tell_more(document)
    tell_unanswered(document)


@effects.command()
@click.argument("tokens", nargs=-1, metavar="[TOKEN]...")
@click.option(
    "--result", metavar="JSON", help="It happened, and this is what it returned; null where it returns nothing."
)
@click.option("--did-not-happen", is_flag=True, help="The call did not take effect; run it again.")
@click.option("--take-recorded", is_flag=True, help="It has diverged: take the result that is recorded.")
@click.option("--all", "every", is_flag=True, help="Every step that waits for this kind of decision.")
@click.option("--agent", metavar="PATTERN", help="Filter: the agent, such as shop/ann or 'shop/*'.")
@click.option("--step", metavar="PATTERN", help="Filter: the step's name.")
@click.option("--task", metavar="PATTERN", help="Filter: the token of the step's task.")
@click.option("--why", metavar="TEXT", help="Filter: the reason contains this text.")
@click.option("--left-over", is_flag=True, help="Filter: finished steps that changed code no longer reaches.")
@click.option("--check", is_flag=True, help="Change nothing, and list the steps that would be settled.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask. Scripts need it with several tokens, a filter or --all.")
@looks_at_cluster
def settle(
    session: Session,
    *,
    tokens: tuple[str, ...],
    result: str | None,
    did_not_happen: bool,
    take_recorded: bool,
    every: bool,
    check: bool,
    yes: bool,
    **filters: Any,  # noqa: ANN401 - the fields of `Filter`
) -> None:
    """Say what became of steps that are in doubt or have diverged. Their agents then continue.

    First find out at the other side what happened: it was sent the token. The first decision counts.
    Give tokens, or unique beginnings of them, or filters. With several tokens or with filters, --result and
    --did-not-happen apply to steps in doubt, and --take-recorded to diverged ones. --did-not-happen then applies to
    left-over steps only with --left-over.
    """
    wanted = Filter(**filters)
    if "" in filters.values():
        raise Failure(Exit.USAGE, "a filter is empty", "use --all to settle every step")
    if bool(tokens) == (every or wanted != Filter()):
        raise Failure(Exit.USAGE, "give either tokens, or filters or --all", "see `cleancut steps list --in-doubt`")
    if (result is not None) + did_not_happen + take_recorded != 1:
        raise Failure(
            Exit.USAGE,
            "say one thing: --result JSON, --did-not-happen or --take-recorded",
            "`cleancut steps list --in-doubt` says what is known",
        )
    body: dict[str, Any] = {"did_not_happen": True} if did_not_happen else {"take_recorded": True}
    if result is not None:
        body = {"result": parse_json("--result", result)}
    named = frozenset(whole_tokens(session, "effects", tokens, in_doubt=1))
    if len(named) != 1 or check:
        settle_matching(session, wanted._replace(tokens=named), body, check=check, yes=yes)
        return
    (token,) = named
    if not (yes or session.as_json) and sys.stdin.isatty() and sys.stderr.isatty():
        _confirm(row_of(session, "effects", token, in_doubt=1), result, did_not_happen=did_not_happen)
    document = session.client.call(
        "POST", "effects", token, "settle", body=body, timeout=session.given.timeout or WORD_SECONDS
    )
    if session.as_json:
        print_json(document)
        return
    row = field(document, "effect")
    already = " already" if field(document, "duplicate") else ""
    what = "its recorded result is taken" if take_recorded else f"{state_of(row)}{already}"
    say(f"{field(row, 'name') or 'question'} of {field(row, 'agent')}: {what}")


def _confirm(row: Any, result: str | None, *, did_not_happen: bool) -> None:  # noqa: ANN401 - JSON
    """Say what the decision leads to, and ask. `row` is None if the step is not listed: its host may just have been silent."""
    agent, call = field(row, "agent") or "Its agent", field(row, "call") or "the step's function"
    if row is None:
        note("This step is not listed as one that needs a decision.")
    elif field(row, "why"):
        note(f"{agent}: {row['why']}.")
    if field(row, "state") == "done" and (result is not None or (did_not_happen and not field(row, "left_over"))):
        return  # it will be refused, with the reason
    if did_not_happen:
        note(f"{agent} will call {call} now. If it has happened before, it then happens twice.")
    elif result is None:
        note(f"{agent} will not call {call}. It goes on with the recorded result.")
    else:
        note(f"{agent} will not call {field(row, 'name') or call} again. It goes on as if that had returned {result}.")
    if not click.confirm("Go on?", default=False, err=True):
        raise Failure(Exit.REFUSED, "nothing was done", code="not-confirmed")


effects.add_command(close_gap)


def state_of(row: Any) -> str:  # noqa: ANN401 - JSON
    """How a step stands, in a word."""
    standing, state = field(row, "standing"), field(row, "state")
    if standing == "claimed":
        return "claimed (its claimer does not answer)"
    shown = str(standing or state or "")
    return f"{shown} (settled)" if field(row, "settled") else shown


def _came_to(row: Any) -> str:  # noqa: ANN401 - JSON
    if (
        isinstance(row, dict)
        and "result" in row
        and ((field(row, "state") == "done" and not field(row, "waits")) or not field(row, "why"))
    ):
        return _cut(json.dumps(row["result"], ensure_ascii=False))
    return str(field(row, "why") or "")


def _cut(text: object) -> str:
    shown = str(text or "")
    return shown if len(shown) <= CELL else f"{shown[: CELL - 3]}..."


# --- also for questions -----------------------------------------------------------------------------------------------


def parse_json(what: str, text: str) -> Any:  # noqa: ANN401 - JSON
    """A JSON value from the command line.

    Raises:
        Failure: It is none.
    """
    from protocol.values import exact_json

    try:
        return exact_json.loads(text)
    except (ValueError, RecursionError) as error:
        hint = (
            f"write true, false or a number as it is, and a text with its quotes: {shlex.quote(json.dumps(text[:60]))}"
        )
        raise Failure(Exit.USAGE, f"{what} is not JSON: {error}", hint) from None


def tell_task(rows: list[Any]) -> None:
    """Lead a person to the task of the first row. A pipe gets only the table."""
    if (task := field(rows[0], "task")) and sys.stdout.isatty():
        note(f"what has led to the first: {task_command(task)}")


def task_command(task: str) -> str:
    """The command that shows a task."""
    return f"`cleancut task show {'-- ' * task.startswith('-')}{shlex.quote(task)}`"


def tell_more(document: Any, **fixed: str) -> None:  # noqa: ANN401 - JSON
    """Say how to see older rows, if there are any. `fixed`: options such as "2h", which would mean something else by then."""
    cursor = field(document, "before")
    if field(document, "more") and cursor:
        say(f"older ones: {again(**fixed, before=cursor)}")


def tell_unanswered(document: Any) -> None:  # noqa: ANN401 - JSON
    """Name the participants whose part is missing."""
    for each in items(document, "unanswered"):
        note(f"cleancut: {field(each, 'participant')} is not in this list: {field(each, 'why')}")
