"""Commits an agent's state in the middle of a handler, which may still hold references into that state.

::

    lines = self.lines
    await ctx.commit()
    lines.append(text)      # still changes the field

Theory of operation:
    * The working copy (the decoded, mutable object) of a `value` field is carried over into the next turn.
    * An entry of a `keyed` field is carried over only if reference counts show that the handler holds some part of it.
      Otherwise a loop over many keys would re-encode all of them at each commit.
    * A loop over a field's keys continues with the keys that it started with.
"""

from __future__ import annotations

import enum
import gc
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from participant.state.cells import ObjectCell, PlainCell, WholeCell
from participant.state.encoding.untyped_enums import refusing_enums
from participant.state.history import DELETED, MISSING, Cell
from participant.state.keyed_state import KeyedState
from participant.state.long.values import LongCell
from participant.state.refcounts import UNSHARED, reference_counts
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.limits import HELD_VALUES_MAX

if TYPE_CHECKING:
    from participant.state.changes import Change
    from participant.state.fields import AgentState

_NO_STATE: Final = (str, bytes, int, float, type(None), type, enum.Enum, FunctionType, ModuleType)


def commit_and_keep(state: AgentState) -> None:
    """As `AgentState.commit`. Then open the next turn, with the working copies that the handler may hold."""
    state.kept.refuse_lost_changes()
    for cell in state.touched:
        if cell.spec.checks_enums:
            with refusing_enums():
                cell.prepare()
        else:
            cell.prepare()
    if state.record_extras is not None:
        state.record_extras.check_commit()
    state.changes = [change for cell in state.touched if state.logged and (change := cell.change()) is not None]
    touched = state.touched
    state.touched = []
    if touched:
        state.clock.changed.add(state.agent_id)
    for cell in touched:
        if isinstance(cell, KeyedState):
            _apply_keyed(cell)
        elif isinstance(cell, ObjectCell) and cell.mutable:
            _apply_value(cell)
        else:
            cell.apply()
    state.kept.committed()
    state.kept.begin()


def has_changed(state: AgentState) -> bool:
    """Whether the open turn has changed the state. Raises `Unsavable`."""
    return any(map(_pending_change, state.touched))


def changes_so_far(state: AgentState) -> dict[str, Change]:
    """Return what the open turn would commit now, by field. Raises `Unsavable`."""
    return {change[0]: change for change in map(_pending_change, state.touched) if change is not None}


def _pending_change(cell: Cell) -> Change | None:
    cell.prepare()
    if isinstance(cell, PlainCell) and cell.current == cell.committed:
        return None
    change = cell.change()
    if isinstance(cell, WholeCell):
        cell.fresh = MISSING  # the handler may still change the agent
    return change


def _apply_value(cell: ObjectCell) -> None:
    live = cell.live
    cell.live = MISSING
    cell.apply()
    cell.live = live
    cell.touch()
    if isinstance(cell, LongCell):
        cell.continue_with(live)


def _apply_keyed(cell: KeyedState[Any, Any]) -> None:
    cell.key_changes = None  # its references to the dict would count as an iterator's
    if reference_counts([cell.data])[0] > UNSHARED + 1:
        cell.data = dict(cell.data)  # an active iterator references the old dict
    writes = cell.writes
    live = cell.live
    keys = _held_keys(cell)
    has_too_many = len(keys) > HELD_VALUES_MAX
    if has_too_many:
        del keys[HELD_VALUES_MAX // 2 : -HELD_VALUES_MAX // 2]
        warn_once(checks.HELD_VALUES.describe(_too_many_held(cell)), cell.spec)
    held = {key: writes[key] for key in keys}
    for key in held:
        writes[key] = None
        live.pop(key, None)
    cell.apply()
    if has_too_many:
        cell.state.kept.accept_no_copies(cell)
    if held:
        cell.writes.update(held)
        cell.touch()


def _held_keys(cell: KeyedState[Any, Any]) -> list[Any]:
    if not cell.mutable:
        return []
    writes = cell.writes
    keys = [key for key in writes if writes[key] is not DELETED]
    return [key for key in keys if _is_held([writes[key]], own=1 + (cell.live.get(key) is writes[key]))]


def _too_many_held(cell: KeyedState[Any, Any]) -> str:
    return (
        f"an agent {cell.state.agent_id.partition('/')[0]} holds more than {HELD_VALUES_MAX} values of "
        f"self.{cell.name} across ctx.commit(). A change through such a reference may not be saved; "
        f"keep only the keys, and read self.{cell.name}[key] again"
    )


def _is_held(level: list[Any], *, own: int) -> bool:
    """Whether any mutable part of `level[0]` is referenced elsewhere. The field itself has `own` references to it."""
    seen: set[int] = set()
    while level:
        if any(count > UNSHARED + own and _can_change(level[at]) for at, count in enumerate(reference_counts(level))):
            return True
        seen.update(map(id, level))
        level = [part for parent in level for part in _parts(parent) if id(part) not in seen]
        own = 1
    return False


def _parts(holder: Any) -> list[Any]:  # noqa: ANN401 - any value
    parts = vars(holder).values() if type(holder).__dictoffset__ else gc.get_referents(holder)
    return [part for part in parts if not isinstance(part, _NO_STATE)]


def _can_change(value: object) -> bool:
    # Objects that hash by content are immutable, such as tuples, dates and frozen records.
    return type(value).__hash__ in {None, object.__hash__}
