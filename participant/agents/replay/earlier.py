"""Reconstructs what earlier runs of a turn did, for replay. No I/O.

There are two sources. The turn's journal holds its finished calls, and is saved and rolled back with the agent. The
effect ledger records steps and questions durably, and is never rolled back. Both hold pages of the replay history.

A call is identified by its position (kind, name, ordinal, key). Its intent is a digest of its arguments.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from participant.agents.replay.history import Page, RecordedCall, ReplayHistory, Standing, decode_page, decode_traits
from participant.agents.replay.late_answers import is_late
from participant.agents.steps.failed_steps import round_of
from participant.agents.steps.identity import Match, compare, decode_identity
from participant.agents.steps.matching import Matcher
from participant.agents.steps.nested import EarlierNestedCalls
from participant.effects.entries import Kind, State, has_raised, is_added, plain_name, step_around, took_effect
from protocol.calls import CALL, CANCELLED, CHILD, decode_note
from protocol.epochs.journal import REPLAY_HISTORY, Position

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from participant.effects.entries import Entry
    from protocol.epochs.journal import FinishedStep

log = logging.getLogger("cleancut.participant.turns")

LAST_CALL: Final = "its last call was "
"""Prefix of the note in the outcome of a step that called an agent."""
_OWN_RECORDS: Final = frozenset({Kind.STEP.value, Kind.QUESTION.value})


class EarlierRuns(msgspec.Struct):
    """The calls of earlier runs, by their positions."""

    tokens: dict[Position, str] = {}
    """The step ids of the calls in the effect ledger."""
    began: dict[Position, int] = {}
    """Their wall-clock start times."""
    open_arguments: dict[Position, str] = {}
    """The displayed arguments of those that have no outcome."""
    shown: dict[Position, str] = {}
    """The displayed arguments of the calls in the effect ledger."""
    only_claimed: list[RecordedCall] = []
    """The steps that name their line in the script, and that no page of the history has."""
    ranks: dict[Position, tuple[int, bytes]] = {}
    """The completion order and intent of each finished step and question."""
    ended: set[Position] = set()
    """All finished steps, questions and agent calls."""
    failed: set[Position] = set()
    """The calls that have no successful result."""
    alike: dict[tuple[str, str, bytes, bool], list[Position]] = {}
    """Journal positions, indexed by kind, name, intent, and whether the call had a key."""
    event_count: int = 0
    """The number of replay events that earlier runs recorded."""
    standings: set[Standing] = set()
    """Those that their pages and claims name."""
    has_script: bool = False


def read_earlier(
    turn_id: bytes, journal: dict[Position, FinishedStep], entries: list[Entry], failures: int, past: int
) -> tuple[EarlierRuns, ReplayHistory, Matcher]:
    """Parse a turn's records. `failures` counts its failed attempts, and `past` is the agent's history digest."""
    pages = decode_pages(step.result for step in journal.values() if step.kind == REPLAY_HISTORY)
    in_ledger = decode_pages(entry.result for entry in entries if entry.kind is Kind.REPLAY_HISTORY)
    history = ReplayHistory(pages, in_ledger, failures, past)
    earlier = EarlierRuns(event_count=len(history.events), standings={page.standing for page in (*pages, *in_ledger)})
    known = {record.position: record for record in history.calls}
    finished = {step.position: step.intent for step in journal.values() if step.kind in _OWN_RECORDS}
    by_order = False  # set if a call was recorded without traits, and so can be matched only by its order
    claims: dict[Position, RecordedCall] = {}
    for position, step in journal.items():
        earlier.alike.setdefault((step.kind, step.name, step.intent, bool(step.key)), []).append(position)
    earlier.failed = {step.position for step in journal.values() if not took_effect(step)}
    # An entry that this turn has taken over from another has that turn's position.
    own = (entry for entry in entries if entry.kind is not Kind.REPLAY_HISTORY and entry.message_id == turn_id)
    for entry in sorted(own, key=lambda item: item.ended_at):
        position = entry.kind.value, entry.name, entry.ordinal, entry.key
        earlier.tokens[position] = entry.token
        earlier.began[position] = entry.claimed_at
        earlier.shown[position] = entry.shown
        if not entry.ended:
            earlier.open_arguments[position] = entry.shown
        if entry.kind is Kind.QUESTION and is_late(history, entry.token):
            continue
        if not took_effect(entry):
            earlier.failed.add(position)
        # A failure is a final outcome too, unless a retry of the step has been requested since.
        is_final = entry.ended and entry.state is not State.WITHDRAWN and not round_of(journal, position)
        if entry.state is State.DONE or is_final:
            finished.setdefault(position, entry.intent)
        if not entry.traits:
            by_order = by_order or position not in known
            earlier.standings.add(Standing.UNKNOWN)
            continue
        record = claims[position] = RecordedCall(position, entry.intent, decode_traits(entry.traits))
        earlier.standings.add(record.traits.standing)
        history.failures = max(history.failures, record.traits.failed_attempts)
        is_answer = entry.kind is Kind.QUESTION and entry.state is State.DONE
        if record.traits.line and position not in known:
            earlier.only_claimed.append(record)
        # Of several wordings of a question, the answered one counts.
        if position not in known or (is_answer and _is_other_wording(record, known[position])):
            known[position] = record
            history.calls.append(record)
        elif entry.kind is Kind.STEP and not has_raised(entry) and _is_displaced(record, known[position]):
            known[position] = _describing(record, known[position])
            history.calls.append(known[position])
    earlier.has_script = bool(history.lines or earlier.only_claimed)
    earlier.ranks = {position: (rank, intent) for rank, (position, intent) in enumerate(finished.items())}
    earlier.ended.update(finished, ((CALL, "", 0, step.key) for step in journal.values() if _has_answer(step)))
    raised = {position: known[position].intent for position in history.errors.keys() & known.keys()}
    by_order = by_order or not finished.keys() <= known.keys()
    matcher = Matcher(known.values(), raised | finished, claims, by_order=by_order)
    for position in known:
        if is_added(position[1]):
            del matcher.unmatched[position]  # no run must reach it, and no other call may take it
    return earlier, history, matcher


def _is_other_wording(one: RecordedCall, other: RecordedCall) -> bool:
    """Whether two questions differ. With ``intent=``, the text is among the bound values."""
    return one.intent != other.intent or one.traits.bound_values_digest != other.traits.bound_values_digest


def _is_displaced(claim: RecordedCall, record: RecordedCall) -> bool:
    """Whether the history has another call at the position of a side effect.

    A run that wants another call there records it before it stops. A restored epoch may also have such a call from
    before the claim. The claim says what reached the outside world, and a call that cannot find it would be repeated.
    """
    claimed = decode_identity(claim.traits.identity)
    recorded = decode_identity(record.traits.identity)
    if claim.traits.harmless or claimed is None or recorded is None:
        return False
    has_other_objects = claimed.has_unknowns and claimed != recorded
    return has_other_objects or compare(claimed, recorded) is not Match.EQUAL


def _describing(claim: RecordedCall, record: RecordedCall) -> RecordedCall:
    """Return the record with the identity of the call that was claimed."""
    traits = replace(
        record.traits,
        identity=claim.traits.identity,
        bound_values_digest=claim.traits.bound_values_digest,
        owner=claim.traits.owner,
        lane=claim.traits.lane,
    )
    return replace(claim, traits=traits)


def begun_in(journal: Collection[FinishedStep], entries: Collection[Entry]) -> EarlierNestedCalls:
    """Summarize which steps earlier runs started inside each step, from the journal and the nested ledger entries."""
    pages = decode_pages(step.result for step in journal if step.kind == REPLAY_HISTORY)
    calls = [(record.position[1], record.traits) for page in pages for record in page.calls]
    calls += [(entry.name, decode_traits(entry.traits)) for entry in entries if entry.traits]
    without_traits = [entry.name for entry in entries if not entry.traits]
    summary = EarlierNestedCalls()
    for name in (*(name for name, _ in calls), *without_traits):
        summary.names.setdefault(step_around(name), set()).add(plain_name(name))
    summary.lanes = {(name, traits.lane) for name, traits in calls}
    summary.has_legacy_records = not all(traits.identity for _, traits in calls)
    acting = [name for name, traits in calls if not traits.repeatable] + without_traits
    summary.acts = set(map(step_around, acting))
    summary.has_called = any(step.kind == CALL for step in journal) or any(
        entry.notes.startswith(LAST_CALL) for entry in entries
    )
    return summary


def _has_answer(step: FinishedStep) -> bool:
    """Whether this is a finished agent call. A cancelled one does not count: its own turn may have cancelled it."""
    if step.kind != CALL or step.state == "open" or step.shown == CHILD:
        return False
    answer = decode_note(step.result).answer
    return answer is None or answer.reason != CANCELLED


def decode_pages(encoded: Iterable[bytes]) -> list[Page]:
    """Decode the pages of a replay history. If one is unreadable, warn and return none."""
    try:
        return [decode_page(page) for page in encoded]
    except msgspec.DecodeError as error:
        log.warning("cannot read a turn's replay history, so its replay may diverge: %s", error)
        return []
