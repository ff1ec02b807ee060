"""Encodes an agent's state for the turn log, and replays logged changes without the agent's class. No I/O.

A logged turn holds only its changes, which are meaningful only on the state that the turn started from: a balance in
euros is not a balance in cents. So the first turn on a state that is in no epoch, because it comes from ``__init__``
or a migration, logs that state too (`committed_state`). Code with another state version applies the changes to the
saved bytes (`OldFields`), and migrates afterwards.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.agents.persistence.migration_turn import OldState
from participant.agents.persistence.migrations import SavedField
from participant.legacy.unions import is_checked
from participant.state.cells import PlainCell
from participant.state.changes import DICT_EDITS, LIST_EDITS, NOTHING, SPLIT_EDITS, UNSET, Change
from participant.state.encoding.schema import ENCODER
from participant.state.forms import apply_edits
from participant.state.keyed_state import KeyedState
from participant.state.long import split
from participant.state.long.blocks import NO_BLOCKS, Blocks, container_header, joined_blocks
from protocol.calls import UNDO_FIELD
from protocol.epochs.contents import decode_keys, decode_value
from protocol.limits import LOGGED_STATE_BYTES_MAX
from protocol.offline.reader import hashable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.agent import Agent

_pairs: Final = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, msgspec.Raw]]).decode


def committed_state(agent: Agent) -> bytes:
    """The encoded `OldState` from before the open turn; empty: it is larger than `LOGGED_STATE_BYTES_MAX`."""
    fields = committed_fields(agent, LOGGED_STATE_BYTES_MAX)
    return b"" if fields is None else msgspec.msgpack.encode(OldState(agent.state_version, fields))


def committed_fields(agent: Agent, bytes_max: float = float("inf")) -> dict[str, SavedField] | None:
    """The encoded fields from before the open turn; None if they have more than `bytes_max`."""
    fields = dict(agent._cc_state.unknown)  # noqa: SLF001 - the agent's state is ours
    remaining = bytes_max - sum(len(segment) for field in fields.values() for segment in field.segments)
    if remaining < 0:
        return None
    for name, cell in agent._cc_cells.items():  # noqa: SLF001 - the agent's state is ours
        pieces = []
        for piece in encoded_pieces(cell):
            remaining -= len(piece)
            if remaining < 0:
                return None
            pieces.append(piece)
        segments = [b"".join(pieces)] if pieces else []
        fields[name] = SavedField(cell.shape, cell.serializer, segments, checked=is_checked(cell))
    return fields


def encoded_pieces(cell: Any) -> Iterator[bytes]:  # noqa: ANN401 - any cell
    """Yield a field's encoding as one segment, in pieces. Yields nothing if the field was never set."""
    if isinstance(cell, KeyedState):
        yield container_header(len(cell.data), is_map=False)
        for key, stored in cell.data.items():
            yield b"\x92" + cell.key_schema.write(key)
            yield ENCODER.encode(stored) if cell.form is None else bytes(cell.form.logged(stored, ()))
    elif isinstance(cell, PlainCell):
        if isinstance(cell.committed, int | float | str | bytes):
            yield ENCODER.encode(cell.committed)
    elif isinstance(cell.stored, Blocks):
        yield from joined_blocks(cell.stored, is_map=cell.form.is_map)
    elif isinstance(cell.stored, split.Split | bytes):
        yield split.joined(cell.stored)


class OldFields:
    """Saved fields, while the changes of logged turns are applied to them."""

    def __init__(self, state: OldState) -> None:
        self._state = state
        self._values: dict[str, tuple[bytes | Blocks | split.Split, bool]] = {}
        """The changed value fields: the value, and whether its blocks are maps."""
        self._keyed: dict[str, dict[object, bytes]] = {}
        """The changed keyed fields: each key with its encoded key-value pair."""

    def apply(self, change: Change) -> None:
        """Apply one logged change. Raises `KeyError` for an unknown field, and passes decoding errors on."""
        name, payload, how = change
        if name == UNDO_FIELD and name not in self._state.fields:
            return
        field = self._state.fields[name]
        if field.shape == "keyed":
            if name not in self._keyed:
                self._keyed[name] = {}
                self._change_keys(name, field.segments, field.removed)
            self._change_keys(name, [bytes(payload)], b"" if how == NOTHING else bytes(how))
        elif how == UNSET:
            self._values.pop(name, None)
            self._state.fields[name] = field._replace(segments=[])
        elif how == NOTHING:
            pickled = field.serializer == "cloudpickle"
            self._values[name] = msgspec.msgpack.decode(payload, type=bytes) if pickled else bytes(payload), False
        else:
            before = self._values[name][0] if name in self._values else b"".join(field.segments) or NO_BLOCKS
            if how == SPLIT_EDITS:
                self._values[name] = split.replayed(payload, before), True
                return
            is_map = {bytes(LIST_EDITS): False, bytes(DICT_EDITS): True}[bytes(how)]
            blocks = before if isinstance(before, Blocks) else split.as_blocks(split.joined(before))
            self._values[name] = apply_edits(payload, blocks, is_map=is_map), is_map

    def put(self, name: str, encoded: bytes) -> None:
        """Set the whole value of a `value` field, which may be new. A class that lacks it preserves it."""
        self._state.fields.setdefault(name, SavedField("value", "msgpack", [], preserved=True, checked=True))
        self._values[name] = encoded, False

    def _change_keys(self, name: str, segments: list[bytes], removed: bytes) -> None:
        pairs = self._keyed[name]
        for segment in segments:
            for key, value in _pairs(segment):
                pairs[hashable(decode_value(bytes(key), name))] = b"".join((b"\x92", key, value))
        for removed_key in decode_keys(removed, name):
            pairs.pop(hashable(removed_key), None)

    def state(self) -> OldState:
        """The state with all changes applied so far."""
        fields = dict(self._state.fields)
        for name, pairs in self._keyed.items():
            segment = b"".join((container_header(len(pairs), is_map=False), *pairs.values()))
            fields[name] = fields[name]._replace(segments=[segment], removed=b"")
        for name, (value, is_map) in self._values.items():
            data = b"".join(joined_blocks(value, is_map=is_map)) if isinstance(value, Blocks) else split.joined(value)
            fields[name] = fields[name]._replace(segments=[data])
        return OldState(self._state.version, fields)
