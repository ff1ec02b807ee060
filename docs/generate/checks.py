"""The page with the checks, from their table."""

from __future__ import annotations

from typing import Final

from docs.generate.text import GENERATED_NOTICE, table
from protocol import checks
from protocol.checks import Action

_INTRODUCTION: Final = """\
# Checks

Cleancut stops a program where it would lose or repeat work, and says how to correct it. Something that only \
resembles a mistake gives one warning. No setting turns a check off: each remedy is a declaration or an edit.

Three checks stop a turn on incomplete evidence, because continuing could repeat a side effect or skip an approval: \
`missing-await`, `repeated-commit` and `commit-beside-task`. Their remedies include a way to declare that the program \
is right.

Most messages end with the name of their check, as in `[check: kept-reference]`. \
[A few mistakes](../known-gaps.md) are not found.
"""
_SECTIONS: Final = {
    Action.SAVES: ("Checks that save", "The program continues, and nothing is lost."),
    Action.REFUSES_START: ("Checks that refuse the start", "The participant raises before it handles a message."),
    Action.REFUSES_REQUEST: ("Checks that refuse a request", "The caller or the command gets an error."),
    Action.FAILS_TURN: (
        "Checks that fail the turn",
        (
            "The turn does not commit. Its message becomes [a dead letter](failures.md), or waits for "
            "[a decision](steps.md#unmatched-steps). Finished steps stay recorded for its retry."
        ),
    ),
    Action.ALERTS: (
        "Checks that raise an alert",
        "The program continues with [the alert](monitoring.md#alerts) `program-mistake`.",
    ),
    Action.WARNS: ("Checks that warn once", "These may be right, so the program continues."),
}


def page() -> str:
    """Render the page."""
    parts = [GENERATED_NOTICE + _INTRODUCTION]
    for action, (heading, summary) in _SECTIONS.items():
        rows = [(f"`{check.name}`", check.finds, check.remedy) for check in checks.ALL if check.action is action]
        parts.append(f"## {heading}\n\n{summary}\n\n" + table(("check", "finds", "remedy"), rows))
    return "\n".join(parts)
