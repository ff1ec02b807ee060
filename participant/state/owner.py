"""The interface that state fields need from the agent that owns them."""

from __future__ import annotations

from typing import Any, Protocol


class StateOwner(Protocol):
    """An agent, as its fields see it."""

    _cc_cells: dict[str, Any]
    """The cell that holds each field's value, by field name."""

    @property
    def id(self) -> str:
        """``kind/name``."""
        ...

    def capture(self) -> Any:  # noqa: ANN401 - what its author saves
        """Return the state of an agent that manages its own serialization."""
        ...

    def restore(self, state: Any) -> None:  # noqa: ANN401 - what `capture` gave
        """Restore a state that `capture` returned."""
        ...
