"""Detects any change to state values by comparing their whole contents. No I/O.

Values are encoded as msgpack without validation, which is several times as fast as a walk in Python. The encoder only
collects the objects that it does not know, such as pydantic's models, and their contents are encoded in a further
*round*. A hook in Python would let another thread resize a list while the encoder is reading it.
"""

from __future__ import annotations

import dataclasses
import enum
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from blake3 import blake3

from participant.state.encoding.models import is_pydantic
from participant.state.encoding.protobuf import is_protobuf
from participant.state.long.blocks import container_header
from participant.state.reachable import reachable_from
from protocol.values import arrays

if TYPE_CHECKING:
    from participant.state.history import Cell

_HASHED: Final = frozenset({str, bytes, bool, type(None), FunctionType, ModuleType})
_BATCHES_MAX: Final = 16
"""More batches are merged, since each costs a few microseconds per check."""


class _Batch(NamedTuple):
    """Values that are encoded in one call."""

    values: list[object]
    fingerprint: object


class ContentWatch:
    """Remembers the contents of a growing set of values.

    Args:
        values: The first values.
        pickled: Whether the values are saved with cloudpickle, so that the attributes of any object count.
        may_cycle: Whether the values may have cycles although they are not pickled.
        with_classes: Also compare the classes of records, since members of a union may have equal fields.
    """

    __slots__ = ("_batches", "_ids", "_may_cycle", "_pickled", "_with_classes")

    def __init__(
        self, values: Iterable[object], *, pickled: bool = False, may_cycle: bool = False, with_classes: bool = False
    ) -> None:
        self._pickled = pickled
        self._may_cycle = may_cycle
        self._with_classes = with_classes
        self._ids: set[int] = set()
        self._batches: dict[int, _Batch] = {}
        """By ``id``. Batches are replaced one by one, so that none is lost that a step's thread adds meanwhile."""
        self.add(values)

    def add(self, values: Iterable[object]) -> None:
        """Watch these values too. Those that are watched already keep their baseline."""
        if new := [value for value in values if id(value) not in self._ids]:
            self._replace([], _Batch(new, self._fingerprint(new)))
            self._ids.update(map(id, new))

    def unchanged(self) -> bool:
        """Whether all values still have the contents of their baseline."""
        batches = list(self._batches.values())
        # Merging comes first, so that the new baseline cannot hide a change by another thread.
        merged = self._merged(batches) if len(batches) > _BATCHES_MAX else None
        if any(self._fingerprint(batch.values) != batch.fingerprint for batch in batches):
            return False
        if merged is not None:
            self._replace(batches, merged)
        return True

    def renewed(self) -> ContentWatch:
        """Make the present contents the baseline, and return this watch."""
        batches = list(self._batches.values())
        self._replace(batches, self._merged(batches))
        return self

    def _merged(self, batches: list[_Batch]) -> _Batch:
        values = list({id(value): value for batch in batches for value in batch.values}.values())
        return _Batch(values, self._fingerprint(values))

    def _replace(self, old: list[_Batch], new: _Batch) -> None:
        self._batches[id(new)] = new
        for batch in old:
            self._batches.pop(id(batch), None)

    def _fingerprint(self, values: list[object]) -> object:
        digest = blake3()
        for data in encoded_rounds(values, pickled=self._pickled, may_cycle=self._may_cycle):
            digest.update(data)
        if self._with_classes:
            # Whether a record's attributes are in a dict of their own depends on how it has been read.
            return digest.digest(), [cls for cls in map(type, reachable_from(values)) if cls is not dict]
        return digest.digest()


def content_watch(cell: Cell, *values: object) -> ContentWatch:
    """Watch values of this field, or parts of them."""
    return ContentWatch(values, pickled=cell.is_pickled, with_classes=cell.spec.has_union)


def encoded_rounds(values: list[object], *, pickled: bool, may_cycle: bool = False) -> Iterator[bytes | memoryview]:
    """Encode the contents of values. Each round of a part occurs within some round of the value that contains it."""
    if pickled or may_cycle:
        return _walked_rounds(values, pickled=pickled)
    return _msgpack_rounds(values)


def _msgpack_rounds(values: list[object]) -> Iterator[bytes | memoryview]:
    seen: dict[int, object] = {}
    while values:
        unknown: list[Any] = []
        try:
            data = msgspec.msgpack.encode(values, enc_hook=unknown.append)
        except ValueError, TypeError, OverflowError, RecursionError, AttributeError:
            yield from _walked_rounds(values, pickled=False)  # the turn may still make the value savable
            return
        yield memoryview(data)[len(container_header(len(values), is_map=False)) :]
        if not unknown:
            return
        classes = list(map(type, unknown))
        yield array("Q", map(id, classes)).tobytes()
        readers = {cls: _contents_reader(cls, pickled=False) for cls in set(classes)}
        new = {id(part): part for part in unknown if id(part) not in seen}
        seen |= new
        values = [_read(readers[type(part)], part) for part in new.values()]


def _walked_rounds(values: list[Any], *, pickled: bool) -> Iterator[bytes]:
    """Describe any graph of objects, one level per round. This is slower, but visits each object only once."""
    seen: dict[int, object] = {}
    while values:
        numbers = array("q")
        parts: list[Any] = []
        for value in values:
            cls = type(value)
            numbers.append(id(cls))
            if cls is int:
                numbers.append(hash(hex(value)))  # -1 and -2 have the same hash
            elif cls is float:
                numbers.append(hash(value.hex()))
            elif cls in _HASHED or isinstance(value, type | enum.Enum):
                numbers.append(hash(value))
            elif id(value) not in seen:
                seen[id(value)] = value
                inner = _parts_of(value, pickled=pickled)
                numbers.append(len(inner))
                parts += inner
        yield numbers.tobytes()
        values = parts


def _parts_of(value: Any, *, pickled: bool) -> list[object]:  # noqa: ANN401 - any value
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, list | tuple | set | frozenset):
        return list(value)
    return [_read(_contents_reader(value.__class__, pickled=pickled), value)]


def _read(reader: Callable[[Any], object], part: object) -> object:
    try:
        return reader(part)
    except Exception:  # noqa: BLE001 - it cannot be saved, which the commit reports if it is still in the state
        return None


@lru_cache(1024)
def _contents_reader(cls: Any, *, pickled: bool) -> Callable[[Any], object]:  # noqa: ANN401 - any class
    """The function that turns an instance into data that the encoder knows."""
    if is_pydantic(cls):
        has_more = cls.__private_attributes__ or cls.model_config.get("extra") == "allow"
        return partial(_model_contents if has_more else _model_fields, tuple(cls.model_fields))
    if arrays.library_of(cls):
        return _array_contents
    if is_protobuf(cls):
        return lambda message: message.SerializeToString()
    if issubclass(cls, deque):
        return list
    if cls is bytearray:
        return bytes
    if issubclass(cls, msgspec.Struct):
        return msgspec.structs.astuple
    if dataclasses.is_dataclass(cls) and not (pickled and cls.__getstate__ is not object.__getstate__):
        names = [field.name for field in dataclasses.fields(cls)]
        return lambda record: [getattr(record, name, None) for name in names]
    if pickled:
        return _pickled_contents
    # Values such as paths hash by content. Others, such as a client in an excluded field, are not saved.
    return hash


def _model_fields(names: tuple[str, ...], model: Any) -> object:  # noqa: ANN401 - a pydantic model
    fields = vars(model)
    if len(fields) > len(names):  # a cached property is not state
        fields = {name: item for name, item in fields.copy().items() if name in names}
    return fields


def _model_contents(names: tuple[str, ...], model: Any) -> object:  # noqa: ANN401 - a pydantic model
    return _model_fields(names, model), model.__pydantic_extra__, model.__pydantic_private__


def _array_contents(value: object) -> object:
    header, elements = arrays.parts(value)
    return header, blake3(elements).digest()


def _pickled_contents(part: object) -> object:
    return [list(piece) if isinstance(piece, Iterator) else piece for piece in part.__reduce_ex__(4)]
