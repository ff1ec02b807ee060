"""Computes and applies the differences between two states of an agent, for undo and redo. No I/O.

It works on *forms*: values as a field's cell stores them after a commit, either as bytes or, if large, in pieces.
A change is what the turn log would hold for the opposite direction. So it addresses a list by item rather than by byte
offset, since the bytes may differ after a restore.
"""

# ruff: noqa: ANN401 - any cell, and its committed forms

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from participant.state.cells import PlainCell, WholeCell
from participant.state.changes import NOTHING, UNSET, Change
from participant.state.encoding.schema import ENCODER
from participant.state.history import DELETED, MISSING
from participant.state.keyed_state import KeyedState
from participant.state.long import split
from participant.state.long.blocks import Blocks, joined_blocks
from participant.state.long.edits import Edit, edited, edits_between
from participant.state.long.values import LongCell
from participant.state.workspace import WorkspaceCell
from protocol.calls import UNDO_FIELD
from protocol.errors import Unsavable

if TYPE_CHECKING:
    from participant.state.fields import AgentState
    from protocol.undo.records import Changes

Form: TypeAlias = bytes | Blocks | split.Split | None
"""None: the key or the value is not there."""
Slot: TypeAlias = tuple[str, bytes]
"""A field, and an encoded key if it has keys."""

_ABSENT, _WHOLE, _EDITS, _SPLIT = range(4)
_decode_edits: Final = msgspec.msgpack.Decoder(list[Edit]).decode


def _form(cell: Any, stored: Any) -> Form:
    if isinstance(stored, Unsavable):
        raise stored
    if stored is MISSING or stored is DELETED:
        return None
    return ENCODER.encode(stored) if getattr(cell, "form", None) is None else stored


def _committed(cell: Any, key: bytes = b"") -> Form:
    if isinstance(cell, KeyedState):
        return _form(cell, cell.data.get(cell.key_schema.decode(key), MISSING))
    if isinstance(cell, WholeCell) and cell.stored is MISSING:
        cell.capture_now()
    return _form(cell, cell.committed if isinstance(cell, PlainCell) else cell.stored)


def _bytes(cell: Any, form: Any) -> bytes:
    return b"".join(joined_blocks(form, is_map=cell.form.is_map)) if type(form) is Blocks else split.joined(form)


def _change(cell: Any, source: Form, target: Form) -> tuple[int, bytes]:
    if target is None:
        return _ABSENT, b""
    if type(source) is Blocks and type(target) is Blocks:
        return _EDITS, ENCODER.encode(edits_between(source, target, is_map=cell.form.is_map))
    if type(source) is split.Split and type(target) is split.Split:
        return _SPLIT, bytes(split.logged(target, source))
    return _WHOLE, _bytes(cell, target)


def _is_users(cell: Any) -> bool:
    return cell.name != UNDO_FIELD and not isinstance(cell, WorkspaceCell)


def reverse_changes(state: AgentState, to: StateOverlay | None = None) -> Changes:
    """The changes that revert the open turn, or lead `to` a state that it wrote. Raises `Unsavable`, like a commit."""
    changes: Changes = {}
    for cell in filter(_is_users, state.touched):
        for key, committed, after in _written(cell):
            before = committed if to is None else to.forms.get((cell.name, key), committed)
            if before is not after and before != after:
                changes.setdefault(cell.name, {})[key] = _change(state.cells[cell.name], after, before)
    return changes


def _written(cell: Any) -> Iterator[tuple[bytes, Form, Form]]:
    cell.prepare()
    if isinstance(cell, KeyedState):
        for key, new in (cell.writes if cell.form is None else cell.prepared).items():
            yield cell.key_schema.write(key), _form(cell, cell.data.get(key, MISSING)), _form(cell, new)
    elif isinstance(cell, _Unset):
        yield b"", _committed(cell.cell), None
    elif isinstance(cell, WholeCell):
        cell.change()
        after = cell.fresh
        cell.fresh = MISSING
        yield b"", _committed(cell), after
    else:
        yield b"", _committed(cell), _form(cell, cell.current if isinstance(cell, PlainCell) else cell.prepared)


class StateOverlay:
    """Another state of an agent, held as an overlay on the committed one."""

    def __init__(self, state: AgentState) -> None:
        self._state = state
        self.forms: dict[Slot, Form] = {}

    def _get(self, slot: Slot) -> Form:
        return self.forms[slot] if slot in self.forms else _committed(self._state.cells[slot[0]], slot[1])

    def data(self, slot: Slot) -> bytes | None:
        """One value, encoded."""
        return None if (form := self._get(slot)) is None else _bytes(self._state.cells[slot[0]], form)

    def slots(self) -> list[Slot]:
        """All slots that may have a value."""
        slots = dict.fromkeys(self.forms)
        for cell in filter(_is_users, self._state.cells.values()):
            keys = map(cell.key_schema.write, cell.data) if isinstance(cell, KeyedState) else [b""]
            slots.update(((cell.name, key), None) for key in keys)
        return [*slots]

    def apply(self, changes: Changes) -> None:
        """Apply one turn's changes to the overlay."""
        for name, keys in changes.items():
            for key, (how, payload) in keys.items():
                form: Any
                if how == _WHOLE:
                    form = payload
                elif how == _ABSENT:
                    form = None
                else:
                    form = self._get((name, key))
                if how == _EDITS:
                    blocks = form if type(form) is Blocks else split.as_blocks(split.joined(form))
                    form = edited(blocks, _decode_edits(payload), is_map=self._state.cells[name].form.is_map)
                elif how == _SPLIT:
                    form = split.replayed(msgspec.Raw(payload), form)
                self.forms[name, key] = form

    def changes_to(self, other: StateOverlay) -> Changes:
        """The changes that lead from this state to `other`, which must be one that it was derived from."""
        changes: Changes = {}
        for (name, key), form in self.forms.items():
            changes.setdefault(name, {})[key] = _change(self._state.cells[name], form, other._get((name, key)))
        return changes

    def writes(self) -> list[Callable[[], object]]:
        """Functions that write this state into the open turn. Values are decoded now, so errors precede any write."""
        return [_write(self._state.cells[slot[0]], slot[1], self.data(slot)) for slot in self.forms]


def _write(cell: Any, key: bytes, data: bytes | None) -> Callable[[], object]:
    decoded_key = cell.key_schema.decode(key) if key else None
    if data is None:
        return partial(cell.pop, decoded_key, None) if key else partial(cell.state.touched.append, _Unset(cell))
    if isinstance(cell, WholeCell):
        return partial(cell.call_restore, data)
    if isinstance(cell, LongCell) and cell.whole:
        return partial(cell.set, cell.form.load(data))
    if isinstance(cell, LongCell) or getattr(cell, "form", None) is None:
        value = cell.spec.schema.decode_loaded(data)
        return partial(cell.__setitem__, decoded_key, value) if key else partial(cell.set, value)
    value = cell.form.load(data)

    def write_verbatim() -> None:  # an ordinary write would redact it a second time
        if key:
            cell.encodings[decoded_key] = data
            cell.stage(decoded_key, value)
        else:
            cell.written = data
            cell.live = value
        if not cell.touched:
            cell.touch()

    return write_verbatim


class _Unset:
    """A pseudo-cell that, at commit, resets a field without a default to "never set"."""

    def __init__(self, cell: Any) -> None:
        self.cell = cell
        self.name = cell.name
        self.spec = cell.spec

    def prepare(self) -> None:
        pass

    drop = prepare

    def change(self) -> Change:
        return self.name, NOTHING, UNSET

    def apply(self) -> None:
        cell = self.cell
        cell.note(None, cell.committed if isinstance(cell, PlainCell) else cell.stored)
        cell.clear()
