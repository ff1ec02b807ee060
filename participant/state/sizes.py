"""Tells whether an agent is cheap to keep in memory."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

from participant.state.cells import PlainCell, WholeCell
from participant.state.keyed_state import KeyedState
from participant.state.long.split import Split

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.state.fields import AgentState

_SMALL_BYTES_MAX: Final = 2_048
"""Decoded, this takes about as much memory as an agent without state."""
_BYTES_PER_VALUE: Final = 16


def is_small(state: AgentState) -> bool:
    """Whether the committed state is known to be small. The time does not depend on its size."""
    if state.unknown or any(isinstance(cell, WholeCell) for cell in state.cells.values()):
        return False
    size = 0
    for stored in _stored_values(state):
        size += _BYTES_PER_VALUE + (len(stored) if isinstance(stored, bytes | str) else 0)
        if size > _SMALL_BYTES_MAX or isinstance(stored, Split):
            return False
    return True


class AttributeSizes:
    """Checks the attributes that are not fields. Their size is unknown, unless they are short scalars.

    An object that the previous agent of the class has too is shared, like one client for all, and costs nothing more.
    """

    def __init__(self) -> None:
        self._previous: dict[type, tuple[int, dict[str, object]]] = {}
        """Class -> the `id` of the last agent that was checked, and its objects."""

    def are_small(self, agent: object) -> bool:
        """Whether the agent has no object of its own, such as a connection or a cache."""
        objects = {
            name: held for name, held in vars(agent).items() if not name.startswith("_cc_") and _may_be_large(held)
        }
        if not objects:
            return True
        owner, previous = self._previous.get(type(agent), (0, {}))
        self._previous[type(agent)] = (id(agent), objects)
        return owner != id(agent) and all(previous.get(name) is held for name, held in objects.items())


def _may_be_large(held: object) -> bool:
    if isinstance(held, bytes | str):
        return len(held) > _SMALL_BYTES_MAX
    return not isinstance(held, int | float | None)


def _stored_values(state: AgentState) -> Iterator[object]:
    for cell in state.cells.values():
        if isinstance(cell, KeyedState):
            yield from chain.from_iterable(cell.data.items())
        elif isinstance(cell, PlainCell):
            yield cell.committed
        elif isinstance(cell.stored, tuple) and not isinstance(cell.stored, Split):
            yield from cell.stored
        else:
            yield cell.stored
