"""What earlier runs of a turn have left, as read from its journal and from the effect ledger. Pure."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.failures.failed_steps import round_of
from participant.agents.replay.history import Made, Page, Trail, decode_page, decode_traits
from participant.agents.steps.matching import Matcher
from participant.agents.steps.nested import Before
from participant.effects.entries import WITHDRAWN, Kind, State, plain_name, step_around
from protocol.calls import CALL, CANCELLED, decode_note
from protocol.epochs.journal import TRAIL, Position

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from participant.effects.entries import Entry
    from protocol.epochs.journal import FinishedStep

log = logging.getLogger("cleancut.participant.turns")

LAST_CALL: Final = "its last call was "
"""Begins a note in the end of a step that has called an agent."""
_OWN_RECORDS: Final = frozenset({Kind.STEP.value, Kind.QUESTION.value})


class Earlier(msgspec.Struct):
    """The calls of earlier runs, by their positions."""

    tokens: dict[Position, str] = {}
    """Of those that the effect ledger has."""
    began: dict[Position, int] = {}
    """Their times of day."""
    ranks: dict[Position, tuple[int, bytes]] = {}
    """Steps and questions that have ended: in which order, and their intents."""
    ended: set[Position] = set()
    """The same, with calls to other agents."""
    failed: set[Position] = set()
    """Those that have no result."""
    alike: dict[tuple[str, str, bytes, bool], list[Position]] = {}
    """Those in the journal: by kind, name, intent, and whether the call had a key."""
    sights: int = 0
    """How much of the trail they have written."""


def read_earlier(
    turn_id: bytes, journal: dict[Position, FinishedStep], entries: list[Entry], failures: int, past: int
) -> tuple[Earlier, Trail, Matcher]:
    """Read the records of a turn that has had so many `failures`. `past` is `AgentHost.past`."""
    pages = _pages(step.result for step in journal.values() if step.kind == TRAIL)
    in_ledger = _pages(entry.result for entry in entries if entry.kind is Kind.TRAIL)
    trail = Trail(pages, in_ledger, failures, past)
    found = Earlier(sights=len(trail.sights))
    known = {made.position: made for made in trail.calls}
    ends = {step.position: step.intent for step in journal.values() if step.kind in _OWN_RECORDS}
    by_order = False
    claims: dict[Position, Made] = {}
    for position, step in journal.items():
        found.alike.setdefault((step.kind, step.name, step.intent, bool(step.key)), []).append(position)
    found.failed = {step.position for step in journal.values() if step.state != State.DONE}
    # An entry that this turn has taken over from another has that turn's position.
    own = (each for each in entries if each.kind is not Kind.TRAIL and each.message_id == turn_id)
    for entry in sorted(own, key=lambda each: each.ended_at):
        position = entry.kind.value, entry.name, entry.ordinal, entry.key
        found.tokens[position], found.began[position] = entry.token, entry.claimed_at
        if entry.state is not State.DONE:
            found.failed.add(position)
        # A failure is an end, too, unless somebody has had the step tried again since.
        stands = entry.ended and entry.reason != WITHDRAWN and not round_of(journal, position)
        if entry.state is State.DONE or stands:
            ends.setdefault(position, entry.intent)
        if not entry.traits:
            by_order = by_order or position not in known
            continue
        made = claims[position] = Made(position, entry.intent, decode_traits(entry.traits))
        trail.failures = max(trail.failures, made.traits.failures)
        if position not in known:
            known[position] = made
            trail.calls.append(made)
    found.ranks = {position: (rank, intent) for rank, (position, intent) in enumerate(ends.items())}
    found.ended.update(ends, ((CALL, "", 0, step.key) for step in journal.values() if _has_answer(step)))
    raised = {position: known[position].intent for position in trail.errors.keys() & known.keys()}
    by_order = by_order or not ends.keys() <= known.keys()
    return found, trail, Matcher(known.values(), raised | ends, claims, by_order=by_order)


def begun_in(journal: Collection[FinishedStep], entries: Collection[Entry]) -> Before:
    """Read a turn's journal, and its entries inside steps."""
    pages, found = _pages(step.result for step in journal if step.kind == TRAIL), Before()
    calls = {(made.position[1], made.traits.repeatable) for page in pages for made in page.calls}
    calls.update((each.name, bool(each.traits) and decode_traits(each.traits).repeatable) for each in entries)
    for name, _ in calls:
        found.names.setdefault(step_around(name), set()).add(plain_name(name))
    found.acts = {step_around(name) for name, repeatable in calls if not repeatable}
    found.has_called = any(each.kind == CALL for each in journal) or any(LAST_CALL in each.reason for each in entries)
    return found


def _has_answer(step: FinishedStep) -> bool:
    """Whether this is a call that has ended, and not by a cancellation, which may have been that of its own turn."""
    if step.kind != CALL or step.state == "open":
        return False
    answer = decode_note(step.result).answer
    return answer is None or answer.reason != CANCELLED


def _pages(encoded: Iterator[bytes]) -> list[Page]:
    try:
        return [decode_page(each) for each in encoded]
    except msgspec.DecodeError as error:
        log.warning("the trail of a turn cannot be read, so the turn may take another way: %s", error)
        return []
