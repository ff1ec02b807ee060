"""Prints the part of ``cleancut check`` that says what a crash does to each tool and node."""

from __future__ import annotations

import json
from typing import Any, Final

from coordinator.cli.display.output import say

_OUTCOMES: Final = {
    "doubt": "waits for a person",
    "tell": "the model is told",
    "repeat": "runs again",
    "resume": "resumes",
}


def print_interruptions(kinds: dict[str, Any]) -> None:
    """Print each kind's `participant.agents.steps.interruptions.Interruptions`, given as plain data."""
    for kind, listing in kinds.items():
        items = listing["items"]
        say(f"{kind}, if a crash interrupts:")
        labels = [f"{item['type']} {item['name']}" for item in items]
        width = max(map(len, labels))
        for label, item in zip(labels, items, strict=True):
            say(f"  {label:<{width}}  {_OUTCOMES[item['outcome']]} ({item['reason']})")
        if any(item["type"] == "node" for item in items):
            say("A node repeats the calls that it makes directly. Move each side effect into a function with @once.")
        if any(item["needs_rule"] and item["type"] == "tool" for item in items):
            say('Paste this, and change "doubt" to "repeat" for each tool that is safe to call twice:')
            say("  cut_off={")
            for name, rule in listing["cut_off"].items():
                say(f'      {json.dumps(name)}: "{rule}",')
            say("  },")
        say()
    if kinds:
        say("note: tools and agents that are reached only from the code of a node or a tool are not listed")
