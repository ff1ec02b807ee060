"""Keeps what a guardrail has blocked out of the steps that operators read. No I/O.

A replay needs the blocked text, and a graph has committed it before its guardrail runs. So records stay as they are.
The turn adds a *mark*, which is an empty step, and readers apply one rule: the finished steps of a marked message show
no arguments and no results. A tool call keeps them unless a mark names its tool.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from protocol.history.records import Step, Turn, encode_turn

MARK: Final = "guardrail withholds "
"""Starts the name of a mark. The rest is `ANSWERS`, or the name of a tool's step."""
ANSWERS: Final = "answers"
PLACEHOLDER: Final = "(withheld)"


def is_withheld(name: str, marks: Collection[str]) -> bool:
    """Whether a finished step hides its values, given the names of its message's marks."""
    if not marks or name.startswith(MARK):
        return False
    if name.startswith("tool "):
        return MARK + name.partition(" (")[0] in marks
    return True


def is_framework_step(name: str) -> bool:
    """Whether an adapter may have taken this step. A page without any need not look for marks on other pages."""
    return name.startswith(("model", "node ", "tool "))


def has_mark(turn: Turn) -> bool:
    """Whether a guardrail has blocked something in this turn."""
    return any(step.name.startswith(MARK) for step in turn.steps)


def without_blocked(page: Sequence[Turn], others: Iterable[Turn]) -> list[Turn]:
    """Apply the rule to a page of records. `others` has marked records from other pages."""
    marks: defaultdict[bytes, set[str]] = defaultdict(set)
    for turn in (*page, *others):
        marks[turn.message.id].update(step.name for step in turn.steps if step.name.startswith(MARK))
    return [replace(turn, steps=[_shown(step, marks[turn.message.id]) for step in turn.steps]) for turn in page]


def _shown(step: Step, marks: Collection[str]) -> Step:
    # An operator needs the arguments to decide about a step.
    may_need_decision = step.state == "open" or step.in_doubt
    if step.kind != "step" or may_need_decision or not is_withheld(step.name, marks):
        return step
    return replace(step, arguments=PLACEHOLDER, result=step.result and encode_turn(PLACEHOLDER))
