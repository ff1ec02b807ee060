"""Prints an epoch's agents, or one agent's state, as text."""

from __future__ import annotations

import json
from typing import Any, Final

from coordinator.cli.display.output import field, items, note, plural, print_table, say

VALUE_CHARACTERS_MAX: Final = 160
"""Longer values are truncated, except with ``--json``."""
ENTRIES_SHOWN: Final = 200
_OF_A_MESSAGE: Final = ("in_ms", "type", "source", "body", "reason")


def print_agents(document: Any) -> None:  # noqa: ANN401 - JSON
    """A table of agents."""
    agents = items(document, "agents")
    if not agents:
        say("no agents in this epoch")
        return
    print_table(
        ("AGENT", "PARTICIPANT", "STATE VERSION", "MAILBOX", "TIMERS", "AT THE CUT"),
        [
            (
                field(agent, "agent"),
                field(agent, "participant"),
                field(agent, "state_version"),
                field(agent, "mailbox_count"),
                field(agent, "timers_count"),
                _at_the_cut(agent),
            )
            for agent in agents
        ],
        numbers=("STATE VERSION", "MAILBOX", "TIMERS"),
        spare=("STATE VERSION", "TIMERS"),
    )


def _at_the_cut(agent: object) -> str:
    if field(agent, "dead"):
        doing = "stopped"
    elif field(agent, "running"):
        doing = "in a turn"
    else:
        doing = ""
    letters = field(agent, "dead_letters_count")
    return ", ".join(filter(None, (doing, plural(letters, "dead letter") if letters else "")))


def print_state(document: Any, *, offset: int, limit: int) -> None:  # noqa: ANN401 - JSON
    """Print one page of an agent's state. It shows at most `limit` entries of each part."""
    say(f"{field(document, 'agent')}, state version {field(document, 'state_version')}")
    if field(document, "dead"):
        say(f"  stopped: {field(document, 'stop_reason') or 'its handler failed'}")
    fields = field(document, "fields")
    truncated = False

    def tell(head: str, value: object) -> None:
        nonlocal truncated
        text = _text(value)
        if len(text) > VALUE_CHARACTERS_MAX:
            text = f"{text[:VALUE_CHARACTERS_MAX]}... ({len(text)} characters)"
            truncated = True
        say(head + text)

    for name, value in fields.items() if isinstance(fields, dict) else ():
        entries = _entries(value)
        count = field(document, "counts", name)
        word = "key"
        if isinstance(value, list) and ((count or 0) > len(value) or len(_text(value)) > VALUE_CHARACTERS_MAX):
            entries = [(str(index), item) for index, item in enumerate(value, offset)]
            word = "item"
        if entries is None:
            tell(f"  {name}: ", value)
            continue
        count = count or len(entries)
        say(f"  {name}: {plural(count, word) if count else 'empty'}{_part(len(entries[:limit]), count)}")
        for key, part in entries[:limit]:
            tell(f"    {key}: ", part)
    for name in ("mailbox", "timers", "dead_letters"):
        waiting = items(document, name)
        count = field(document, f"{name}_count") or len(waiting)
        if count or name != "dead_letters":
            say(f"  {name.replace('_', ' ')}: {count or 'empty'}{_part(len(waiting[:limit]), count)}")
        for entry in waiting[:limit]:
            tell(
                "    ", {key: entry[key] for key in _OF_A_MESSAGE if key in entry} if isinstance(entry, dict) else entry
            )
    if truncated:
        note("cleancut: long values are cut; --json has all of it")
    if field(document, "more"):
        note(f"cleancut: the next page: --offset {offset + limit}; one entry: --field NAME --key KEY")


def _part(shown: int, count: int) -> str:
    return f", {shown} shown" if shown < count else ""


def _entries(value: Any) -> list[tuple[str, Any]] | None:  # noqa: ANN401 - JSON
    """Keys and values of a keyed field, sorted by key; None: it is a value.

    A JSON object has text keys only: other keys come as ``{"pairs": [[key, value], ...]}`` (`protocol.offline.reader`).
    """
    pairs = value.get("pairs") if isinstance(value, dict) and len(value) == 1 else None
    if isinstance(pairs, list) and all(isinstance(pair, list) and len(pair) == 2 for pair in pairs):
        numbers = all(isinstance(key, int | float) for key, _ in pairs)
        ordered = sorted(pairs, key=(lambda pair: pair[0]) if numbers else (lambda pair: _text(pair[0])))
        return [(_text(key), part) for key, part in ordered]
    if isinstance(value, dict):
        return [(_text(key), value[key]) for key in sorted(value)]
    return None


def _text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
