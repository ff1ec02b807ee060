"""Compares a step with the record of another turn, which a rollback or a user has undone. No I/O.

Within a turn, the order of calls supports a match. Between turns nothing does, so a client must also have the same
attributes (`participant.agents.steps.objects`), and the answer may be that nobody can tell. Those digests change when a
deploy adds a field, and miss what a dump hides. Identities correct them in these two cases.
"""

from __future__ import annotations

from participant.agents.steps.identity import UNREADABLE, Match, compare, compare_values, decode_identity


def has_equal_arguments(recorded: bytes, current: bytes) -> bool:
    """Whether two encoded identities have equal arguments, although their intents may differ."""
    old = decode_identity(recorded)
    new = decode_identity(current)
    return old is not None and new is not None and compare_values(old.arguments, new.arguments) is Match.EQUAL


def has_equal_values(recorded: bytes, current: bytes) -> bool:
    """Whether two encoded identities cover all values of their steps, and these are equal."""
    old = decode_identity(recorded)
    new = decode_identity(current)
    if old is None or new is None:
        return False
    is_partial = any(
        identity.declared or identity.has_clients or identity.bound == UNREADABLE for identity in (old, new)
    )
    return not is_partial and compare(old, new) is Match.EQUAL


def canonical_digest(identity: bytes) -> bytes:
    """The digest of the arguments that a new field does not change. Empty if they have no fields."""
    decoded = decode_identity(identity)
    return b"" if decoded is None else b"".join(decoded.arguments.digests[1:])


def is_same_effect(recorded: bytes, current: bytes, *, by_digests: bool | None) -> bool | None:
    """Whether two steps with equal arguments are the same, given their encoded identities. None: nobody can tell."""
    old = decode_identity(recorded)
    new = decode_identity(current)
    if old is None or new is None or old.declared or new.declared or UNREADABLE in (old.bound, new.bound):
        return by_digests
    match = compare(old, new)
    if by_digests and match is Match.DIFFERENT:
        return None if old.has_clients or new.has_clients else False
    has_records = len(new.bound.digests) > 1 or len(new.arguments.digests) > 1
    if by_digests is False and match is Match.EQUAL and has_records:
        return None if new.has_clients else True
    return by_digests
