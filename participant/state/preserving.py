"""Preserves unknown fields of records in an agent's state, such as a dataclass field that newer code added. No I/O.

As in protobuf, unknown fields belong to the decoded object. They stay with it when a turn changes or moves it, and are
deleted with it. But a copy, as from ``dataclasses.replace``, looks like an unrelated new record. So a turn cannot
commit if it both drops a record with an unknown value and writes one of the same class without that field.

An agent switches to `PreservingForm` only when it loads such a field, because that form encodes a whole value for each
change.
"""

# ruff: noqa: ANN401 - values of any declared type, and their committed forms

from __future__ import annotations

import dataclasses
from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from participant.state.encoding.fingerprints import default_key, fingerprint
from participant.state.encoding.model_fields import TYPE, VALUE
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.saved_names import saved_names, stand_in
from participant.state.encoding.schema import Schema, UnknownFieldsError
from participant.state.forms import BlocksForm, WholeForm
from participant.state.keyed_state import KeyedState
from participant.state.long.blocks import Blocks, joined_blocks
from participant.state.long.split import as_blocks
from participant.state.long.values import LongCell
from participant.state.warn_once import warn_once
from protocol.errors import Unsavable

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from participant.state.encoding.serializers import PickleAllowed
    from participant.state.encoding.unknown_fields import UnknownField
    from participant.state.fields import AgentState


def preserve_record_fields(state: AgentState) -> None:
    """Enable preservation for all fields that hold records, since a turn may move a record between fields."""
    if state.record_extras is not None:
        return
    extras = _Extras(state)
    state.record_extras = extras
    for cell in state.cells.values():
        form: Any = getattr(cell, "form", None)
        if type(form) in {WholeForm, BlocksForm} and cell.spec.schema.has_records:
            cell.form = PreservingForm(form, cell.spec.schema, extras)
            if isinstance(cell, LongCell):
                cell.keep_whole()


class _Census:
    """Counts the records and unknown fields in a set of encoded values."""

    def __init__(self) -> None:
        self.records: Counter[tuple[type, frozenset[str], bytes]] = Counter()
        """By class, saved field names and fingerprint."""
        self.unknown: Counter[tuple[type, frozenset[str], str, bytes]] = Counter()
        """By the record's class and keys (for a TypedDict), and the unknown field's name and fingerprint."""

    def add(self, form: PreservingForm, stored: object) -> None:
        if not isinstance(stored, bytes | Blocks):
            return  # not set, or deleted
        data = form.joined(stored)
        value = form.schema.decode_loaded(data)
        for record, fields in _records_in(value, msgspec.msgpack.decode(data)):
            self.records[type(record), frozenset(fields), fingerprint(fields)] += 1
        for record, extras in _extras_in(value, data, form.schema.unknown_fields(data, value)):
            keys = frozenset(record if isinstance(record, dict) else ())
            self.unknown.update((type(record), keys, name, fingerprint(item)) for name, item in extras.items())


class _Extras:
    """The `RecordExtras` of one agent."""

    def __init__(self, state: AgentState) -> None:
        self.state = state
        self.decoded: dict[int, tuple[object, dict[str, Any]]] = {}
        """The records that the turn has decoded, by ``id``, with their unknown fields."""

    def clear(self) -> None:
        self.decoded.clear()
        # Immutable values are cached across turns, so their records would not be decoded again.
        for cell in self.state.cells.values():
            if isinstance(getattr(cell, "form", None), PreservingForm) and not cell.mutable:
                cell.drop()
                if isinstance(cell, KeyedState):
                    cell.live.clear()

    def check_commit(self) -> None:
        before = _Census()
        after = _Census()
        for cell in self.state.touched:
            for form, old, new in _prepared_changes(cell):
                if old != new:
                    before.add(form, old)
                    after.add(form, new)
        written = {(cls, names) for cls, names, _ in after.records - before.records}
        for cls, keys, name, value in before.unknown - after.unknown:
            if default_key(cls.__name__, name, value) in self.state.known_defaults:
                continue
            # All TypedDicts have the class dict, so only common keys relate two of them.
            if any(other is cls and name not in names and (not keys or keys & names) for other, names in written):
                self.state.would_lose_fields = True
                raise Unsavable(
                    self.state.agent_id,
                    name,
                    cls.__name__,
                    "the turn replaces a record that has this field, which its class lacks, so the value would be "
                    "lost. Run code that has the field, or raise state_version, with a migration that deletes it",
                )


def _prepared_changes(cell: Any) -> Iterator[tuple[PreservingForm, object, object]]:
    """The old and new committed forms of a field whose turn is about to commit."""
    form = getattr(cell, "form", None)
    if not isinstance(form, PreservingForm):
        return
    if isinstance(cell, KeyedState):
        for key, prepared in cell.prepared.items():
            yield form, cell.data.get(key), prepared
    else:
        yield form, cell.stored, cell.prepared


class PreservingForm:
    """A `Form` that wraps another, and writes the unknown fields of the records that it has decoded back."""

    def __init__(self, form: Any, schema: Schema, extras: _Extras) -> None:
        self._form = form
        self.schema = schema
        self._extras = extras

    def __getattr__(self, name: str) -> Any:
        return getattr(self._form, name)

    def load(self, stored: bytes | Blocks) -> Any:
        data = self.joined(stored)
        value = self.schema.decode_loaded(data)
        if self._extras.state.in_turn():
            for record, extras in _extras_in(value, data, self.schema.unknown_fields(data, value)):
                self._extras.decoded[id(record)] = (record, extras)
        return value

    def save(self, value: Any, agent: str, path: str) -> Any:
        stored = self._form.save(value, agent, path)
        remembered = self._extras.decoded
        if not remembered:
            return stored
        plain = msgspec.msgpack.decode(self.joined(stored))
        records = [(record, fields) for record, fields in _records_in(value, plain) if id(record) in remembered]
        for record, fields in records:
            for name, item in remembered[id(record)][1].items():
                fields.setdefault(name, item)
        return self._stored(msgspec.msgpack.encode(plain)) if records else stored

    def again(self, value: Any, before: Any, agent: str, path: str) -> Any:
        stored = self.save(value, agent, path)
        return before if self.joined(stored) == self.joined(before) else stored

    # Unknown fields are remembered for one turn, so the next two methods make each turn decode its own working copy.

    def is_form_of(self, stored: Any, value: Any) -> bool:
        return False

    def detach(self, value: Any, stored: Any, before: Any) -> bool:
        return False

    def restore(self, data: bytes, allowed: PickleAllowed | None, agent: str, path: str) -> Any:
        try:
            return self._form.restore(data, allowed, agent, path)
        except UnknownFieldsError:
            self.check(data)
            return self._stored(data)

    def check(self, stored: bytes | Blocks) -> None:
        """Raise `ValueError` if a value has unknown fields that ordinary turns would lose."""
        data = self.joined(stored)
        value = self.schema.decode(data)
        unknown = self.schema.unknown_fields(data, value)
        if not unknown:
            return
        records = list(_extras_in(value, data, unknown))
        if any(field.left_out for field in unknown):
            problem = "The class also has a new field, so this looks like a rename without @saved_as"
        elif sum(len(extras) for _, extras in records) != len(unknown):
            problem = "It cannot be preserved in this kind of container"
        else:
            warn_once(
                f"A saved {self.schema.shown} holds records with the unknown field {unknown[0].name}. It is preserved, "
                "and a turn that would lose it waits. To delete it, raise state_version and add a migration",
                self.schema,
            )
            return
        raise ValueError(
            f"{unknown[0].sentence}. {problem}: run code that has it, or raise state_version, with a migration"
        )

    def joined(self, stored: bytes | Blocks) -> bytes:
        if isinstance(stored, Blocks):
            return b"".join(joined_blocks(stored, is_map=self._form.is_map))
        return stored

    def _stored(self, data: bytes) -> bytes | Blocks:
        return as_blocks(data) if isinstance(self._form, BlocksForm) else data


def _extras_in(value: Any, data: bytes, unknown: Sequence[UnknownField]) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Each record of a decoded value that has unknown fields in `data`, with these fields."""
    names = {field.name for field in unknown}
    if not names:
        return
    for record, fields in _records_in(value, msgspec.msgpack.decode(data)):
        known = _attributes(record)
        extras = {name: item for name, item in fields.items() if name in names and name not in known}
        if extras:
            yield record, extras


def _records_in(value: Any, plain: Any) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Pair each record of a value with the map that encodes it. Sets are skipped, because their order is not stable."""
    if isinstance(plain, dict) and TYPE in plain:
        plain = plain.get(VALUE, plain)
    if isinstance(plain, list) and isinstance(value, list | tuple):
        for item, encoded in zip(value, plain, strict=False):
            yield from _records_in(item, encoded)
    elif isinstance(plain, dict):
        yield value, plain
        attributes = _attributes(value)
        if isinstance(value, dict) and not all(type(key) is str for key in value):
            # Keys such as dates are encoded as something else, but keep their order.
            attributes = dict(zip(plain, value.values(), strict=False))
        for name, item in attributes.items():
            yield from _records_in(item, plain.get(name))


def _attributes(record: Any) -> dict[Any, Any]:
    """The values of a record or a dict, by the names under which they are encoded."""
    if isinstance(record, dict):
        return record
    if is_pydantic(type(record)):
        names = saved_names(type(record))
        return {names.get(name, name): part for name, part in record}
    record = stand_in(record)
    if isinstance(record, msgspec.Struct):
        return {field.encode_name: getattr(record, field.name) for field in msgspec.structs.fields(record)}
    if dataclasses.is_dataclass(record):
        return {field.name: getattr(record, field.name, None) for field in dataclasses.fields(record)}
    return {}
