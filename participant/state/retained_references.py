"""Warns about writes through a reference to state that was retained from an earlier turn. They are never saved.

::

    self.memory = Memory(self.history)      # in on_start
    self.memory.lines.append(text)          # in a later turn: `history` does not change

Theory of operation:
    * At a commit, the reference count of a working copy (a field's decoded value) shows whether user code still holds
      it. If so, the field discards that copy, so that such writes never work by accident.
    * Most references end with the turn. Any that remain when the next turn starts are watched until released.
    * A turn that changes a watched object but not its field gets the warning. A turn that changes both has probably
      copied one into the other. Under ``strict``, the check precedes the commit, and fails the turn.
    * A task that outlives its turn reads copies of fields. If it changes one, the next turn reports that.

Nested objects and array elements cost several microseconds to check, so they are sampled with decreasing frequency.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from participant.state.long.watch import NEAR_MAX, Watch, inner_holders, is_sampled, quick_watch
from participant.state.refcounts import UNSHARED, reference_counts
from participant.state.strict import StrictError
from participant.state.warn_once import warn_once

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.state.history import Cell


class _Reference:
    """An object that a field has handed out."""

    __slots__ = ("cell", "key", "late", "objects", "own", "stored", "turns", "watch")

    def __init__(self, cell: Cell, key: object, value: object) -> None:
        self.cell = cell
        self.key = key
        self.objects = [value]
        self.watch: Watch | None = None
        self.late = False
        """Whether a task read the object after its turn had ended."""
        self.turns = 0
        """Turns committed since the object was retained."""
        self.own = UNSHARED
        """The object's reference count once user code has released it."""
        self.stored: object = None
        """The field's committed form when the turn began."""

    def begin(self) -> bool:
        """A turn begins. Returns whether the program still has the object."""
        (count,) = reference_counts(self.objects)
        if count <= self.own:
            return False
        if self.watch is None:
            self.watch = quick_watch(self.objects[0], with_arrays=True)
            self.own += reference_counts(self.objects)[0] - count
        self.stored = self.cell.committed_form(self.key)
        return True

    def may_be_saved(self) -> bool:
        """Whether the open turn has assigned this object to its field, or has changed the field in another way."""
        cell = self.cell
        if not cell.touched:
            return False
        if any(value is self.objects[0] for value in cell.working_copies()):
            return True
        cell.prepare()
        return cell.change() is not None

    def describe_loss(self) -> str:
        """The cause and the remedy of a change that its field lacks."""
        kind = self.cell.state.agent_id.partition("/")[0]
        field = f"self.{self.cell.name}"
        return (
            f"an agent {kind} has changed a {type(self.objects[0]).__name__} that it kept from {field} in an earlier "
            f"turn. That is not saved, since each turn has its own copy. Read {field} in each turn, or assign the "
            "changed value to it; if the change should not be saved, keep a copy instead"
        )

    def forget_parts(self) -> None:
        """Take a new baseline when the next turn starts."""
        self.watch = None
        self.own = UNSHARED


class RetainedReferences:
    """Tracks the references into one agent's state that user code has retained."""

    __slots__ = ("references",)

    def __init__(self) -> None:
        self.references: dict[int, _Reference] = {}
        """By the object's id."""

    def note(self, cell: Cell, key: object, level: list[Any], *, own: int, items: bool = True) -> bool:
        """At a commit, return whether user code has retained any part of a working copy.

        Args:
            cell: The field.
            key: The entry's key in a keyed field, otherwise None.
            level: The working copy alone, in a list. A variable of the caller would count as a reference.
            own: How many references the field has to it.
            items: Also look at the items of lists and dicts. Those of long ones are shared between turns.
        """
        if reference_counts(level)[0] > UNSHARED + own and self._add(cell, key, level[0]):
            return True
        if cell.turns & (cell.turns - 1):  # check nested objects only when the turn count is a power of two
            return False
        retained = False
        budget = NEAR_MAX
        while level and budget > 0:
            # Each of these has one reference from the object that it is in.
            level = [part for parent in level for part in inner_holders(parent, items=items)][:budget]
            budget -= len(level)
            held = [
                count > UNSHARED + 1 and self._add(cell, key, level[at])
                for at, count in enumerate(reference_counts(level))
            ]
            retained = retained or any(held)
            level = [part for part, is_held in zip(level, held, strict=True) if not is_held]
        return retained

    def _add(self, cell: Cell, key: object, value: object) -> bool:
        if _is_frozen(type(value)) and not inner_holders(value):
            return False
        if len(self.references) < NEAR_MAX:
            self.references[id(value)] = _Reference(cell, key, value)
        return True

    def given_late(self, cell: Cell, value: object) -> None:
        """Watch a copy that was read by a task that outlived its turn."""
        if len(self.references) < NEAR_MAX:
            late = self.references[id(value)] = _Reference(cell, None, value)
            late.late, late.watch = True, quick_watch(value)

    def begin(self) -> None:
        """At the start of a turn, check late copies and stop watching released objects."""
        for object_id, reference in [*self.references.items()]:
            if reference.late or not reference.begin():
                self._drop(object_id)

    def _drop(self, object_id: int) -> None:
        reference = self.references.pop(object_id)
        if reference.late and reference.watch is not None and not reference.watch.unchanged():
            state = reference.cell.state
            mistake = (
                f"a task of an agent {state.agent_id.partition('/')[0]} has changed "
                f"self.{reference.cell.name} after the end of the turn that started it. That is not saved. "
                "Await the task in the handler, or let it send the agent a message with participant.ingest"
            )
            warn_once(mistake, reference.cell.spec)
            state.mistakes.report(state.agent_id, "late task", mistake)

    def refuse_lost_changes(self) -> None:
        """Before a commit, raise `StrictError` if a retained object has changed while its field has not."""
        for reference in [*self.references.values()]:
            if reference.watch is None or reference.late:
                continue
            if not reference.watch.unchanged() and not reference.may_be_saved():
                raise StrictError(reference.describe_loss())

    def committed(self) -> None:
        """After a commit, warn about retained objects that changed while their field did not."""
        for reference in [*self.references.values()]:
            if reference.watch is None or reference.late:
                continue
            reference.turns += 1
            cell = reference.cell
            same_field = cell.committed_form(reference.key) is reference.stored
            if reference.watch.also and not is_sampled(reference.turns):
                if not same_field:
                    reference.forget_parts()  # a later check could not tell that both changed in the same turn
                continue
            if reference.watch.unchanged():
                continue
            reference.forget_parts()
            if same_field:
                warn_once(reference.describe_loss(), cell.spec)

    def rolled_back(self) -> None:
        """Reset the baselines after a failed turn, whose changes were not meant to be saved."""
        for reference in [*self.references.values()]:
            if not reference.late:
                reference.forget_parts()


def _cannot_change(cls: Any) -> bool:  # noqa: ANN401 - any class
    """Whether instances are immutable, and so safe to share between turns."""
    config = getattr(cls, "__struct_config__", None) or getattr(cls, "__dataclass_params__", None)
    return getattr(config, "frozen", False) or issubclass(
        cls, tuple | frozenset | str | bytes | int | float | type(None)
    )


_is_frozen: Final[Callable[[type], bool]] = lru_cache(1024)(_cannot_change)
