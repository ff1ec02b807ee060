"""Lets the steps and questions of an adopted turn (`participant.legacy.standing`) find their records. No I/O.

Level 0 of the earlier releases read a step's bound values in another way. It did not compare a mail's recipients, and
took each UUID for a fresh one. The values themselves are gone, so its records can be compared only in that way.

Each record of an adopted turn therefore has two identities. The journal and the effect ledger know the call by its
*old* one. The *new* one describes the latest call that has taken the record, as today's rules read it.

Rules:
    1. A call that fits a record's new identity continues under that record's old one.
    2. Otherwise it is read as its record was, if the record has no new identity yet, or if this code has made the call
       before. Other code gets no such second chance, so it is compared as strictly as in any turn.
    3. A step with arguments also takes its next record if only its bound values differ, and the code, the state and
       the replies are the same. The difference is taken for a rotated key or a temporary folder.
    4. Bound values that have differed between two runs are not compared again. The others still are.
    5. A step that the turn makes for the first time gets both identities too, since the same code makes it.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cached_property
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from msgspec.structs import replace

from participant.agents.steps.identify import EXACT, BoundValues, Reading
from participant.agents.steps.identity import UNREADABLE, Identity, Match, compare, compare_values
from participant.agents.steps.record_index import identity_digests
from participant.agents.steps.rules import Call, StepCall
from participant.agents.steps.verdicts import Difference, difference_of
from participant.effects.entries import intent_digest

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from participant.agents.replay.history import RecordedCall, ReplayHistory, Traits
    from participant.agents.steps.matching import Matcher
    from protocol.epochs.journal import Position

LEVEL_0: Final = Reading(compares_objects=False, compares_uuids=False)
_NEW: Final = Reading(compares_objects=True, compares_uuids=False)
"""For new identities. No edit could bring back the random trace id of a recorded step."""


class NewIdentity(msgspec.Struct, array_like=True, frozen=True):
    """The stored form of `Traits.new_identity`. Fields may only be appended."""

    identity: Identity
    code_version: int
    """The latest code that has made this call."""
    stable_values: tuple[bytes, ...] | None = None
    """If some bound values have differed between runs: those of its `Identity.value_digests` that have not."""


_decode: Final = msgspec.msgpack.Decoder(NewIdentity).decode


class Readings(msgspec.Struct):
    """The identities of one call."""

    exact: Identity
    """As in any other turn."""
    old: Identity
    """As its record was read."""
    new: Identity
    """For `NewIdentity`."""
    old_values: BoundValues | None = None
    is_unstable: bool = False
    """Its bound values have differed from those of an earlier run of the same code, which would stop a new turn."""


class Past(Protocol):
    """What adoption needs to know about the earlier runs of a turn."""

    history: ReplayHistory
    matcher: Matcher

    def code_version_of(self, call: Call) -> int: ...

    def is_current(self, traits: Traits) -> bool: ...

    def has_same_input(self, traits: Traits) -> bool: ...

    def is_harmless(self, record: RecordedCall) -> bool: ...


class Adoption:
    """Applies the rules to one run.

    Args:
        past: Its records, which must be loaded.
        read: Identifies a step again.
        awaits_script: No run has got far enough to write the turn's script. So wrong code may have written the new
            identities, and they do not count.
    """

    def __init__(
        self,
        past: Past,
        read: Callable[[StepCall, Reading], tuple[Identity, BoundValues | None]],
        *,
        awaits_script: bool,
    ) -> None:
        self._past = past
        self._read = read
        self.awaits_script = awaits_script
        self._new: dict[Position, NewIdentity] = {}
        self._by_new_digest: defaultdict[Hashable, list[RecordedCall]] = defaultdict(list)
        for position, record in past.matcher.earlier.items():
            if record.traits.new_identity and record.traits.identity and not awaits_script:
                new = self._new[position] = _decode(record.traits.new_identity)
                for digest in identity_digests(new.identity):
                    self._by_new_digest[position[1], position[3], record.traits.owner, digest].append(record)
        for records in self._by_new_digest.values():
            records.reverse()  # the oldest is taken first, and is removed from the end

    # --- before a call is matched -------------------------------------------------------------------------------------

    def prepare(self, call: Call) -> None:
        """Give a call the identity under which it can find its record."""
        if call.identity is None or call.readings is not None:
            return
        readings = call.readings = self._readings_of(call, call.identity)
        matcher = self._past.matcher
        nearest = matcher.nearest(call)
        fitting = self._fitting_record(call, readings, nearest)
        if fitting is not None and not self._belongs_to_another(fitting, readings):  # rule 1
            self._continue_as(fitting, call, readings)
            return
        nearest = nearest or next(matcher.with_name_of(call), None)
        if nearest is None or self._may_read_as_recorded(nearest, call):  # rules 5 and 2
            _identify_as(call, readings.old, readings.old_values)

    def _belongs_to_another(self, record: RecordedCall, readings: Readings) -> bool:
        """Whether a run has found the record's own call behind a borrower. Lending it again would repeat that run."""
        recorded = self._past.matcher.identity_of(record)
        if recorded is None or not record.traits.is_reserved:
            return False
        return compare(recorded, readings.old) is not Match.EQUAL

    def _readings_of(self, call: Call, exact: Identity) -> Readings:
        if not isinstance(call, StepCall) or call.bound_values is None:
            return Readings(exact, exact, exact)
        new, _ = self._read(call, _NEW)
        old, old_values = self._read(call, LEVEL_0)
        # The higher levels read a step as it is read today. Only the digests show which level has made the records.
        recorded = self._recorded_digests[call.name]
        if recorded.isdisjoint(_bound_digests(old)) and not recorded.isdisjoint(_bound_digests(exact)):
            old, old_values = self._read(call, EXACT)
        return Readings(exact, old, new, old_values)

    @cached_property
    def _recorded_digests(self) -> defaultdict[str, set[bytes]]:
        """By name: the digests of the bound values in the old identities."""
        matcher = self._past.matcher
        digests: defaultdict[str, set[bytes]] = defaultdict(set)
        for position, record in matcher.earlier.items():
            if (identity := matcher.identity_of(record)) is not None:
                digests[position[1]].update(_bound_digests(identity))
        return digests

    def _fitting_record(self, call: Call, readings: Readings, nearest: RecordedCall | None) -> RecordedCall | None:
        """Return a record whose new identity equals the call, or else the nearest one if that fits."""
        fits_nearest = Match.DIFFERENT if nearest is None else self._fit(nearest, readings)
        if fits_nearest is Match.EQUAL:
            return nearest
        for digest in identity_digests(readings.new):
            equal = self._by_new_digest.get((call.name, call.key, call.owner, digest), [])
            while equal and equal[-1].position not in self._past.matcher.unmatched:
                equal.pop()
            if equal:
                return equal[-1]
        return None if fits_nearest is Match.DIFFERENT else nearest

    def _fit(self, record: RecordedCall, readings: Readings) -> Match:
        new = self._new.get(record.position)
        if new is None:
            return Match.DIFFERENT
        match = compare(new.identity, readings.new)
        if match is not Match.DIFFERENT or new.stable_values is None:
            return match
        if not set(new.stable_values).issubset(readings.old.value_digests):  # rule 4
            return Match.DIFFERENT
        return min(Match.SIMILAR, compare_values(new.identity.arguments, readings.new.arguments))

    def _may_read_as_recorded(self, record: RecordedCall, call: Call) -> bool:
        new = self._new.get(record.position)
        if new is None or self._past.is_current(record.traits):
            return True
        return new.code_version == self._past.code_version_of(call)

    def _continue_as(self, record: RecordedCall, call: Call, readings: Readings) -> None:
        recorded = self._past.matcher.identity_of(record)
        assert recorded is not None, "the callers have compared it"
        old = readings.old
        # A call that equals the new identity may have borrowed the record in an earlier run. Its owner may still come.
        if self._fit(record, readings) is not Match.EQUAL or compare(recorded, old) is not Match.EQUAL:
            self._past.matcher.lend_unproven(record, call, old)
        identity = replace(recorded, place=old.place, situation=old.situation, caller_situation=old.caller_situation)
        _identify_as(call, identity, readings.old_values)

    # --- matching -----------------------------------------------------------------------------------------------------

    def take_despite_bound_values(self, call: Call, record: RecordedCall) -> bool:
        """Apply rule 3 to a call that has diverged from its nearest record. Return whether it has taken that."""
        if call.readings is None or not self._differs_only_by_chance(call, record):
            return False
        call.readings.is_unstable = True
        self._continue_as(record, call, call.readings)
        matcher = self._past.matcher
        matcher.match_by_position(call, among=[record])
        return True

    def _differs_only_by_chance(self, call: Call, record: RecordedCall) -> bool:
        past = self._past
        recorded = past.matcher.identity_of(record)
        bound = call.bound_values if isinstance(call, StepCall) else None
        if bound is None or recorded is None or call.identity is None:
            return False
        if difference_of(recorded, call.identity) is not Difference.BOUND_VALUES:
            return False
        if UNREADABLE in (recorded.bound, call.identity.bound):
            return False  # no later call could show that the guess is wrong
        if call.repeatable or (call.harmless and not past.is_harmless(record)):
            return False  # it needs no guess: it accepts any record, or runs again and has its nested steps compared
        # The hidden values of an ``intent=`` are among the bound ones.
        if bound.reading.compares_objects or call.declares_intent:
            return False
        if not bound.is_beside_arguments:
            return False  # only the bound values can say whom it pays
        return self._is_unchanged(record, recorded, call.identity) and past.matcher.keeps_order(record)

    def _is_unchanged(self, record: RecordedCall, recorded: Identity, identity: Identity) -> bool:
        """Whether the code, the state and the replies are the same as when the record was made."""
        past = self._past
        if recorded.situation:
            return recorded.situation == identity.situation
        # Release 0.5.0 recorded no situation.
        return past.matcher.has_ended(record) and past.is_current(record.traits) and past.has_same_input(record.traits)

    # --- after a call is matched --------------------------------------------------------------------------------------

    def new_identity(self, call: Call, record: RecordedCall | None) -> bytes:
        """Return `Traits.new_identity` for a call that has its position, with or without a record."""
        self.prepare(call)
        readings = call.readings
        if readings is None:
            return b""
        matcher = self._past.matcher
        recorded = None if record is None else matcher.identity_of(record)
        stable_values = None
        if record is None or recorded is None:
            _identify_as(call, readings.old, readings.old_values)
        elif self._fit(record, readings) is not Match.DIFFERENT:
            stable_values = self._new[record.position].stable_values
        elif call.compare_with(recorded) is not Match.DIFFERENT:
            stable_values = self._stable_values(record, recorded, readings)
        elif not (call.line is not None and call.diverged == "replay" and matcher.has_ended(record)):
            return record.traits.new_identity  # it has diverged, or would take any record
        if readings.old_values is None and (recorded is None or compare(recorded, readings.new) is not Match.DIFFERENT):
            return b""  # all releases read it alike
        encoded = msgspec.msgpack.encode(NewIdentity(readings.new, self._past.code_version_of(call), stable_values))
        if record is not None and encoded != record.traits.new_identity:
            self._past.history.due = True
        return encoded

    def _stable_values(self, record: RecordedCall, recorded: Identity, readings: Readings) -> tuple[bytes, ...] | None:
        """Apply rule 4 to a call that fits its record's old identity, and no new one."""
        old = readings.old
        stable = tuple(digest for digest in old.value_digests if digest in recorded.value_digests)
        # Level 0 compared only the class of some objects, but these digests show whether they have differed.
        has_other_objects = old.has_unknowns and bool(recorded.value_digests) and stable != old.value_digests
        if readings.is_unstable or has_other_objects or record.position in self._new:
            return stable
        return None

    def would_stop_new_turn(self, call: Call) -> bool:
        """Whether a step has got its record although a bound value varies, which only an adopted turn allows."""
        readings = call.readings
        record = self._past.matcher.earlier.get(call.position)
        recorded = None if record is None else self._past.matcher.identity_of(record)
        if readings is None or recorded is None or call.repeatable:
            return False
        has_other_uuid = compare(recorded, readings.new) > compare(recorded, readings.exact)
        return readings.is_unstable or has_other_uuid


def _bound_digests(identity: Identity) -> tuple[bytes, ...]:
    bound = identity.bound
    return bound.digests if bound.variables is None else (*bound.digests, bound.variables.template)


def _identify_as(call: Call, identity: Identity, bound_values: BoundValues | None) -> None:
    if call.matches_by_input and call.identity is not identity:
        call.intent = intent_digest(identity.stable_digest)
    call.identity = identity
    if isinstance(call, StepCall):
        call.bound_values = bound_values
