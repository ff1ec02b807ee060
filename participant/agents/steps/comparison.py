"""Compares one call with one record of an earlier run, whatever else the turn has recorded. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.steps.identity import Match, decode_identity
from participant.legacy.digests import compare_with_legacy

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.replay.history import RecordedCall, Traits
    from participant.agents.steps.rules import Call


def match_of(recorded: RecordedCall, call: Call) -> Match:
    """Compare a call with a record of the same name, from any release."""
    identity = decode_identity(recorded.traits.identity)
    if identity is None or call.identity is None:
        return compare_with_legacy(recorded, call)
    match = call.compare_with(identity)
    if call.declares_intent and recorded.traits.bound_values_digest != call.bound_values_digest:
        return min(match, Match.SIMILAR)  # another call with this intent may have the same arguments, too
    return match


def is_equal(recorded: RecordedCall, call: Call) -> bool:
    """Whether a call has the function and the values of a record."""
    is_same_function = (*recorded.position[:2], recorded.traits.owner) == (call.kind, call.name, call.owner)
    return is_same_function and match_of(recorded, call) is Match.EQUAL


def differs_only_in_name(recorded: RecordedCall, other: RecordedCall | Call) -> bool:
    """Whether two steps with ``name=`` certainly differ only in that name."""
    ours = recorded.traits
    theirs = other.traits
    if theirs is None or not ours.named_function or other.position[1] == recorded.position[1]:
        return False
    return (other.intent, theirs.named_function, theirs.bound_values_digest, theirs.objects_digest) == (
        recorded.intent,
        ours.named_function,
        ours.bound_values_digest,
        ours.objects_digest,
    )


def replaces(new: RecordedCall | Call, old: RecordedCall, is_current: Callable[[Traits], bool]) -> bool:
    """Whether a step seems to be an older one under a new name. This orders a replay, and never hands over a result.

    `is_current` tells whether the running code version first made a call.
    """
    if new.traits is None or new.intent != old.intent or new.position[1] == old.position[1]:
        return False
    if differs_only_in_name(old, new):
        return True
    is_same_sort = (new.traits.repeatable, new.traits.harmless) == (old.traits.repeatable, old.traits.harmless)
    return is_same_sort and is_current(new.traits) and not is_current(old.traits)
