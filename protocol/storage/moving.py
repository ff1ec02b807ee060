"""Moves a store by copying all objects verbatim, including encrypted ones and those of open epochs.

Until the copy is complete, its ``format.json`` marks it as closed for writing, and a move deletes objects only from a
store marked that way. A move can thus be killed and repeated, and cannot harm a backup or cluster that it is pointed at
by mistake.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from protocol.data_format import DATA_FORMAT
from protocol.epochs.digests import FORMAT_KEY, LEDGER_KEY
from protocol.epochs.documents import canonical_json
from protocol.errors import ObjectMissing, Refused
from protocol.limits import KIB, PACK_OBJECT_BYTES_MAX
from protocol.storage.listing import list_sizes
from protocol.storage.probe import PROBES_PREFIX, probe

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.ports import ObjectStore

_FILLING: Final = "is not whole yet: run the move to it again"
"""Stored in ``format.json`` and compared, so the wording must not change."""


def read_format(store: ObjectStore) -> dict[str, Any]:
    """Return the store's ``format.json``, or an empty dict if it has none."""
    try:
        return msgspec.json.decode(store.get(FORMAT_KEY, size_max=4 * KIB), type=dict[str, Any])
    except ObjectMissing:
        return {}


def mark(store: ObjectStore, **notes: str) -> None:
    """Set fields in ``format.json`` ("" removes one).

    Also raises the format, since older releases would ignore them.
    """
    store.replace(FORMAT_KEY, _with(read_format(store), **notes))


def is_filling(store: ObjectStore) -> bool:
    """Whether a move has begun to copy into it, and has not finished."""
    return read_format(store).get("closed") == _FILLING


def mirror(source: ObjectStore, target: ObjectStore, progress: Callable[[int, int], None]) -> None:
    """Make `target` equal to `source`. If the source changes meanwhile, the next call copies the difference.

    Raises:
        Refused: `target` has something else than an unfinished copy of `source`.
    """
    source_format = read_format(source)
    target_format = read_format(target)
    source_objects = _objects(source)
    target_objects = _objects(target)
    if not source_format or is_filling(source):
        raise Refused("incomplete", f"{source.url} {_FILLING if source_format else 'has no store of this cluster'}")
    filling = _with(source_format, closed=_FILLING, move="", ledger_in="", store_in="")
    is_unused = is_filling(target) or ("closed" in target_format and not target_objects)
    if not target_objects and not target_format:
        probe(target)
        target.put(FORMAT_KEY, filling)
    elif not is_unused or target_format.get("identity") != source_format.get("identity"):
        raise Refused(
            "exists", f"{target.url} holds a cluster {source_format['cluster']} already: choose an empty store"
        )
    # Except for the ledger copy, an object changes only if its size or its encryption key does.
    same_key = source_format.get("key") == target_format.get("key")
    kept = {
        key
        for key, size in target_objects.items()
        if same_key and source_objects.get(key) == size and key != LEDGER_KEY
    }
    for key in sorted(target_objects.keys() - kept):
        target.delete(key)
    target.replace(FORMAT_KEY, filling)
    missing = sorted(source_objects.keys() - kept)
    for done, key in enumerate(missing):
        progress(done, len(missing))
        with suppress(ObjectMissing):  # the collector has deleted it
            target.put(key, source.get(key, size_max=PACK_OBJECT_BYTES_MAX))


def require_equal(source: ObjectStore, target: ObjectStore) -> None:
    """Raise `Refused` unless both list the same objects."""
    if other := _objects(source).items() ^ _objects(target).items():
        raise Refused(
            "in-use", f"{min(other)[0]} has changed in {source.url}: stop everything that uses it, and move again"
        )


def _objects(store: ObjectStore) -> dict[str, int]:
    return {key: size for key, size in list_sizes(store, "") if not key.startswith((FORMAT_KEY, PROBES_PREFIX))}


def _with(document: dict[str, Any], **notes: str) -> bytes:
    return canonical_json(
        {name: value for name, value in (document | notes | {"format": DATA_FORMAT}).items() if value}
    )
