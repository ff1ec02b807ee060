"""Moves a store: all its objects as they are stored, also encrypted ones and those of an epoch that is still open.

Until the copy is whole, its ``format.json`` says so. Nobody can write to such a store, and only in such a store does a move delete
anything. So a move may be killed and made again, and it cannot harm a backup or a cluster that it is pointed at by mistake.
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


def described(store: ObjectStore) -> dict[str, Any]:
    """Its ``format.json``; empty: it has none."""
    try:
        return msgspec.json.decode(store.get(FORMAT_KEY, size_max=4 * KIB), type=dict[str, Any])
    except ObjectMissing:
        return {}


def mark(store: ObjectStore, **notes: str) -> None:
    """Write notes into ``format.json``; "" takes one out. Earlier versions would overlook them, so they are kept out."""
    store.replace(FORMAT_KEY, _with(described(store), **notes))


def is_filling(store: ObjectStore) -> bool:
    """Whether a move has begun to copy into it, and has not finished."""
    return described(store).get("closed") == _FILLING


def mirror(source: ObjectStore, target: ObjectStore, progress: Callable[[int, int], None]) -> None:
    """Make `target` equal to `source`. If that is in use meanwhile, the next call copies what has changed.

    Raises:
        Refused: `target` has something else than an unfinished copy of `source`.
    """
    ours, theirs, wanted, there = described(source), described(target), _objects(source), _objects(target)
    if not ours or is_filling(source):
        raise Refused("incomplete", f"{source.url} {_FILLING if ours else 'has no store of this cluster'}")
    filling = _with(ours, closed=_FILLING, move="", ledger_in="", store_in="")
    is_unused = is_filling(target) or ("closed" in theirs and not there)
    if not there and not theirs:
        probe(target)
        target.put(FORMAT_KEY, filling)
    elif not is_unused or theirs.get("identity") != ours.get("identity"):
        raise Refused("exists", f"{target.url} holds a cluster {ours['cluster']} already: name an empty place")
    # But for the copy of the ledger, an object changes only with its size, or with the key that encrypts it.
    same_key = ours.get("key") == theirs.get("key")
    kept = {key for key, size in there.items() if same_key and wanted.get(key) == size and key != LEDGER_KEY}
    for key in sorted(there.keys() - kept):
        target.delete(key)
    target.replace(FORMAT_KEY, filling)
    missing = sorted(wanted.keys() - kept)
    for done, key in enumerate(missing):
        progress(done, len(missing))
        with suppress(ObjectMissing):  # the collector has deleted it
            target.put(key, source.get(key, size_max=PACK_OBJECT_BYTES_MAX))


def demand_equal(source: ObjectStore, target: ObjectStore) -> None:
    """Raise `Refused` unless both list the same objects."""
    if other := _objects(source).items() ^ _objects(target).items():
        raise Refused("in-use", f"{min(other)[0]} has changed in {source.url}: end all that uses it, and move again")


def _objects(store: ObjectStore) -> dict[str, int]:
    return {key: size for key, size in list_sizes(store, "") if not key.startswith((FORMAT_KEY, PROBES_PREFIX))}


def _with(document: dict[str, Any], **notes: str) -> bytes:
    return canonical_json({name: each for name, each in (document | notes | {"format": DATA_FORMAT}).items() if each})
