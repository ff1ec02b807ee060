"""The field that holds what a workflow publishes with `WorkflowContext.set_data`. No I/O.

It is an ordinary field to whatever reads state, such as epochs, searches and totals. But it changes during the turn,
and a failed attempt does not roll it back. `participant.agents.workflows.status` has the journal entry that logs this.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.state.cells import ObjectCell
from participant.state.encoding.untyped_enums import refusing_enums
from participant.state.fields import AgentState, Value
from participant.state.forms import WholeForm
from participant.state.history import MISSING

if TYPE_CHECKING:
    from participant.state.encoding.serializers import Serializer


class DataField(Value[Any]):
    """The declaration that ``@workflow(data=...)`` adds. The value is None until the first ``set_data``."""

    __slots__ = ()

    def __init__(self, declared: Any) -> None:  # noqa: ANN401 - a type form
        super().__init__(declared | None, None)

    def make_cell(self, state: AgentState, serializer: Serializer) -> DataCell:
        # Each logged value is whole, so a replay of the log needs no earlier one.
        return DataCell(self, state, WholeForm(self.schema))


class DataCell(ObjectCell):
    """The cell of a `DataField`."""

    __slots__ = ()

    def encode(self, value: object) -> bytes:
        """Return the committed form of a value. Raises `Unsavable`."""
        with refusing_enums():
            encoded: bytes = self.form.save(value, self.state.agent_id, self.name)
        return encoded

    def publish(self, encoded: bytes) -> None:
        """Make this the committed value, while the turn stays open."""
        assert not self.touched, "a running function does not use the field"
        self.note(None, self.stored)
        self.stored = encoded
        self.live = MISSING
        self.state.clock.changed.add(self.state.agent_id)
