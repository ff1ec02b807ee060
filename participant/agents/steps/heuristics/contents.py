"""Reads the objects that `participant.agents.steps.heuristics.forms` knows only by their class. No I/O.

Such an object is *data* if it defines ``==`` or is a container written in C, cannot be closed, and can be pickled. Data
counts by its content. Any other object is *unknown*. Its plain attributes prove nothing, since a client has some
that differ in each process. Only adopted turns use them (`participant.legacy.value_digests`).
"""

# ruff: noqa: ANN401 - any values of the program

from __future__ import annotations

import pickle  # noqa: TID251 - only digested, never loaded
from collections import deque
from contextlib import suppress
from datetime import date, datetime
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID  # noqa: TID251 - only its class

from blake3 import blake3

from participant.agents.steps.heuristics.fresh import has_variable
from participant.agents.steps.heuristics.library_types import details_of, may_be_data
from participant.agents.steps.objects import has_only_attributes

if TYPE_CHECKING:
    from collections.abc import Mapping

_DATA_BYTES_MAX: Final = 16 << 20
"""Larger data is unknown. Each step reads it twice, on the event loop."""
_SEARCHED_VALUES_MAX: Final = 500
_SEARCHED_CHARS_MAX: Final = 1000
"""Fresh values are looked for only in the first values of data, and only in short ones."""
_SEARCHED_TYPES: Final = frozenset({str, int, float, date, datetime, UUID})
_ATTRIBUTES_MAX: Final = 12
_VISITED_MAX: Final = 64


class _Digest:
    """A file that keeps only the digest of what is written to it."""

    def __init__(self) -> None:
        self.hasher = blake3()
        self._size = 0

    def write(self, data: bytes) -> None:
        self._size += len(data)
        if self._size > _DATA_BYTES_MAX:
            raise OverflowError
        self.hasher.update(data)


class _StablePickler(pickle.Pickler):
    """Writes the same bytes in each process. Values that may be fresh go to `variables` instead."""

    def __init__(self, file: _Digest) -> None:
        super().__init__(file, protocol=4)
        self.fast = True  # the memo depends on which equal strings are one object
        self.variables: list[str] = []
        self._searched = 0

    def persistent_id(self, value: Any) -> object:
        if type(value) in {set, frozenset}:
            return sorted(map(repr, value))
        if self._searched == _SEARCHED_VALUES_MAX or type(value) not in _SEARCHED_TYPES:
            return None
        self._searched += 1
        text = str(value)
        if len(text) > _SEARCHED_CHARS_MAX or not has_variable(text):
            return None
        self.variables.append(text)
        return type(value).__name__


def data_content(value: Any) -> list[str]:
    """Return the digest of an object that is data, followed by its values that may be fresh. Others have no content."""
    cls: Any = type(value)
    if hasattr(cls, "close") or hasattr(cls, "aclose") or not may_be_data(cls):
        return []
    is_c_container = hasattr(cls, "__len__") and not has_only_attributes(cls)
    if cls.__eq__ is object.__eq__ and not is_c_container:
        return []
    digest = _Digest()
    pickler = _StablePickler(digest)
    try:
        pickler.dump(value)
    except Exception:  # noqa: BLE001 - it is too large, or holds a lock, a socket or a cycle
        return []
    # With 16 bytes, some digests would look like a fresh UUID.
    return [digest.hasher.hexdigest(length=20), *pickler.variables]


def plain_attributes(value: Any, attributes: Mapping[str, object], scalars: tuple[type, ...]) -> dict[str, object]:
    """Return the `scalars` that may tell an unknown object from others of its class, by their paths."""
    details: dict[str, object] = {}
    with suppress(Exception):  # the library's own code
        details = details_of(value)
    pending = deque([*details.items(), *attributes.items()])
    found: dict[str, object] = {}
    for _ in range(_VISITED_MAX):
        if not pending or len(found) == _ATTRIBUTES_MAX:
            break
        path, part = pending.popleft()
        if type(part) is dict:
            items = list(islice(part.items(), _ATTRIBUTES_MAX))
            pending.extend((f"{path}.{key}", item) for key, item in items if type(key) is str)
        elif type(part) is list or type(part) is tuple:
            pending.extend((f"{path}.{index}", item) for index, item in enumerate(part[:_ATTRIBUTES_MAX]))
        elif type(part) is not bool and issubclass(type(part), scalars):
            found.setdefault(path, part)
    return found
