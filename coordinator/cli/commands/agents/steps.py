"""``cleancut steps list | settle``: lists agents' external calls, and records decisions on those in doubt.

The API calls steps "effects". The listing helpers at the end are shared with other commands.
"""

from __future__ import annotations

import json
import shlex
import sys
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.command_line import command_with
from coordinator.cli.arguments.id_prefixes import expand_prefixes, row_of
from coordinator.cli.arguments.parameter_types import AGENT
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.steps_bulk import SETTLE_SECONDS, Filter, called_again, settle_matching
from coordinator.cli.commands.agents.steps_gap import close_gap
from coordinator.cli.display.output import field, format_time, items, note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.local import local_option, reader
from protocol.control.operator_requests import DIVERGED

if TYPE_CHECKING:
    from pathlib import Path

    from protocol.ids import AgentId

DECISION_SECONDS = SETTLE_SECONDS
CELL = 60


@click.group(name="steps")
def effects() -> None:
    """List agents' steps (their external calls), and settle those in doubt.

    A step is in doubt if it started and its outcome is unknown. It has diverged if its turn is replayed and makes a
    different call at the same position. Its agent waits until you settle it.
    """


@effects.command(name="list")
@click.option("--in-doubt", is_flag=True, help="Only steps that need a decision: in doubt or diverged.")
@click.option("--agent", type=AGENT, metavar="KIND/NAME", help="Only this agent's.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="Maximum number of rows.")
@click.option("--before", metavar="CURSOR", help="Show the next page, using the previous page's cursor.")
@local_option
@pass_session
def list_effects(
    session: Session, *, in_doubt: bool, agent: AgentId | None, limit: int, before: str | None, local: Path | None
) -> None:
    """List steps, newest first. With --local, read them from the folder of a running or stopped participant."""
    local = local or session.offline_logs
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
                ("TOKEN", "AGENT", "TASK", "STEP", "STATE", "CLAIMED", "BY", "ARGUMENTS", "OUTCOME"),
                [
                    (
                        field(step, "token"),
                        field(step, "agent"),
                        field(step, "task"),
                        f"{field(step, 'name') or 'question'}#{field(step, 'ordinal')}",
                        state_of(step),
                        format_time(field(step, "claimed_at_ms")),
                        field(step, "claimed_by"),
                        _truncate(field(step, "arguments")),
                        _outcome(step),
                    )
                    for step in rows
                ],
                spare=("BY", "CLAIMED", "TASK", "ARGUMENTS"),
            )
            print_task_hint(rows)
            if any(field(step, "left_over") for step in rows):
                note("a left-over step: `steps settle --leave-standing` makes the call that the replay wants")
            if any(field(step, "standing") == DIVERGED and field(step, "can_take_recorded") for step in rows):
                note("`steps settle --take-recorded` skips the call that the replay wants, which then never happens")
        else:
            say("nothing is in doubt" if in_doubt else "no effects")
        print_next_page(document)
    warn_unanswered(document)


@effects.command()
@click.argument("tokens", nargs=-1, metavar="[TOKEN]...")
@click.option("--result", metavar="JSON", help="The call took effect and returned this value; use null for no value.")
@click.option("--did-not-happen", is_flag=True, help="The call did not take effect; run it again.")
@click.option(
    "--take-recorded", is_flag=True, help="The step diverged; use its recorded result, and skip the new call."
)
@click.option("--leave-standing", is_flag=True, help="The step is left over; it stays done, and the new call is made.")
@click.option("--attempt", metavar="ID", help="The attempt that you have checked. Needed once a step was called again.")
@click.option("--all", "every", is_flag=True, help="Every step that waits for this kind of decision.")
@click.option("--agent", metavar="PATTERN", help="Filter: the agent, such as shop/ann or 'shop/*'.")
@click.option("--step", metavar="PATTERN", help="Filter: the step's name.")
@click.option("--task", metavar="PATTERN", help="Filter: the token of the step's task.")
@click.option("--why", metavar="TEXT", help="Filter: the reason contains this text.")
@click.option("--left-over", is_flag=True, help="Filter: finished steps that changed code no longer reaches.")
@click.option("--check", is_flag=True, help="Change nothing, and list the steps that would be settled.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask. Scripts need it with several tokens, a filter or --all.")
@pass_session
def settle(
    session: Session,
    *,
    tokens: tuple[str, ...],
    result: str | None,
    did_not_happen: bool,
    take_recorded: bool,
    leave_standing: bool,
    attempt: str | None,
    every: bool,
    check: bool,
    yes: bool,
    **filters: Any,  # noqa: ANN401 - the fields of `Filter`
) -> None:
    """Record the outcome of steps that are in doubt or have diverged. Their agents then continue.

    First check what happened in the external system, which was sent the token. The first decision is final. Pass
    tokens, unique prefixes of them, or filters. With several tokens or with filters, --result and --did-not-happen
    apply to steps in doubt, and --take-recorded to diverged ones. To steps that the code no longer reaches, these
    then apply only with --left-over.

    A step that is in doubt again after --did-not-happen needs a new check. So its decision must be confirmed at the
    prompt, or name its --attempt. A repeated command therefore cannot make a call twice.
    """
    wanted = Filter(**filters)
    if "" in filters.values():
        raise Failure(Exit.USAGE, "a filter is empty", "use --all to settle every step")
    if bool(tokens) == (every or wanted != Filter()):
        raise Failure(Exit.USAGE, "give either tokens, or filters or --all", "see `cleancut steps list --in-doubt`")
    if (result is not None) + did_not_happen + take_recorded + leave_standing != 1:
        raise Failure(
            Exit.USAGE,
            "pass exactly one of: --result JSON, --did-not-happen, --take-recorded or --leave-standing",
            "`cleancut steps list --in-doubt` says what is known",
        )
    if leave_standing:  # the API has one decision for "make the call"
        did_not_happen = True
        wanted = wanted._replace(left_over=True)
    body: dict[str, Any] = {"did_not_happen": True} if did_not_happen else {"take_recorded": True}
    if result is not None:
        body = {"result": parse_json("--result", result)}
    named = frozenset(expand_prefixes(session, "effects", tokens, in_doubt=1))
    if attempt is not None and len(named) != 1:
        raise Failure(Exit.USAGE, "--attempt applies to one token", "see `cleancut steps list --in-doubt`")
    if len(named) != 1 or check:
        settle_matching(session, wanted._replace(tokens=named), body, check=check, yes=yes)
        return
    (token,) = named
    asks = not (yes or session.as_json) and sys.stdin.isatty() and sys.stderr.isatty()
    shown = row_of(session, "effects", token, in_doubt=1) if asks or leave_standing or attempt is None else None
    if leave_standing and not field(shown, "left_over"):
        raise Failure(
            Exit.REFUSED,
            f"no turn waits for {token} as a left-over step",
            "see `cleancut steps list --in-doubt`",
            code="not-parked",
        )
    if asks:
        _confirm(shown, result, did_not_happen=did_not_happen)
    elif field(shown, "called_again"):
        raise Failure(Exit.REFUSED, *called_again(shown), code="other-attempt")
    if attempt := attempt or field(shown, "attempt"):
        body["attempt"] = attempt
    document = session.client.call(
        "POST", "effects", token, "settle", body=body, timeout=session.given.timeout or DECISION_SECONDS
    )
    if session.as_json:
        print_json(document)
        return
    row = field(document, "effect")
    already = " already" if field(document, "duplicate") else ""
    outcome = "its recorded result is taken" if take_recorded else f"{state_of(row)}{already}"
    if take_recorded and field(shown, "call"):
        outcome += f", and {field(shown, 'call')} is skipped"
    elif did_not_happen and field(shown, "left_over"):
        outcome = f"it stays done, and the turn continues with {field(shown, 'call')}"
    say(f"{field(row, 'name') or 'question'} of {field(row, 'agent')}: {outcome}")


def _confirm(row: Any, result: str | None, *, did_not_happen: bool) -> None:  # noqa: ANN401 - JSON
    """Explain the decision and ask for confirmation. `row` is None if the step is unknown or its host is silent."""
    agent = field(row, "agent") or "Its agent"
    call = field(row, "call") or "the step's function"
    if row is None:
        note("This step is not listed as one that needs a decision.")
    elif field(row, "why"):
        note(f"{agent}: {row['why']}.")
    if field(row, "called_again"):
        note("It was called again after an earlier decision. This is about the new call.")
    if field(row, "state") == "done" and (result is not None or (did_not_happen and not field(row, "left_over"))):
        return  # it will be refused, with the reason
    if result is None and not did_not_happen and field(row, "can_take_recorded") is False:
        return  # likewise
    if did_not_happen:
        note(f"{agent} will call {call} now. If it has happened before, it then happens twice.")
    elif result is None:
        note(f"{agent} will not call {call}. It continues with the recorded result.")
    else:
        note(
            f"{agent} will not call {field(row, 'name') or call} again. It continues as if that had returned {result}."
        )
    if not click.confirm("Continue?", default=False, err=True):
        raise Failure(Exit.REFUSED, "nothing was done", code="not-confirmed")


effects.add_command(close_gap)


def state_of(row: Any) -> str:  # noqa: ANN401 - JSON
    """Format a step's state for the STATE column."""
    standing = field(row, "standing")
    state = field(row, "state")
    if standing == "claimed":
        return "claimed (the participant that claimed it does not respond)"
    shown = str(standing or state or "")
    return f"{shown} (settled)" if field(row, "settled") else shown


def _outcome(row: Any) -> str:  # noqa: ANN401 - JSON
    """Format a step's result, or the reason why it failed or is blocked."""
    if (
        isinstance(row, dict)
        and "result" in row
        and ((field(row, "state") == "done" and not field(row, "waits")) or not field(row, "why"))
    ):
        return _truncate(json.dumps(row["result"], ensure_ascii=False))
    return str(field(row, "why") or "")


def _truncate(text: object) -> str:
    shown = str(text or "")
    return shown if len(shown) <= CELL else f"{shown[: CELL - 3]}..."


# --- also for questions -----------------------------------------------------------------------------------------------


def parse_json(label: str, text: str) -> Any:  # noqa: ANN401 - JSON
    """A JSON value from the command line.

    Raises:
        Failure: The text is not valid JSON.
    """
    from protocol.values import exact_json

    try:
        return exact_json.loads(text)
    except (ValueError, RecursionError) as error:
        hint = f"strings need JSON quotes, unlike numbers, true and false: {shlex.quote(json.dumps(text[:60]))}"
        raise Failure(Exit.USAGE, f"{label} is not JSON: {error}", hint) from None


def print_task_hint(rows: list[Any]) -> None:
    """On a terminal, suggest the command that shows the first row's task."""
    if (task := field(rows[0], "task")) and sys.stdout.isatty():
        note(f"to trace the first one: {task_command(task)}")


def task_command(task: str) -> str:
    """The command that shows a task."""
    return f"`cleancut task show {'-- ' * task.startswith('-')}{shlex.quote(task)}`"


def print_next_page(document: Any, **fixed: str) -> None:  # noqa: ANN401 - JSON
    """Print the command for the next page, if any. `fixed` pins relative options such as "2h" to absolute values."""
    cursor = field(document, "before")
    if field(document, "more") and cursor:
        say(f"older ones: {command_with(**fixed, before=cursor)}")


def warn_unanswered(document: Any) -> None:  # noqa: ANN401 - JSON
    """Warn about participants whose rows are missing from the listing."""
    for row in items(document, "unanswered"):
        note(f"cleancut: {field(row, 'participant')} is not in this list: {field(row, 'why')}")
