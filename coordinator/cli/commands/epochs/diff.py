"""``cleancut epoch diff``: what differs between two epochs."""

from __future__ import annotations

import json
from itertools import groupby
from typing import Any, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT, EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.stored_epoch import open_epoch, reads_a_store
from protocol.prefixes import common_prefix

_LINES: Final = 200
_CHARACTERS: Final = 100
_SIGNS: Final = {"added": "+", "removed": "-", "changed": "~"}


@click.command(short_help="Compare two epochs.")
@click.argument("first", type=EPOCH, metavar="A")
@click.argument("second", type=EPOCH, metavar="B")
@click.option("--agent", "agents", type=AGENT, multiple=True, help="Only this agent. May be repeated.")
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    help=f"Show this many changes, and count the rest [{_LINES}; with --json all].",
)
@click.option("--exit-code", is_flag=True, help="Exit with status 1 if anything differs.")
@reads_a_store
@pass_session
def diff(
    session: Session,
    *,
    first: int | str,
    second: int | str,
    agents: tuple[str, ...],
    limit: int | None,
    exit_code: bool,
    store: str | None,
    cluster: str | None,
) -> None:
    """Compare two epochs by agent and key: + is added, - removed, ~ changed."""
    from protocol.offline.diff import changes_between, shown_change

    source = session.open_store(store, cluster)
    old, new = (open_epoch(session, source, number, store) for number in (first, second))
    if limit is None and not session.as_json:
        limit = _LINES
    changes: list[dict[str, Any]] = []
    counts: dict[str, int] = {}
    for change in changes_between(old, new, agents):
        counts[change.agent] = counts.get(change.agent, 0) + 1
        if limit is None or len(changes) < limit:
            changes.append(shown_change(change))
    count = sum(counts.values())
    a = old.epoch
    b = new.epoch
    if session.as_json:
        print_json({"from": a, "to": b, "count": count, "agents": counts, "changes": changes})
    else:
        print_changes(changes)
        total = f"{plural(count, 'change')} in {plural(len(counts), 'agent')}" if count else "no changes"
        say(f"{total} from epoch {a} to epoch {b}")
        if count > len(changes):
            note(f"cleancut: the first {len(changes)} are shown; use --agent, --limit or --json")
    if exit_code and count:
        raise Failure(Exit.FAILED, f"epochs {a} and {b} differ", code="differ", shown=session.as_json)


def print_changes(changes: list[dict[str, Any]]) -> None:
    """Print documents of `shown_change`, agent by agent."""
    from protocol.trees.diff import difference_lines

    for agent, agent_changes in groupby(changes, key=lambda change: change["agent"]):
        say(agent)
        for change in agent_changes:
            say(f"  {_line(change)}")
            if "workspace" not in change:
                continue
            for line in difference_lines(change["workspace"]):
                click.echo(f"    {line}")


def _line(change: dict[str, Any]) -> str:
    head, *keys = change["path"] if change["kind"] == "state" else [f"({change['kind']})", *change["path"]]
    if workspace := change.get("workspace"):
        return f"{_SIGNS[change['change']]} {head}: {plural(len(workspace['files']) + workspace['more'], 'file')}"
    values = [change[side] for side in ("before", "after") if side in change]
    if change["kind"] not in {"state", "agent"}:
        # Omit ids, which would push the message's content out of the truncated line.
        values = [
            {key: part for key, part in values[0].items() if key not in {"id", "agent", "target", "version", "in_ms"}}
        ]
    texts = list(map(_text, values))
    if len(texts) == 2 and texts[0] == texts[1]:
        texts[1] = "other content"
    elif len(texts) == 2 and (same := len(common_prefix(texts))) > _CHARACTERS // 2:
        texts = [f"...{text[same - _CHARACTERS // 4 :]}" for text in texts]
    path = head + "".join(f"[{_cut(_text(key))}]" for key in keys)
    return f"{_SIGNS[change['change']]} {path}: {' -> '.join(map(_cut, texts))}"


def _text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _cut(text: str) -> str:
    return text if len(text) <= _CHARACTERS else f"{text[:_CHARACTERS]}..."
