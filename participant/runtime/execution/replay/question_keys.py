"""Keeps a workflow's open question a single one when a deploy adds or removes its ``key=``.

A key gives a question another position. If both positions were used, people would see two questions, and each version
of the code would accept only its own answer. So the position without a key wins, in both directions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.effects.entries import Kind

if TYPE_CHECKING:
    from participant.agents.replay.history import RecordedCall
    from participant.agents.steps.rules import Call
    from participant.runtime.execution.replay.records import RunRecords
    from protocol.epochs.journal import Position


def continues_without_key(records: RunRecords, call: Call) -> bool:
    """Whether other code has asked this question without its key, and nobody has answered it under the key."""
    if not call.key or not _may_be_edited(records, call) or call.position in records.earlier.ranks:
        return False
    unkeyed = records.matcher.next_keyed_otherwise(call)
    if unkeyed is None or not _is_same_wait(records, unkeyed, call):
        return False
    keyed = records.matcher.earlier.get(call.position)
    is_open = not records.matcher.has_ended(unkeyed)
    if keyed is None:
        return is_open  # otherwise the answer is taken over, like the result of a step
    if not _is_same_wait(records, keyed, call):
        return False  # an edit has moved this question, so the other record is another one's
    in_order = list(records.matcher.earlier)
    has_replaced_keyed = in_order.index(keyed.position) < in_order.index(unkeyed.position)
    return is_open or has_replaced_keyed


def replace_keyed(records: RunRecords, call: Call) -> Position | None:
    """If this question replaces an unanswered one with a key, count that as reached, and return its position."""
    if call.key or not _may_be_edited(records, call):
        return None
    matcher = records.matcher
    keyed = matcher.moved.get(call.position) or matcher.next_keyed_otherwise(call)
    if keyed is None or keyed.position in records.earlier.ranks or not _is_same_wait(records, keyed, call):
        return None
    matcher.unmatched.pop(keyed.position, None)
    return keyed.position


def _may_be_edited(records: RunRecords, call: Call) -> bool:
    return call.kind is Kind.QUESTION and records.exist and records.is_workflow


def _is_same_wait(records: RunRecords, record: RecordedCall, call: Call) -> bool:
    recorded = records.matcher.identity_of(record)
    if recorded is None or recorded.place is None or call.identity is None:
        return False
    return (record.traits.lane, recorded.place) == (call.lane, call.identity.place)
