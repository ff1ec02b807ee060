"""``cleancut task show``: all that came of one input."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.commands.effects import tell_unanswered
from coordinator.cli.commands.history import HISTORY_SECONDS
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.output import items, moment, plural, print_json, say, span
from coordinator.cli.settings import looks_at_cluster
from coordinator.cli.turn_words import details, headline, stopped_lookup, usage

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.cli.settings import Session

_INDENTS_MAX = 20
"""A chain of a thousand messages would otherwise leave the screen."""


@click.group()
def task() -> None:
    """All that came of one input."""


@task.command()
@click.argument("token")
@looks_at_cluster
def show(session: Session, *, token: str) -> None:
    """The turns that one input has led to, over all agents, as a tree with times, tokens and costs.

    TOKEN is the one that the input was sent with. For input without one, `cleancut agent history` shows an id.
    """
    if not token:
        raise click.UsageError("TOKEN is empty")
    if (lookup := stopped_lookup(session, token, task=True)) is not None:
        import msgspec

        found = lookup.task(token)
        if not found.turns:
            raise Failure(Exit.NOT_FOUND, *found.why_empty(), code="no-task")
        document = msgspec.to_builtins(found)
    else:
        document = session.client.call("GET", "tasks", token, timeout=session.given.timeout or HISTORY_SECONDS)
    if session.as_json:
        print_json(document)
        return
    turns, began = items(document, "turns"), document["began_ms"]
    agents = plural(len({each["agent"] for each in turns}), "agent")
    took, used = span(max(0.1, document["ended_ms"] - began)), usage(document["usage"])
    say(f"task {token}: {plural(len(turns), 'turn')} of {agents} in {took}, from {moment(int(began))}")
    if used:
        say(f"used: {used}")
    for line in tree_lines(turns, began):
        say(line)
    if document["more"]:
        say("later turns are left out; `cleancut agent history AGENT` has them")
    tell_unanswered(document)


def tree_lines(turns: list[Any], began: float) -> Iterator[str]:
    """The turns of a task, with their times since `began`."""
    for at, depth, text in _tree(turns):
        when = f"{'+' if at >= began else '-'}{span(abs(at - began))}" if at else ""
        yield f"{when:>13}  {'  ' * min(depth, _INDENTS_MAX)}{text}"


def _tree(turns: list[Any]) -> Iterator[tuple[float, int, str]]:
    """Time, depth and text of each line. A turn stands under the line that sent its message."""
    caused: dict[tuple[int | None, str], list[int]] = {}
    for index, turn in enumerate(turns):
        caused.setdefault((turn["parent"], "" if turn["parent"] is None else turn["message"]["id"]), []).append(index)
    stack: list[int | tuple[float, int, str]] = [*reversed(caused.get((None, ""), ()))]
    while stack:
        if not isinstance(next_ := stack.pop(), int):
            yield next_
            continue
        turn, depth = turns[next_], 2 * turns[next_]["depth"]
        yield turn["began_ms"], depth, f"{turn['agent']}: {headline(turn, sender=not depth)}"
        times = [0] * bool(items(turn, "fields")) + [each["began_ms"] or 0 for each in turn["steps"]]
        below: list[int | tuple[float, int, str]] = []
        for number, (line, message) in enumerate(details(turn)):
            below += [(times[number] if number < len(times) else 0, depth + 1, line), *caused.pop((next_, message), ())]
        stack += reversed(below)
