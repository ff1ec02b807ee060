"""Matches a model request or a nested agent run to a record when no record has its exact input (P14). No I/O.

A framework's node or tool need not replay deterministically. It may loop over a set, or over the invoices that are
still open. So a call's position does not prove that it is the same as an earlier call.

Terms:
    * A *record* is a call of an earlier run of the turn. It is *unclaimed* until a call of this run is matched to it.
    * A *lane* is the task or thread that makes a call.
    * A call's *intent* names it in an operator's decision. Clock readings and today's date do not change it.

Rules:
    1. A call takes a similar record (`participant.agents.steps.identity`). If a side effect may depend on the next
       record in its lane, it also takes that one although its tools have been edited.
    2. Otherwise, if the turn may have had side effects and a finished record is unclaimed, an operator decides. The
       call may be a reworded version, which must not pay again, or a different call, which must not get that result.
    3. Otherwise the call is new. It takes over the *slot* (position) of the next record in its lane. Later steps
       depend on the new record, so later runs find the replaced one only by its exact input.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.steps.identity import Identity, Match, compare, decode_identity, has_edited_tools
from participant.effects.entries import InputDecisions

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.replay.history import RecordedCall
    from participant.agents.steps.rules import Call
    from protocol.epochs.journal import Position


def _slot(record: RecordedCall) -> int:
    return record.position[2] if record.traits.original_ordinal is None else record.traits.original_ordinal


def _is_alike(call: Call, record: RecordedCall) -> bool:
    """Whether two runs have the same prompt, by the partial digest of release 0.3.0."""
    return bool(call.bound_values_digest) and call.bound_values_digest == record.traits.bound_values_digest


class Inputs:
    """The matching state of one run.

    Args:
        earlier: The records, by position.
        ends: For each finished record, the intent (input digest) with which it finished.
    """

    def __init__(self, earlier: Mapping[Position, RecordedCall], ends: Mapping[Position, bytes]) -> None:
        self.decisions: defaultdict[Position, InputDecisions] = defaultdict(InputDecisions)
        """What operators have decided about each record. The runtime reads this from the effect ledger."""
        # A parked run read a disputed outcome from the effect ledger without copying it into the journal.
        self._ends = {position: record.intent for position, record in earlier.items() if record.traits.disputed}
        self._ends.update(ends)
        self._unfinished = earlier.keys() - self._ends.keys()
        self._ahead: defaultdict[tuple[str, str], dict[int, RecordedCall]] = defaultdict(dict)
        """By name and lane: the newest record of each slot that this run has not reached."""
        newest = {(name, _slot(record)): record for (_, name, _, key), record in sorted(earlier.items()) if not key}
        for (name, slot), record in sorted(newest.items()):
            self._ahead[name, record.traits.lane][slot] = record
        self._identities: dict[Position, Identity | None] = {}
        self._replaced = earlier.keys() - {record.position for record in newest.values()}
        self._untaken = dict(earlier)
        self._spare_slot = min([0, *map(_slot, earlier.values())])
        """Counts down, so that it collides with no ordinal."""
        self._moved: set[str] = set()
        """The names of the calls that found their own records at another position."""
        self._found: set[tuple[str, bytes]] = set()
        """Name and intent of each call that received its own record."""
        self._lent: set[tuple[str, bytes]] = set()
        """Name and intent of each call whose record was given to a call with another input."""

    def at_place(self, call: Call) -> RecordedCall | None:
        """Return the next unclaimed record with the call's name in its lane."""
        return next(iter(self._ahead[call.name, call.lane].values()), None)

    def has_steps(self, record: RecordedCall) -> None:
        """Register that a record has nested steps, which must be protected like a result."""
        self._ends.setdefault(record.position, record.intent)

    def alike(self, call: Call) -> bool:
        """Whether the call has a record that it must get before a different call can."""
        return any(self._is_similar(call, record) or _is_alike(call, record) for record in self.unclaimed(call))

    def unclaimed(self, call: Call) -> list[RecordedCall]:
        """Return the records that may belong to this call, the most likely first."""
        records = [*self._ahead[call.name, call.lane].values()]
        for (name, lane), ahead in self._ahead.items():
            if name == call.name and lane != call.lane:
                records += [record for record in ahead.values() if record.traits.objects_digest]
        records += self._replaced_but_similar(call)

        def distance(record: RecordedCall) -> tuple[bool, ...]:
            return (
                self.decisions[record.position].same != call.intent,
                bool(record.traits.objects_digest) and not self._is_similar(call, record),
                not _is_alike(call, record),
            )

        possible = [record for record in records if call.intent not in self.decisions[record.position].different]
        return sorted(possible, key=distance)

    def _replaced_but_similar(self, call: Call) -> list[RecordedCall]:
        """Return the finished records of this input that have lost their slots. A clock reading makes them unequal."""
        positions = sorted(position for position in self._replaced if position[1] == call.name)
        records = (self._untaken[position] for position in positions if position in self._untaken)
        finished = (record for record in records if record.traits.identity and record.position in self._ends)
        return [record for record in finished if self._is_similar(call, record)]

    def contested(self, call: Call, *, has_acted: bool) -> list[RecordedCall]:
        """Return the records that an operator must compare with this call (rule 2), the most likely first."""
        records = self.unclaimed(call) if has_acted else []
        if not records or not records[0].traits.objects_digest or self._is_same(call, records[0], has_acted=has_acted):
            return []
        return [record for record in records if record.position not in self._unfinished]

    def choose(self, call: Call, *, has_acted: bool) -> RecordedCall | None:
        """Return the record for a call without an exact match, or None if it is new. Rule 2 marks it as borrowed."""
        contested = self.contested(call, has_acted=has_acted)
        if contested:
            call.has_borrowed_record = True
            return contested[0]
        records = self.unclaimed(call)
        if not records:
            return None
        nearest = records[0]
        if not nearest.traits.objects_digest:  # releases before 0.3.0 recorded no input
            return nearest
        with_steps = [record for record in records if record.position in self._ends]
        if self._is_same(call, nearest, has_acted=has_acted):
            # An unfinished claim keeps its intent, so reusing it would store this call's result under the old input.
            if nearest.position in self._ends or nearest.intent == call.intent:
                return nearest
        elif has_acted and with_steps:
            # An unfinished call has no result to give. Its function runs, and its nested steps are matched one by one.
            return with_steps[0]
        elif nearest.traits.lane != call.lane:
            return None
        call.original_ordinal = _slot(nearest)
        self._claim(nearest)
        self._replaced.add(nearest.position)
        return None

    def _identity_of(self, record: RecordedCall) -> Identity | None:
        if record.position not in self._identities:
            self._identities[record.position] = decode_identity(record.traits.identity)
        return self._identities[record.position]

    def _is_similar(self, call: Call, record: RecordedCall) -> bool:
        identity = self._identity_of(record)
        if identity is None or call.identity is None:
            return record.traits.objects_digest == call.objects_digest  # earlier releases put the whole input here
        return compare(identity, call.identity) is not Match.DIFFERENT

    def _is_same(self, call: Call, record: RecordedCall, *, has_acted: bool) -> bool:
        """Whether the call may take the record without an operator (rule 1)."""
        if self._is_similar(call, record):
            return True
        if call.identity is not None and (identity := self._identity_of(record)) is not None:
            # Without side effects, asking again with the new tools is safe, and needs no guess.
            return has_acted and record is self.at_place(call) and has_edited_tools(identity, call.identity)
        if record.traits.code_version:
            return False
        # Release 0.3.0 digested inputs differently, so the turns that it started follow its rule.
        # Of two equal calls, the first may have taken the second's record without having moved.
        moved = call.name in self._moved and (call.name, call.intent) not in self._found
        return _is_alike(call, record) or (has_acted and not moved and record is self.at_place(call))

    def takes(self, call: Call, record: RecordedCall) -> None:
        """Register that a call was matched to a record."""
        self._untaken.pop(record.position, None)
        if call.matches_by_input and self.is_guess(call, record):
            self._lent.add((call.name, self._ends[record.position]))
            accepted = self.decisions[record.position].same
            if accepted and accepted != call.intent:
                self._lent.add((call.name, accepted))
        elif call.matches_by_input and record.intent == call.intent:
            self._found.add((call.name, call.intent))
            if self.at_place(call) is not record:
                self._moved.add(call.name)
        call.original_ordinal = record.traits.original_ordinal
        if call.matches_by_input and record.position in self._replaced:
            # A payment may depend on it from now on, so later runs must see it as well as its replacement.
            self._spare_slot -= 1
            call.original_ordinal = self._spare_slot
        self._claim(record)

    def _claim(self, record: RecordedCall) -> None:
        name = record.position[1]
        if record.position not in self._replaced:
            self._ahead[name, record.traits.lane].pop(_slot(record), None)

    @staticmethod
    def disputed(record: RecordedCall) -> RecordedCall:
        """Mark a record as disputed. It keeps its own input, or the next run would take it without a decision."""
        return replace(record, traits=replace(record.traits, disputed=True))

    def is_guess(self, call: Call, record: RecordedCall) -> bool:
        """Whether the record holds the outcome of a different input."""
        return bool(record.traits.objects_digest) and self._ends.get(record.position, call.intent) != call.intent

    def was_lent(self, call: Call) -> bool:
        """Whether this call's record was given to another call, which proves that match wrong."""
        return (call.name, call.intent) in self._lent
