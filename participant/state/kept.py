"""Warns of a write through a list, dict or record that a program has kept from an earlier turn. It is never saved.

::

    self.memory = Memory(self.history)      # in on_start
    self.memory.lines.append(text)          # in a later turn: `history` does not change

Theory of operation:
    * When a turn commits, the reference count of a working copy tells whether somebody else still has it. The field then
      lets go of that copy, so the two never change together by luck.
    * Most such references end with the turn, as that of its message does. What is still held when the next turn begins is
      watched, until it is released.
    * A turn that has changed such an object, and not the field, gets the warning. A turn that changes both has
      probably copied the one into the other.
    * A task that has outlived its turn gets copies of the fields that it reads. If it has changed one, the next turn warns.

Objects inside a value are looked at only in the first turns that use the field, and then ever more rarely, since that
costs several microseconds. The same holds for the elements of arrays.
"""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from participant.state.long.watch import NEAR_MAX, Watch, inner_holders, is_sampled, quick_watch
from participant.state.warn_once import warn_once

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.state.history import Cell


def _counts(objects: list[Any]) -> list[int]:
    return [*map(sys.getrefcount, objects)]


_ALONE: Final = _counts([[]])[0]
"""The count of an object that only the list given to `_counts` has. It depends on the version of Python."""


class _Reference:
    """An object that a field has handed out."""

    __slots__ = ("cell", "key", "late", "objects", "own", "stored", "turns", "watch")

    def __init__(self, cell: Cell, key: object, value: object) -> None:
        self.cell = cell
        self.key = key
        self.objects = [value]
        self.watch: Watch | None = None
        self.late = False
        """A task has got it after the end of its turn."""
        self.turns = 0
        """That have committed since it was kept."""
        self.own = _ALONE
        """The object's count if nobody else has it."""
        self.stored: object = None
        """The field's committed form when the turn began."""

    def begin(self) -> bool:
        """A turn begins. Returns whether the program still has the object."""
        (count,) = _counts(self.objects)
        if count <= self.own:
            return False
        if self.watch is None:
            self.watch = quick_watch(self.objects[0], with_arrays=True)
            self.own += _counts(self.objects)[0] - count
        self.stored = self.cell.committed_form(self.key)
        return True

    def forget_parts(self) -> None:
        """Take the object as it is when the next turn begins."""
        self.watch, self.own = None, _ALONE


class Kept:
    """What the program has kept of one agent's state."""

    __slots__ = ("references",)

    def __init__(self) -> None:
        self.references: dict[int, _Reference] = {}
        """By the object's id."""

    def note(self, cell: Cell, key: object, level: list[Any], *, own: int, items: bool = True) -> bool:
        """A turn commits. Returns whether the program has kept its working copy, or a part of it.

        Args:
            cell: The field.
            key: Of a keyed field.
            level: The working copy alone, in a list. A variable of the caller would count as a reference.
            own: How many references the field has to it.
            items: Also look at the items of lists and dicts. Those of long ones are shared between turns.
        """
        if _counts(level)[0] > _ALONE + own and self._add(cell, key, level[0]):
            return True
        if cell.turns & (cell.turns - 1):
            return False
        found, left = False, NEAR_MAX
        while level and left > 0:
            # Each of these has one reference from the object that it is in.
            level = [part for each in level for part in inner_holders(each, items=items)][:left]
            left -= len(level)
            held = [count > _ALONE + 1 and self._add(cell, key, level[at]) for at, count in enumerate(_counts(level))]
            found = found or any(held)
            level = [each for each, is_held in zip(level, held, strict=True) if not is_held]
        return found

    def _add(self, cell: Cell, key: object, value: object) -> bool:
        if _is_frozen(type(value)) and not inner_holders(value):
            return False
        if len(self.references) < NEAR_MAX:
            self.references[id(value)] = _Reference(cell, key, value)
        return True

    def given_late(self, cell: Cell, value: object) -> None:
        """A task that has outlived its turn has got this copy."""
        if len(self.references) < NEAR_MAX:
            late = self.references[id(value)] = _Reference(cell, None, value)
            late.late, late.watch = True, quick_watch(value)

    def begin(self) -> None:
        """A turn begins."""
        for at, each in [*self.references.items()]:
            if each.late or not each.begin():
                self._drop(at)

    def _drop(self, at: int) -> None:
        each = self.references.pop(at)
        if each.late and each.watch is not None and not each.watch.unchanged():
            warn_once(
                f"a task of an agent {each.cell.state.agent_id.partition('/')[0]} has changed self.{each.cell.name} after the "
                "end of the turn that started it. That is not saved. Await the task in the handler, or let it send the agent "
                "a message with participant.ingest",
                each.cell.spec,
            )

    def committed(self) -> None:
        """A turn has committed."""
        for each in [*self.references.values()]:
            if each.watch is None or each.late:
                continue
            each.turns += 1
            cell = each.cell
            same_field = cell.committed_form(each.key) is each.stored
            if each.watch.also and not is_sampled(each.turns):
                if not same_field:
                    each.forget_parts()  # a later look could not tell that both have changed in one turn
                continue
            if each.watch.unchanged():
                continue
            each.forget_parts()
            if same_field:
                kind = cell.state.agent_id.partition("/")[0]
                warn_once(
                    f"an agent {kind} has changed a {type(each.objects[0]).__name__} that it kept from self.{cell.name} in an "
                    f"earlier turn. That is not saved, since each turn has a copy of its own. Read self.{cell.name} in each "
                    "turn, or assign the changed value to it; if the change is not to be saved, keep a copy instead",
                    cell.spec,
                )

    def rolled_back(self) -> None:
        """A turn has failed, so none of its changes was to be saved."""
        for each in [*self.references.values()]:
            if not each.late:
                each.forget_parts()


def _cannot_change(cls: Any) -> bool:  # noqa: ANN401 - any class
    """Many turns may share such an object, as a constant."""
    config = getattr(cls, "__struct_config__", None) or getattr(cls, "__dataclass_params__", None)
    return getattr(config, "frozen", False) or issubclass(
        cls, tuple | frozenset | str | bytes | int | float | type(None)
    )


_is_frozen: Final[Callable[[type], bool]] = lru_cache(1024)(_cannot_change)
