"""Codecs between a non-scalar state value and its *committed form*, the immutable encoding kept between turns.

Each field uses one of these:
    * `WholeForm`: the value's msgpack bytes. `ArrayForm` is a variant that compares arrays faster.
    * `BlocksForm`: for a `value` declared as list or dict (`participant.state.long.blocks`). An unchanged block keeps
      its bytes *and* its identity, so it is neither logged nor written in an epoch.
    * `PickleForm`: cloudpickle, opt-in per agent.

`RedactedForm` wraps a form for a field with ``redact=``. The hook runs before the commit, not when an epoch is written,
so the secret never reaches the turn log either, and the next turn sees what a restore would give it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final, Literal, Protocol, cast

import msgspec

from participant.state.encoding.schema import ENCODER, Kind, Schema, check_size, type_name
from participant.state.encoding.serializers import (
    PickleAllowed,
    is_of_this_python,
    is_script_class,
    pickle_bytes,
    unpickle,
    unpickle_own,
)
from participant.state.long.blocks import BLOCK_BYTES, BLOCK_ITEMS, NO_BLOCKS, Blocks, joined_blocks, size_of
from participant.state.long.blocks import container_header as container_header  # noqa: PLC0414 - for all that write msgpack by hand
from participant.state.long.edits import Edit, edited, edits_between
from protocol.errors import Unsavable
from protocol.values import arrays

_decode_change: Final = msgspec.msgpack.Decoder(tuple[int | None, msgspec.Raw]).decode
_decode_edits: Final = msgspec.msgpack.Decoder(list[Edit]).decode
_decode_blocks: Final = msgspec.msgpack.Decoder(list[tuple[int, bytes]]).decode

BLOCK_ITEMS_MIN: Final = 4


class Form(Protocol):
    """The committed form of one field's values. Committed forms are immutable and compare by content."""

    mutable: bool
    """Whether values can change in place, so that a commit must re-encode those that were read."""
    serializer: Literal["msgpack", "cloudpickle"]
    is_map: bool
    """Blocks are maps, not arrays."""

    def save(self, value: Any, agent: str, path: str) -> Any:  # noqa: ANN401 - any value, any form
        """The committed form of a value; raises `Unsavable`."""
        ...

    def again(self, value: Any, before: Any, agent: str, path: str) -> Any:  # noqa: ANN401 - any value, any form
        """Re-encode a value that may have changed in place since it was encoded as `before`."""
        ...

    def is_form_of(self, stored: Any, value: Any) -> bool:  # noqa: ANN401 - any value, any form
        """Whether `value` matches `stored`. May return False if checking is too expensive."""
        ...

    def detach(self, value: Any, stored: Any, before: Any) -> bool:  # noqa: ANN401 - any value, any form
        """Replace the parts of `value` that changed between `before` and `stored` with unshared copies.

        Returns:
            True on success. Otherwise the caller must `load` a new value.
        """
        ...

    def load(self, stored: Any) -> Any:  # noqa: ANN401 - any value, any form
        """Decode a committed form into a new value."""
        ...

    def restore(self, data: bytes, allowed: PickleAllowed | None, agent: str, path: str) -> Any:  # noqa: ANN401 - any form
        """Validate snapshot bytes and return their committed form. Raises decoding errors or `Unsavable`."""
        ...

    def logged(self, stored: Any, before: Any) -> msgspec.Raw:  # noqa: ANN401 - any form
        """Encode a change for the turn log. `before` is the previous committed form, or ``()``."""
        ...

    def replayed(
        self,
        payload: msgspec.Raw,
        before: Any,  # noqa: ANN401 - any form
        allowed: PickleAllowed | None,
        agent: str,
        path: str,
    ) -> Any:  # noqa: ANN401 - any form
        """Apply a payload from `logged` and return the new committed form. Raises like `restore`."""
        ...

    def check(self, stored: Any) -> None:  # noqa: ANN401 - any form
        """Validate a replayed form against the current classes. Raises like `restore`."""
        ...


class WholeForm:
    """msgpack bytes of the value."""

    serializer: Literal["msgpack", "cloudpickle"] = "msgpack"
    is_map = False

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self.mutable = schema.kind is Kind.MUTABLE
        self.load = schema.decode_loaded

    def save(self, value: Any, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
        return self._schema.encode(value, agent, path)

    def again(self, value: Any, before: bytes, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
        if encoding_of(value, self._schema.to_plain) == before and self._schema.passes_fast_check(value):
            return before
        data = self._schema.encode(value, agent, path)
        return before if data == before else data

    def is_form_of(self, stored: bytes, value: Any) -> bool:  # noqa: ANN401 - of the declared type
        return encoding_of(value, self._schema.to_compare) == stored

    def detach(self, value: Any, stored: bytes, before: bytes) -> bool:  # noqa: ANN401 - of the declared type
        return False

    def restore(self, data: bytes, allowed: PickleAllowed | None, agent: str, path: str) -> bytes:
        """See `Form`. The bytes are kept as they are: an older schema's encoding stays until its value changes."""
        self._schema.load(data)
        return data

    def logged(self, stored: bytes, before: Any) -> msgspec.Raw:  # noqa: ANN401 - bytes or ()
        return msgspec.Raw(stored)

    def replayed(
        self,
        payload: msgspec.Raw,
        before: Any,  # noqa: ANN401 - bytes or ()
        allowed: PickleAllowed | None,
        agent: str,
        path: str,
    ) -> bytes:
        """See `Form`. `check` follows when all is replayed."""
        return bytes(payload)

    def check(self, stored: bytes) -> None:
        self._schema.load(stored)


class ArrayForm(WholeForm):
    """Stores one array and compares it in place. Otherwise each turn that reads it would copy it four times."""

    def again(self, value: Any, before: bytes, agent: str, path: str) -> bytes:  # noqa: ANN401 - an array
        return before if self.is_form_of(before, value) else self.save(value, agent, path)

    def is_form_of(self, stored: bytes, value: Any) -> bool:  # noqa: ANN401 - an array
        try:
            header, elements = arrays.parts(value)
        except TypeError:
            return False
        return stored.startswith(header, stored.index(arrays.MARK)) and stored.endswith(elements)


def whole_form(schema: Schema) -> WholeForm:
    """The form for values of this type that are kept in one piece."""
    return ArrayForm(schema) if arrays.library_of(schema.declared) else WholeForm(schema)


class BlocksForm:
    """Stores a list or dict as `Blocks`. An empty value has no blocks."""

    serializer: Literal["msgpack", "cloudpickle"] = "msgpack"
    mutable = True

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._cls = schema.container
        assert self._cls is not None
        self.is_map = self._cls is dict

    @staticmethod
    def fits(schema: Schema) -> bool:
        """Whether values of this type can be split into blocks."""
        return schema.container is not None

    def save(self, value: Any, agent: str, path: str) -> Blocks:  # noqa: ANN401 - of the declared type
        return self.again(value, NO_BLOCKS, agent, path)

    def again(self, value: Any, before: Blocks, agent: str, path: str) -> Blocks:  # noqa: ANN401
        if type(value) is not self._cls:
            self._schema.encode(value, agent, path)  # raises a descriptive error
        blocks: list[bytes] = []
        known = len(before)
        sure = known > 0 and self._schema.passes_fast_check(value)
        for index, items in enumerate(_cut(value, self._items_per_block(value, before))):
            if sure and index < known and encoding_of(items, self._schema.to_compare) == before[index]:
                blocks.append(before[index])
                continue
            try:
                data = self._schema.encode(items, agent, path)
            except Unsavable:
                self._schema.encode(value, agent, path)  # raises with a path relative to the whole value
                raise
            blocks.append(before[index] if index < known and data == before[index] else data)
        if len(blocks) == known and all(map(_same, blocks, before, strict=False)):
            return before
        check_size(value, sum(map(len, blocks)), agent, path)
        return Blocks(blocks)

    def is_form_of(self, stored: Blocks, value: Any) -> bool:  # noqa: ANN401 - of the declared type
        return type(value) is self._cls and encoding_of(value, self._schema.to_compare) == b"".join(
            joined_blocks(stored, is_map=self.is_map)
        )

    def detach(self, value: Any, stored: Blocks, before: Blocks) -> bool:  # noqa: ANN401
        """See `Form`: an append to a long list costs the decoding of one block."""
        working: Any = value
        if type(value) is not self._cls:
            return False
        known = len(before)
        new = [index for index, block in enumerate(stored) if index >= known or block is not before[index]]
        if 2 * len(new) > len(stored):
            return False
        per_block = size_of(stored[0])[0]
        for index in new:
            copies = self._schema.decode_loaded(stored[index])
            if self.is_map:
                working.update(copies)
            else:
                working[index * per_block : index * per_block + len(copies)] = copies
        return True

    def _items_per_block(self, value: Any, before: Blocks) -> int:  # noqa: ANN401 - a list or dict
        """Keep the previous block size so that boundaries stay stable, or estimate one if there was no full block."""
        if len(before) > 1:
            return max(BLOCK_ITEMS_MIN, size_of(before[0])[0], size_of(before[1])[0])
        sample = next(_cut(value, BLOCK_ITEMS), None)
        size = len(encoding_of(sample, self._schema.to_compare) or b"") if sample else 0
        return max(BLOCK_ITEMS_MIN, min(BLOCK_ITEMS, len(sample or ()) * BLOCK_BYTES // max(size, 1)))

    def load(self, stored: Blocks) -> Any:  # noqa: ANN401 - of the declared type
        return self._schema.decode_loaded(b"".join(joined_blocks(stored, is_map=self.is_map)))

    def restore(self, data: bytes, allowed: PickleAllowed | None, agent: str, path: str) -> Blocks:
        return self.again(self._schema.load(data), NO_BLOCKS, agent, path)

    def logged(self, stored: Blocks, before: Blocks) -> msgspec.Raw:
        return msgspec.Raw(ENCODER.encode((None, edits_between(before, stored, is_map=self.is_map))))

    def replayed(
        self,
        payload: msgspec.Raw,
        before: Blocks,
        allowed: PickleAllowed | None,
        agent: str,
        path: str,
    ) -> Blocks:
        return apply_edits(payload, before or NO_BLOCKS, is_map=self.is_map)

    def check(self, stored: Blocks) -> None:
        for block in stored:
            self._schema.load(block)


def apply_edits(payload: msgspec.Raw, before: Blocks, *, is_map: bool) -> Blocks:
    """Apply what `BlocksForm.logged` gave. Raises `msgspec.DecodeError`."""
    count, changed = _decode_change(payload)
    if count is None:
        return edited(before, _decode_edits(changed), is_map=is_map)
    # Older builds logged the number of blocks, and those that had changed.
    blocks: list[bytes | None] = [*before[:count], *([None] * (count - len(before)))]
    for index, block in _decode_blocks(changed):
        blocks[index] = block
    if None in blocks:
        raise msgspec.DecodeError(f"block {blocks.index(None)} is missing from the log")
    return Blocks(cast("list[bytes]", blocks))


class PickleForm:
    """cloudpickle bytes. Each turn pickles what it touched: slow, and not the same bytes in two processes."""

    serializer: Literal["msgpack", "cloudpickle"] = "cloudpickle"
    is_map = False
    mutable = True

    def __init__(self, declared: Any) -> None:  # noqa: ANN401 - a type form
        self._cls = declared if isinstance(declared, type) and declared not in {Any, float} else object

    def save(self, value: Any, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
        is_of_script = is_script_class(self._cls)
        if is_of_script and type(value) is not self._cls and _is_copy_of(type(value), self._cls):
            with suppress(TypeError):  # their layouts differ
                value.__class__ = self._cls  # a stored pickle has brought its own copy of the class
        if not isinstance(value, self._cls):
            raise Unsavable(agent, path, type_name(value), f"the declared type is {self._cls.__qualname__}")
        try:
            data = pickle_bytes(value, names_script_classes=is_of_script)
        except Exception as error:  # noqa: BLE001 - a user's __reduce__ may raise anything
            raise Unsavable(agent, path, type_name(value), f"cloudpickle cannot serialize it: {error}") from None
        return check_size(data, len(data), agent, path)

    def again(self, value: Any, before: bytes, agent: str, path: str) -> bytes:  # noqa: ANN401 - of the declared type
        data = self.save(value, agent, path)
        return before if data == before else data

    def is_form_of(self, stored: bytes, value: Any) -> bool:  # noqa: ANN401 - of the declared type
        """Always False, since equal objects may pickle to different bytes."""
        return False

    def detach(self, value: Any, stored: bytes, before: bytes) -> bool:  # noqa: ANN401 - of the declared type
        return False

    def load(self, stored: bytes) -> Any:  # noqa: ANN401 - of the declared type
        """See `Form`. The bytes were made by this process."""
        return unpickle_own(stored)

    def restore(self, data: bytes, allowed: PickleAllowed | None, agent: str, path: str) -> bytes:
        if allowed is None:
            raise Unsavable(agent, path, "cloudpickle", "loading it runs code, so it requires allow_cloudpickle=True")
        return self.save(unpickle(data, allowed, f"agent {agent}: {path}"), agent, path)

    def logged(self, stored: bytes, before: Any) -> msgspec.Raw:  # noqa: ANN401 - bytes or ()
        return msgspec.Raw(ENCODER.encode(stored))

    def replayed(
        self,
        payload: msgspec.Raw,
        before: Any,  # noqa: ANN401 - bytes or ()
        allowed: PickleAllowed | None,
        agent: str,
        path: str,
    ) -> bytes:
        """See `Form`. A pickle of this Python is only unpickled when it is read, in a process that was allowed to."""
        if allowed is None:
            raise Unsavable(agent, path, "cloudpickle", "loading it runs code, so it requires allow_cloudpickle=True")
        data = msgspec.msgpack.decode(payload, type=bytes)
        return data if is_of_this_python(data) else self.restore(data, allowed, agent, path)

    def check(self, stored: bytes) -> None:
        """Do nothing, since validating a pickle would run its code."""


def _is_copy_of(cls: type, declared: type) -> bool:
    return (cls.__module__, cls.__qualname__) == (declared.__module__, declared.__qualname__)


def encoding_of(value: Any, named: Callable[[Any], Any]) -> bytes | None:  # noqa: ANN401 - anything
    """Encode a value after tagging it with `named`. Return None on failure, which the full check then reports."""
    try:
        return ENCODER.encode(named(value))
    except Exception:  # noqa: BLE001 - a pydantic model's own code may raise anything
        return None


def _cut(value: Any, items: int) -> Iterator[Any]:  # noqa: ANN401 - a list or dict
    if isinstance(value, dict):
        pairs = iter(value.items())
        while part := dict(islice(pairs, items)):
            yield part
        return
    for start in range(0, len(value), items):
        yield value[start : start + items]


def _same(one: bytes, other: bytes) -> bool:
    return one is other


class RedactedForm:
    """Wraps a whole-value `Form` and applies a field's ``redact`` hook before saving."""

    def __init__(self, form: Form, redact: Callable[[Any], Any]) -> None:
        self._form = form
        self._redact = redact

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - the rest of `Form`
        return getattr(self._form, name)

    def save(self, value: object, agent: str, path: str) -> object:
        return self._redacted(self._form.save(value, agent, path), agent, path)

    def again(self, value: object, before: object, agent: str, path: str) -> object:
        stored = self._form.again(value, before, agent, path)
        return before if stored is before else self._redacted(stored, agent, path)

    def _redacted(self, stored: object, agent: str, path: str) -> object:
        copy = self._form.load(stored)  # the hook may change it, and the turn still needs its own
        try:
            redacted = self._redact(copy)
        except Exception as error:  # noqa: BLE001 - the user's code; its message may quote the secret
            raise Unsavable(agent, path, type_name(copy), f"its redact function raised {type_name(error)}") from None
        return self._form.save(redacted, agent, f"redacted {path}")
