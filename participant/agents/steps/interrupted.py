"""Tells which interrupted steps their turn will retry without a person, from their records alone. No I/O.

Lists of steps in doubt leave these out, because a step that is settled as done is never called again.

A crash interrupts a nested step and all steps around it. Each that may have acted needs one decision of its own: an
answer about a tool's own code says nothing about the payment inside it, nor the other way round. The outer function
restarts only after all of these decisions (`undecided_inside`). Otherwise it would stop at the inner step, and be in
doubt a second time.

A tool that only runs agents says so on its own claim, so it needs no inner record to be called again. It may have been
interrupted before its first inner step. It withdraws that permission with the step `MAY_ACT`, before it acts by itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import decode_traits
from participant.effects.entries import Kind, State, plain_name, step_around

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from participant.effects.entries import Entry

HARMLESS: Final = "the tool only runs agents from here"
MAY_ACT: Final = "the tool may act from here"
"""The stored names of two empty steps. Between them, an adapter's tool does nothing outside of its inner steps."""
GRAPH_BEGINS: Final = "the graph begins"
"""The stored name of an empty step in each node before a run's first commit. Releases before 0.3.0 lack it."""


def has_run_an_agent(inner_steps: list[str]) -> bool:
    """Whether a tool that has begun these steps has started a nested run."""
    return any(name.startswith(("model", "node ")) for name in inner_steps)


def is_resumable(inner_steps: list[str]) -> bool:
    """Whether a tool's inner steps alone show that it is called again. A claim of release 0.7.0 does not say."""
    return HARMLESS in inner_steps and MAY_ACT not in inner_steps and has_run_an_agent(inner_steps)


def claim_permits_resuming(claim: Entry, inner_steps: list[str]) -> bool:
    """Whether an interrupted tool's claim lets it be called again, after it has begun these steps."""
    if claim.state is not State.CLAIMED or not claim.traits:
        return False
    if claim.reason or claim.blocking_gaps:
        return False  # it may have run without records
    return decode_traits(claim.traits).only_runs_agents and MAY_ACT not in inner_steps


def resumable_tools(step_names: Iterable[str], entries: Iterable[Entry] = ()) -> set[str]:
    """The tokens of the tools that are called again, given the full names of all steps that their turns have begun."""
    inside: dict[str, list[str]] = {}
    for name in step_names:
        inside.setdefault(step_around(name), []).append(plain_name(name))
    by_claim = {entry.token for entry in entries if claim_permits_resuming(entry, inside.get(entry.token, []))}
    return by_claim | {token for token, names in inside.items() if is_resumable(names)}


def is_abandoned_tool(entry: Entry) -> bool:
    """Whether a turn has ended without the outcome of a tool that began by running agents, as after a cancellation."""
    return entry.closed_after >= 0 and claim_permits_resuming(entry, [])


def needing_no_decision(abandoned: list[Entry], entries_of: Callable[[str], Iterable[Entry]]) -> set[str]:
    """The tokens of the abandoned tools that never acted by themselves. Each step inside them answers for itself.

    Args:
        abandoned: Entries for which `is_abandoned_tool` holds.
        entries_of: Returns all entries of an agent.
    """
    inside: dict[str, set[str]] = {tool.token: set() for tool in abandoned}
    for agent in {tool.agent for tool in abandoned}:
        for entry in entries_of(agent):
            if (names := inside.get(step_around(entry.name))) is not None:
                names.add(plain_name(entry.name))
    # Without `HARMLESS`, the inner records are missing, and `MAY_ACT` may be among them.
    return {token for token, names in inside.items() if HARMLESS in names and MAY_ACT not in names}


def retries_by_itself(entry: Entry, resumable: set[str]) -> bool:
    """Whether a step is unfinished, and its open turn will repeat or resolve it. See `resumable_tools`."""
    if entry.kind is not Kind.STEP or entry.state is not State.CLAIMED or entry.closed_after >= 0:
        return False
    # A claim with a reason may have happened under another token, which no resolver can find out.
    if entry.reason or not entry.traits:
        return False
    return _recovers(entry, resumable)


def may_need_settling(entry: Entry, resumable: set[str]) -> bool:
    """Whether the outcome of a step that `retries_by_itself` matters, if its turn does not continue."""
    traits = decode_traits(entry.traits)
    return not (traits.harmless or traits.repeatable or entry.token in resumable)


def _recovers(entry: Entry, resumable: set[str]) -> bool:
    traits = decode_traits(entry.traits)
    # Records of data format 4 and older lack `recovers`.
    return traits.recovers_automatically or traits.harmless or traits.repeatable or entry.token in resumable


def undecided_inside(step_id: str, unfinished: list[Entry], resumable: set[str]) -> Iterator[Entry]:
    """Yield the steps below a step that only a person can decide, each before those inside it.

    Args:
        step_id: The step that is about to restart.
        unfinished: The claimed and released steps of its turn. A finished step's function does not run again, so
            nothing below one is visited.
        resumable: See `resumable_tools`.
    """
    for entry in unfinished:
        if step_around(entry.name) != step_id:
            continue
        if entry.state is State.CLAIMED and entry.traits and not _recovers(entry, resumable):
            yield entry
        yield from undecided_inside(entry.token, unfinished, resumable)
