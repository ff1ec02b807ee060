"""``cleancut task``: lists and shows tasks. A task is all the turns that one input caused."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.command_line import command_with
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.history import HISTORY_SECONDS
from coordinator.cli.commands.agents.steps import print_next_page, warn_unanswered
from coordinator.cli.commands.agents.task_bulk import STATES, read_labels
from coordinator.cli.commands.agents.task_control import COMMANDS
from coordinator.cli.display.output import (
    format_duration,
    format_time,
    items,
    note,
    plural,
    print_json,
    print_table,
    say,
)
from coordinator.cli.display.task_status import format_labels, format_limit_wait
from coordinator.cli.display.turns import details, headline, stopped_lookup, usage
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.settled_steps import mark_settled_steps
from protocol.errors import ConfigError, StoreError
from protocol.substates import with_timers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.offline.history import Lookup
    from protocol.offline.tasks import TaskList

_INDENTS_MAX = 20
"""A chain of a thousand messages would otherwise leave the screen."""


@click.group(commands=COMMANDS)
def task() -> None:
    """Inspect, wait for and control tasks. A task is all the work that one input caused."""


@task.command(name="list")
@click.option(
    "--state",
    type=STATES,
    help="Only tasks in this state. `waiting`: for a person or a message. "
    "`open`: running, waiting, paused, or failed with work left, as at a stopped agent. "
    "`running`, `failed` and `cancelled` include the tasks that are shown with a more exact word.",
)
@click.option("--kind", metavar="KIND", help="Only tasks that have reached an agent of this kind.")
@click.option("--workflow-status", metavar="TEXT", help="Only workflows whose latest `ctx.set_status` is this text.")
@click.option("--prefix", metavar="TEXT", help="Only tasks whose token starts with this text.")
@click.option("--search", metavar="TEXT", help="Only tasks with this text in their token, or as the value of a label.")
@click.option("--label", "labels", multiple=True, metavar="NAME=VALUE", help="Only tasks with this label. Repeatable.")
@click.option(
    "--since", metavar="TIME", help='Only tasks with a turn since this time: today, 14:00, 2h, "2026-03-01 14:00".'
)
@click.option("--until", metavar="TIME", help="Only tasks with a turn up to this time.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="Maximum number of rows.")
@click.option("--before", metavar="CURSOR", help="Show the next page, using the previous page's cursor.")
@pass_session
def list_command(
    session: Session,
    *,
    labels: tuple[str, ...],
    since: str | None,
    until: str | None,
    before: str | None,
    **filters: object,
) -> None:
    """List tasks and their states, most recently changed first."""
    query = {name: str(value) for name, value in filters.items() if value}
    times = {name: _time_ms(name, text) for name, text in (("since", since), ("until", until)) if text is not None}
    query |= {f"{name}_ms": str(value) for name, value in times.items()} | ({"before": before} if before else {})
    query |= {f"label.{name}": value for name, value in read_labels(labels).items()}
    # Counting costs time, and only the rows of done tasks need it.
    shows_timers = query.get("state", "done") == "done"
    if (lookup := stopped_lookup(session, "", task=True)) is not None:
        import msgspec

        from protocol.offline.tasks import list_tasks, parse_task_query

        page = list_tasks(lookup, parse_task_query(query))
        if shows_timers:
            _add_stored_timers(page, lookup)
        document = msgspec.to_builtins(page)
    else:
        progress = {"progress": "1"} if shows_timers else {}
        document = session.client.call(
            "GET", "tasks", query={**query, **progress}, timeout=session.given.timeout or HISTORY_SECONDS
        )
    if session.as_json:
        print_json(document)
        return
    if rows := items(document, "tasks"):
        headings = "TOKEN", "STATE", "CHANGED", "AGENT", "INPUT", "LABELS", "WHY"
        print_table(headings, list(map(_row, rows)), spare=("INPUT", "LABELS", "AGENT"))
    else:
        say("no task matches" if len(query) > 1 else "the history has no task")
    print_next_page(document, **{name: f"{value:013}" for name, value in times.items()})
    if query.get("state") in {"waiting", "failed"} and since is None and not document.get("more"):
        others = "questions" if query["state"] == "waiting" else "dead-letters"
        note(f"This list reaches back as far as the history is kept. `cleancut {others} list` also has older ones.")
    warn_unanswered(document)


def _add_stored_timers(page: TaskList, lookup: Lookup) -> None:
    """Count the timers of a stopped cluster's done tasks, as the API does with ``progress``."""
    from protocol.offline.history import Unanswered
    from protocol.offline.task_census import TaskCensus
    from protocol.task_counts import TaskCounts

    done = {row.token: row for row in page.tasks if row.state == "done"}
    if lookup.count_timers is None or not done:
        return
    store, _, _ = lookup.source
    try:
        timers = lookup.count_timers(TaskCensus(store), done)
    except StoreError as error:
        page.unanswered.append(Unanswered("progress", f"the timers cannot be read: {error}"))
        return
    for (token, agent), count in timers.items():
        done[token].kinds.setdefault(agent.partition("/")[0], TaskCounts()).timers += count
        done[token].substate = with_timers(done[token].substate, done[token].kinds)


def _time_ms(name: str, text: str) -> int:
    from datetime import UTC, datetime

    from protocol.offline.times import read_time

    now = datetime.now(UTC)
    when = None
    if re.fullmatch(r"[0-9.]+ ?[a-z][a-z0-9 ]*", text):  # such as 2h
        with suppress(ConfigError):
            when = read_time(name, f"{text} ago", now)
    when = when or read_time(f"--{name}", text, now)
    # A time with whole seconds is read as the end of that second, and --since wants its beginning.
    if name == "since" and when.microsecond == 999_999 and not text.isdigit():
        when = when.replace(microsecond=0)
    return max(0, int(when.replace(microsecond=0).timestamp()) * 1000 + when.microsecond // 1000)


def _row(task: Any) -> tuple[str, ...]:  # noqa: ANN401 - JSON
    elsewhere = "" if task["at"] in {"", task["agent"]} else f"at {task['at']}"
    why = ": ".join(filter(None, (task.get("status"), elsewhere, task["reason"])))
    changed = format_time(int(task["changed_ms"]))
    return task["token"], task["substate"], changed, task["agent"], task["type"], format_labels(task["labels"]), why


@task.command()
@click.argument("token")
@click.option("--limit", type=click.IntRange(1, 2000), default=2000, show_default=True, help="Turns per page.")
@click.option("--after", type=click.IntRange(0, 1 << 62), default=0, metavar="CURSOR", help="Show the next page.")
@pass_session
def show(session: Session, *, token: str, limit: int, after: int) -> None:
    """The turns that one input has led to, over all agents, as a tree with times, tokens and costs.

    TOKEN is the one that the input was sent with. For input without one, `cleancut agent history` shows an id.
    """
    if not token:
        raise click.UsageError("TOKEN is empty")
    if (lookup := stopped_lookup(session, token, task=True)) is not None:
        import msgspec

        result = lookup.task(token, after=after, limit=limit)
        if not (result.turns or result.turn_count):
            raise Failure(Exit.NOT_FOUND, *result.why_empty(), code="no-task")
        document = msgspec.to_builtins(result)
    else:
        try:
            document = session.client.call(
                "GET",
                "tasks",
                token,
                query={"limit": limit, "after": after},
                timeout=session.given.timeout or HISTORY_SECONDS,
            )
        except Failure as failure:
            # A task in a limit's backlog has no turn in the history yet.
            waits = _limit_waits(session, token) if failure.code == "no-task" else []
            if not waits:
                raise
            document = {"token": token, "state": "running", "substate": "queued", "turns": [], "limits": waits}
        else:
            if document.get("state") != "done" and (waits := _limit_waits(session, token)):
                document["limits"] = waits
        mark_settled_steps(session, items(document, "turns"))
    if session.as_json:
        print_json(document)
        return
    for wait in document.get("limits", ()):
        say(format_limit_wait(wait))
    if "began_ms" not in document:
        return
    turns = items(document, "turns")
    began = document["began_ms"]
    if document["more"] or after:
        extent = f"{document['turn_count']:,} turns"
    else:
        extent = f"{plural(len(turns), 'turn')} of {plural(len({turn['agent'] for turn in turns}), 'agent')}"
    took = format_duration(max(0.1, document["ended_ms"] - began))
    used = usage(document["usage"])
    say(f"task {token}: {extent} in {took}, from {format_time(int(began))}")
    if document["substate"] != document["state"]:
        say(f"state: {document['substate']}")
    if labels := document.get("labels"):
        say(f"labels: {format_labels(labels)}")
    if used:
        say(f"used: {used}")
    for line in tree_lines(turns, began):
        say(line)
    if document["after"]:
        say(f"later turns: {command_with(after=document['after'])}")
    warn_unanswered(document)


def _limit_waits(session: Session, token: str) -> list[Any]:
    """Return the limits for which a task waits. The history is still shown if no leader can tell."""
    try:
        if any(status["use"] and status["use"]["waiting"] for status in items(session.client.get("limits"), "limits")):
            return list(session.client.get("task-status", token)["limits"])
    except Failure as failure:
        if failure.code != "no-task":
            note(f"cleancut: cannot tell whether the task waits for a limit: {failure}")
    return []


def tree_lines(turns: list[Any], began: float) -> Iterator[str]:
    """The turns of a task, with their times since `began`."""
    for at, depth, text in _tree(turns):
        when = f"{'+' if at >= began else '-'}{format_duration(abs(at - began))}" if at else ""
        yield f"{when:>13}  {'  ' * min(depth, _INDENTS_MAX)}{text}"


def _tree(turns: list[Any]) -> Iterator[tuple[float, int, str]]:
    """Yield the time, depth and text of each line. A turn is nested under the line that sent its message."""
    caused: dict[tuple[int | None, str], list[int]] = {}
    for index, turn in enumerate(turns):
        caused.setdefault((turn["parent"], "" if turn["parent"] is None else turn["message"]["id"]), []).append(index)
    # Depth-first traversal. An int is the index of a turn to expand; a tuple is a finished line.
    stack: list[int | tuple[float, int, str]] = [*reversed(caused.get((None, ""), ()))]
    while stack:
        if not isinstance(next_ := stack.pop(), int):
            yield next_
            continue
        turn = turns[next_]
        depth = 2 * turns[next_]["depth"]
        yield turn["began_ms"], depth, f"{turn['agent']}: {headline(turn, sender=not depth)}"
        times = [0] * bool(items(turn, "fields")) + [step["began_ms"] or 0 for step in turn["steps"]]
        children: list[int | tuple[float, int, str]] = []
        for number, (line, message) in enumerate(details(turn)):
            children += [
                (times[number] if number < len(times) else 0, depth + 1, line),
                *caused.pop((next_, message), ()),
            ]
        stack += reversed(children)
