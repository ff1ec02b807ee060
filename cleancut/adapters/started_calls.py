"""Reads from the effect ledger which tool calls a turn has started, and which calls were made inside each.

A run's transcript has only what that run has reached. A tool that is not called again replays none of its inner calls,
and a retry may fail before a parallel tool has caught up. The model must still learn of those calls.

Results are left out, because the ledger has them as the tools returned them, before any guardrail.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from participant import Context
from participant.agents.replay.history import decode_traits
from participant.effects.entries import Entry, Kind, State, plain_name, step_around, took_effect
from participant.state.fields import TURN_CONTEXT

MADE: Final = "The call was made."
_TOOL: Final = "tool "


class StartedCall(Struct):
    """A tool call that has an entry in the effect ledger."""

    id: str
    """Its id in the transcript. Empty for a `once` function, and in the records of releases up to 0.7.0."""
    tool: str
    arguments: str
    """As operators see them."""
    is_open: bool
    """It has no outcome."""
    has_returned: bool
    """If neither holds, it has failed or may have stopped for an approval."""
    inner: list[StartedCall]


def with_inner_calls(outcome: str, inner: list[str]) -> str:
    """Add a line for each inner call to what the model reads about an interrupted tool."""
    return "\n".join([outcome, "Inside it, these calls were made:", *inner]) if inner else outcome


def described(calls: list[StartedCall], unknown: str) -> str:
    """Describe an interrupted tool that has made these calls. `unknown` is the text for a call without an outcome."""
    lines = []
    for call in calls:
        outcome = MADE if call.has_returned else described(call.inner, unknown)
        lines.append(f"{call.tool}({call.arguments}): {outcome}")
    return with_inner_calls(unknown, lines)


async def started_calls(within: str = "") -> list[StartedCall]:
    """Return the outermost tool calls of the current turn, or of the step with the id `within`."""
    turn = TURN_CONTEXT.get()
    if not isinstance(turn, Context) or turn.host.steps is None:
        return []
    by_parent: defaultdict[str, list[Entry]] = defaultdict(list)
    for entry in await turn.host.steps.entries_of_turn(turn.self_id, turn.turn_id):
        by_parent[step_around(entry.name)].append(entry)
    return list(_calls_in(within, by_parent))


def _calls_in(step_id: str, by_parent: defaultdict[str, list[Entry]]) -> Iterator[StartedCall]:
    entries = by_parent[step_id]
    for index, entry in enumerate(entries):
        if entry.kind is not Kind.STEP:
            continue
        name = plain_name(entry.name)
        inner = list(_calls_in(entry.token, by_parent))
        if not name.startswith(_TOOL):
            yield from inner  # it is a graph's node
        elif entry.state is not State.RELEASED:
            call_id = decode_traits(entry.traits).tool_call_id if entry.traits else ""
            has_returned = took_effect(entry) and not _may_have_asked(entry, entries[index + 1 :])
            arguments = entry.shown.removeprefix("(").removesuffix(")")
            yield StartedCall(call_id, name.removeprefix(_TOOL), arguments, not entry.ended, has_returned, inner)


def _may_have_asked(tool: Entry, later: list[Entry]) -> bool:
    """Whether a tool's step may have ended with a request for an approval, which is an outcome to the ledger."""
    for entry in later:
        if plain_name(entry.name) == "model":
            break
        if entry.kind is Kind.QUESTION and entry.claimed_at >= tool.ended_at:
            return True
    return False
