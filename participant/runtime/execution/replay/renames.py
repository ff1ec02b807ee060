"""Keeps the recorded order of events when a step seems to have a new name. It never hands over a result."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.steps.rules import (
    StepCall,
)
from participant.runtime.execution.replay.operation import Operation

if TYPE_CHECKING:
    from participant.agents.replay.history import RecordedCall
    from participant.agents.steps.rules import Call
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.state import RunState
    from protocol.epochs.journal import Position


class Renames:
    """Pairs the new steps of one run with the recorded steps that they seem to replace."""

    def __init__(self, state: RunState, records: RunRecords) -> None:
        self._state = state
        self._records = records
        self._renamed: dict[Position, Operation | None] = {}
        """Recorded steps that appear renamed -> the new step, if an operator still has to decide about the pair."""
        self._borrowed: dict[Position, tuple[Operation, Position]] = {}
        """Recorded positions that a new step has borrowed -> that step and its original position."""

    def order(self, operation: Operation) -> None:
        """If a step may be a renamed one, give it the old step's position in the delivery order."""
        if operation.position in self._borrowed:
            self._reclaim_position(operation)
            return
        call = operation.call
        records = self._records
        ahead = records.history.ahead
        if not isinstance(call, StepCall) or not records.matcher.unmatched or operation.position in ahead:
            return
        if call.is_added:  # it replaces nothing
            return
        candidates = records.matcher.former_names(call, records.is_current)
        old = next((record for record in candidates if record.position not in self._renamed), None)
        if old is None or self._is_added_before(call, old):
            return
        if old.position in ahead and old.position not in records.earlier.failed:
            self._borrowed[old.position] = operation, operation.position
            operation.position = old.position
            self._renamed[old.position] = None
        if not records.was_started(call.position) and not call.may_overtake:
            self._renamed[old.position] = operation

    def _is_added_before(self, call: StepCall, old: RecordedCall) -> bool:
        """With a script: whether a ``repeatable`` step cannot be this one, because other records come first."""
        if not call.repeatable or self._records.history.script_origin is None:
            return False
        left = (record for record in self._records.matcher.unmatched.values() if record.position not in self._renamed)
        return next((record.position for record in left if record.traits.lane == call.lane), None) != old.position

    def is_borrowed(self, position: Position) -> bool:
        """Whether a new step has taken this place in the delivery order."""
        return position in self._borrowed

    def is_paired_with_another(self, position: Position, call: Call) -> bool:
        """Whether another open step is already waiting for the decision about this record."""
        other = self._renamed.get(position)
        if other is None or other.call is call:
            return False
        return self._state.sequencer.calls.get(other.position) is other

    def _reclaim_position(self, operation: Operation) -> None:
        """Undo a presumed rename, because the old step has appeared too. Two open calls must not share a position."""
        added, own_position = self._borrowed.pop(operation.position)
        if self._state.sequencer.calls.get(operation.position) is added:
            operation.position = own_position
        else:
            added.position = own_position

    def is_renamed(self, operation: Operation) -> bool:
        """Whether a step has taken the history position of a step with another name."""
        return (
            operation.position in self._renamed
            and operation.call is not None
            and operation.position[1] != operation.call.name
        )

    def has_ended(self, operation: Operation) -> bool:
        """Whether a call has a recorded outcome."""
        position = (
            operation.call.position if operation.call is not None and self.is_renamed(operation) else operation.position
        )
        return position in self._records.earlier.ended or position in self._records.history.ahead
