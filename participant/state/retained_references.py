"""Finds writes through a reference to state that was retained from an earlier turn. They are never saved.

::

    self.memory = Memory(self.history)      # in on_start
    self.memory.lines.append(text)          # in a later turn: `history` does not change

Theory of operation:
    * At a commit, the reference count of a working copy (a field's decoded value) shows whether user code still holds
      it. If so, the field discards that copy, so that such writes never work by accident.
    * Most references end with the turn. Any that remain when the next turn starts are watched until released.
    * A turn that changes a watched object but not its field is reported. A turn that changes both has probably
      copied one into the other.
    * A task that outlives its turn reads copies of fields. If it changes one, the next turn reports that.

In the program's own fields, all retained parts are found (`participant.state.reachable`) and compared whole
(`participant.state.contents`). The check precedes the commit, and fails the turn unless the state has the new contents.

Built-in fields only warn. Their nested objects and array elements cost several microseconds to check, so they are
sampled with decreasing frequency.
"""

from __future__ import annotations

from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final

from participant.state.contents import ContentWatch, content_watch, encoded_rounds
from participant.state.long.watch import NEAR_MAX, Watch, inner_holders, is_sampled, quick_watch
from participant.state.reachable import held_parts, reachable_from
from participant.state.refcounts import UNSHARED, reference_counts
from participant.state.strict import StrictError
from participant.state.warn_once import warn_once
from protocol import checks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from participant.state.fields import AgentState
    from participant.state.history import Cell


class _PendingState:
    """What a turn is about to commit. Each answer is computed once, since many references may need it."""

    def __init__(self, state: AgentState) -> None:
        self._cells = state.touched
        self._changed: dict[str, bool] = {}

    def includes(self, reference: _Reference) -> bool:
        """Whether the commit saves a retained object, or a copy of it."""
        if id(reference.objects[0]) in self._ids:
            return True
        if not (reference.may_be_copied and self._has_changed(reference.cell)):
            return False
        rounds = encoded_rounds(reference.objects, pickled=reference.cell.is_pickled)
        return not reference.cell.is_fully_checked or all(data in self._encoded for data in rounds)

    @cached_property
    def _ids(self) -> set[int]:
        values = [value for cell in self._cells for value in cell.working_copies()]
        return set(map(id, values + reachable_from(values, pickled=any(cell.is_pickled for cell in self._cells))))

    def _has_changed(self, cell: Cell) -> bool:
        if cell.touched and cell.name not in self._changed:
            cell.prepare()
            self._changed[cell.name] = cell.change() is not None
        return self._changed.get(cell.name, False)

    @cached_property
    def _encoded(self) -> bytes:
        return b"".join(
            data for cell in self._cells for data in encoded_rounds(cell.working_copies(), pickled=cell.is_pickled)
        )


class _Reference:
    """An object that a field has handed out."""

    __slots__ = (
        "cell",
        "changed_by",
        "final_contents",
        "key",
        "late",
        "may_be_copied",
        "objects",
        "own",
        "stored",
        "turns",
        "watch",
    )

    def __init__(self, cell: Cell, key: object, value: object) -> None:
        self.cell = cell
        self.key = key
        self.objects = [value]
        self.watch: Watch | ContentWatch | None = None
        self.final_contents: ContentWatch | None = None
        """From the end of a turn until `watch` takes over: what that turn left in the object."""
        self.changed_by: set[bytes] = set()
        """The messages whose failed turns have changed the object. A retry that sets the same value shows no change."""
        self.late = False
        """Whether a task read the object after its turn had ended."""
        self.may_be_copied = True
        """Whether equal contents in the state show that a change to the object was saved."""
        self.turns = 0
        """Turns committed since the object was retained."""
        self.own = UNSHARED
        """The object's reference count once user code has released it."""
        self.stored: object = None
        """The field's committed form when the turn began."""

    def begin(self) -> bool:
        """A turn begins. Returns whether the program still has the object."""
        if self.final_contents is not None:
            if not self.final_contents.unchanged():
                self.report_late_change()
            self.final_contents = None  # it refers to the object
        (count,) = reference_counts(self.objects)
        if count <= self.own:
            return False
        if self.watch is None:
            self.start_watching(with_arrays=True)
            self.own += reference_counts(self.objects)[0] - count
        self.stored = self.cell.committed_form(self.key)
        return True

    def start_watching(self, *, with_arrays: bool) -> None:
        """Take the baseline. `with_arrays` applies to a partial check."""
        if self.cell.is_fully_checked:
            self.watch = content_watch(self.cell, self.objects[0])
        else:
            self.watch = quick_watch(self.objects[0], with_arrays=with_arrays)

    def describe_loss(self) -> str:
        """The cause and the remedy of a change that its field lacks."""
        kind = self.cell.state.agent_id.partition("/")[0]
        field = f"self.{self.cell.name}"
        return (
            f"an agent {kind} has changed a {type(self.objects[0]).__name__} that it kept from {field} in an earlier "
            f"turn. That is not saved, since each turn has its own copy. Read {field} in each turn, or assign the "
            "changed value to it; if the change should not be saved, keep a copy instead"
        )

    def report_late_change(self) -> None:
        """Warn and raise an alert, since there is no turn that could fail."""
        state = self.cell.state
        mistake = (
            f"a task of an agent {state.agent_id.partition('/')[0]} has changed "
            f"self.{self.cell.name} after the end of the turn that started it. That is not saved. "
            "Await the task in the handler, or let it send the agent a message with participant.ingest. "
            "If other code shares the object, store a copy"
        )
        warn_once(mistake, self.cell.spec)
        state.mistakes.alert(checks.LATE_TASK, state.agent_id, mistake)

    def forget_parts(self) -> None:
        """Take a new baseline when the next turn starts."""
        self.watch = None
        self.own = UNSHARED


class RetainedReferences:
    """Tracks the references into one agent's state that user code has retained."""

    __slots__ = ("message_id", "references")

    def __init__(self) -> None:
        self.references: dict[int, _Reference] = {}
        """By the object's id."""
        self.message_id = b""
        """The message of the open turn, if there were references when it began."""

    def note(self, cell: Cell, key: object, level: list[Any], *, own: int, items: bool = True) -> bool:
        """At a commit, return whether user code has retained any part of a working copy.

        Args:
            cell: The field.
            key: The entry's key in a keyed field, otherwise None.
            level: The working copy alone, in a list. A variable of the caller would count as a reference.
            own: How many references the field has to it.
            items: Also look at the items of lists and dicts. Those of long ones are shared between turns.
        """
        if cell.is_fully_checked:
            return bool(self.note_all(cell, key, level, own=own))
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

    def note_all(
        self, cell: Cell, key: object, level: list[Any], *, own: int, skipped: Collection[int] = ()
    ) -> list[Any]:
        """Like `note`, but search all parts whose ids are not in `skipped`, and return the retained ones."""
        held, is_tree = held_parts(level, own=own, skipped=skipped, pickled=cell.is_pickled)
        held = [part for part in held if not _is_deeply_frozen(part)]
        for part in held:
            # The parts of a cycle never look released, so each turn would add another copy of them.
            if not is_tree and cell.is_pickled and len(self.references) >= NEAR_MAX:
                break
            reference = _Reference(cell, key, part)
            if (earlier := self.references.pop(id(part), None)) is not None:
                reference.changed_by = earlier.changed_by
            self.references[id(part)] = reference
        return held

    def _add(self, cell: Cell, key: object, value: object) -> bool:
        if _is_frozen(type(value)) and not inner_holders(value):
            return False
        if len(self.references) < NEAR_MAX:
            self.references[id(value)] = _Reference(cell, key, value)
        return True

    def accept_no_copies(self, cell: Cell) -> None:
        """A handler holds more values of a field than it can save. It may make the saved and the lost ones equal."""
        for reference in self.references.values():
            if reference.cell is cell:
                reference.may_be_copied = False

    def given_late(self, cell: Cell, value: object) -> None:
        """Watch a copy that was read by a task that outlived its turn."""
        if sum(reference.late for reference in [*self.references.values()]) < NEAR_MAX:
            late = self.references[id(value)] = _Reference(cell, None, value)
            late.late = True
            late.start_watching(with_arrays=False)

    def begin(self) -> None:
        """At the start of a turn, check late copies and stop watching released objects."""
        # Outer objects come first, and dropping one may release those inside it.
        for object_id in [*self.references]:
            reference = self.references[object_id]
            if reference.late or not reference.begin():
                self._drop(object_id)

    def _drop(self, object_id: int) -> None:
        reference = self.references.pop(object_id)
        if reference.late and reference.watch is not None and not reference.watch.unchanged():
            reference.report_late_change()

    def turn_ended(self) -> None:
        """Note the contents of newly retained objects, since a task may change and release one before the next turn."""
        for reference in [*self.references.values()]:
            if reference.watch is None and reference.cell.is_fully_checked:
                reference.final_contents = content_watch(reference.cell, reference.objects[0])

    def refuse_lost_changes(self) -> None:
        """Before a commit, raise `StrictError` if a retained object has changed, and the state lacks that change."""
        pending = None
        for reference in [*self.references.values()]:
            if reference.watch is None or reference.late:
                continue
            if self.message_id not in reference.changed_by and reference.watch.unchanged():
                continue
            pending = pending or _PendingState(reference.cell.state)
            if not pending.includes(reference):
                raise StrictError(checks.KEPT_REFERENCE.describe(reference.describe_loss()))
            reference.changed_by.clear()
            reference.forget_parts()

    def committed(self) -> None:
        """After a commit, warn about retained objects that changed while their field did not."""
        for reference in [*self.references.values()]:
            if not isinstance(reference.watch, Watch) or reference.late:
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
            if reference.late:
                continue
            if isinstance(reference.watch, ContentWatch):
                if reference.watch.unchanged():
                    continue
                reference.changed_by.add(self.message_id)
            reference.forget_parts()


def _is_deeply_frozen(value: object) -> bool:
    return _is_frozen(type(value)) and all(_is_frozen(type(part)) for part in reachable_from([value], pickled=True))


def _cannot_change(cls: Any) -> bool:  # noqa: ANN401 - any class
    """Whether instances are immutable, and so safe to share between turns."""
    config = getattr(cls, "__struct_config__", None) or getattr(cls, "__dataclass_params__", None)
    return getattr(config, "frozen", False) or issubclass(
        cls, tuple | frozenset | str | bytes | int | float | type(None)
    )


_is_frozen: Final[Callable[[type], bool]] = lru_cache(1024)(_cannot_change)
