"""Conformance checks of the `ObjectStore` contract. ``cleancut store test URL`` runs them on any store.

Each check gets an empty store and raises `AssertionError` on a violation. None can test durability across a power
failure.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from protocol.errors import ObjectConflict, ObjectCorrupt, ObjectMissing, StoreError
from protocol.ports import ObjectStore, PutResult
from protocol.storage.listing import list_sizes

CHECKS: Final[dict[str, Callable[[ObjectStore], None]]] = {}
"""Description -> check. The description is derived from the function's name."""
_KEY: Final = "packs/ab/abcdef"
_LARGE: Final = 5_120_000
_RACERS: Final = 4
_ILLEGAL_KEYS: Final[tuple[Any, ...]] = (
    "", "/", "..", "../x", "a/../b", "a//b", "a/", "/a", "./a", "a/.", ".hidden", "a/.tmp-1-2", "a\0b", "A/b",
    "a b", "a\\b", "a\nb", "é", "a\u202eb", "~", "-rf", "x" * 300, "/".join(["a"] * 300), "con:", None, 7, b"bytes",
)  # fmt: skip
_ILLEGAL_PREFIXES: Final[tuple[Any, ...]] = ("..", "/", "a//", ".tmp", "A", "a/../", None)


def _check(function: Callable[[ObjectStore], None]) -> Callable[[ObjectStore], None]:
    CHECKS[function.__name__.replace("_", " ").strip()] = function
    return function


def _equal(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"{what}: expected {expected!r:.100}, found {found!r:.100}")


def _fails(what: str, kind: type[StoreError], call: Callable[[], object]) -> StoreError:
    try:
        found = call()
    except kind as error:
        return error
    raise AssertionError(f"{what}: expected {kind.__name__}, found {found!r:.100}")


def _rounds() -> Iterator[int]:
    """As many tries of a race as fit into half a second, and at least one."""
    enough = time.monotonic() + 0.5
    return (attempt for attempt in range(100) if not attempt or time.monotonic() < enough)


def _get(store: ObjectStore, key: str = _KEY) -> bytes:
    return store.get(key, size_max=_LARGE)


def _reads(store: ObjectStore, key: str) -> list[Callable[[], object]]:
    return [partial(_get, store, key), partial(store.size, key), *(partial(store.get_range, key, 0, n) for n in (0, 1))]


@_check
def _what_was_put_is_read_at_once(store: ObjectStore) -> None:
    for data in (b"data", b"", bytes(range(256)) * (_LARGE // 256)):
        key = f"a/{len(data)}"
        _equal("put", store.put(key, data), PutResult.CREATED)
        _equal("get", store.get(key, size_max=len(data)), data)
        _equal("size", store.size(key), len(data))
        _equal("the same put again", store.put(key, data), PutResult.ALREADY_THERE)


@_check
def _other_bytes_under_a_key_are_a_conflict(store: ObjectStore) -> None:
    for key, data in (("a/small", b"data"), ("a/large", bytes(3_000_000))):
        store.put(key, data)
        for other in (data[:-1] + b"x", data[:-1], data + b"!", b""):
            error = _fails("put", ObjectConflict, partial(store.put, key, other))
            _equal("key and definite", (error.key, error.definite), (key, True))
        _equal("get", _get(store, key), data)


@_check
def _of_racing_puts_one_creates(store: ObjectStore) -> None:
    start = threading.Barrier(_RACERS)

    def race(key: str, number: int) -> PutResult | None:
        start.wait()
        try:
            return store.put(key, b"%d" % (number % 2))
        except ObjectConflict:
            return None

    with ThreadPoolExecutor(_RACERS) as threads:
        for key in (f"epochs/race-{attempt}" for attempt in _rounds()):
            results = list(threads.map(partial(race, key), range(_RACERS)))
            _equal("puts that created", results.count(PutResult.CREATED), 1)
            winners = [number for number, result in enumerate(results) if result is not None]
            _equal("puts that succeeded", winners, list(range(int(_get(store, key)), _RACERS, 2)))


def _seen_during(store: ObjectStore, key: str, write: Callable[[], object]) -> set[bytes | None]:
    seen: set[bytes | None] = set()
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(write)
        while not writing.done():
            try:
                seen.add(_get(store, key))
            except ObjectMissing:
                seen.add(None)
        writing.result()
    return seen


@_check
def _a_reader_never_sees_half_of_a_put(store: ObjectStore) -> None:
    data = b"x" * 1_000_000
    for key in (f"a/{attempt}" for attempt in _rounds()):
        _equal("other contents seen", _seen_during(store, key, partial(store.put, key, data)) - {None, data}, set())
        store.delete(key)


@_check
def _replace_is_one_step(store: ObjectStore) -> None:
    contents = (b"x" * 300_000, b"y" * 200_000)
    store.put(_KEY, contents[1])
    for data in (contents[attempt % 2] for attempt in _rounds()):
        seen = _seen_during(store, _KEY, partial(store.replace, _KEY, data))
        _equal("other contents seen", seen - {*contents}, set())


@_check
def _what_was_replaced_is_read_at_once(store: ObjectStore) -> None:
    for data in (b"", b"old", b"x" * 100_000, b"new"):
        store.replace(_KEY, data)
        _equal("get", _get(store), data)
        _equal("put", store.put(_KEY, data), PutResult.ALREADY_THERE)
        _equal("list", list(store.list("")), [_KEY])


@_check
def _reads_are_exact_or_refused(store: ObjectStore) -> None:
    data = b"0123456789"
    store.put(_KEY, data)
    _fails("get of more than size_max", ObjectCorrupt, partial(store.get, _KEY, size_max=9))
    for offset, length in ((0, 10), (3, 4), (10, 0)):
        _equal(f"{length} from {offset}", store.get_range(_KEY, offset, length), data[offset : offset + length])
    for offset, length in ((0, 11), (9, 2), (10, 1), (11, 0), (0, 2**62), (2**62, 1)):
        _fails(f"{length} from {offset}", ObjectCorrupt, partial(store.get_range, _KEY, offset, length))


@_check
def _keys_are_listed_sorted_by_prefix(store: ObjectStore) -> None:
    keys = ["a-b", "a.b", "a/b-c", "a/bc/d", "b/1", "a/b0", "b/10", "b/2"]
    for key in keys:
        store.put(key, key.encode())
    for prefix in ("", "a/", "a", "a/b", "b/1", "c/", "c/d/e"):
        wanted = sorted(key for key in keys if key.startswith(prefix))
        _equal(f"list of {prefix!r}", list(store.list(prefix)), wanted)
        _equal(f"sizes of {prefix!r}", list(list_sizes(store, prefix)), [(key, len(key)) for key in wanted])


@_check
def _a_deleted_object_is_missing_and_may_be_put_again(store: ObjectStore) -> None:
    store.put(_KEY, b"old")
    for key in (_KEY, _KEY, "never/was"):
        store.delete(key)
        for read in _reads(store, key):
            _equal("key of the error", _fails("read", ObjectMissing, read).key, key)
    _equal("list", list(store.list("")), [])
    _equal("put", store.put(_KEY, b"new"), PutResult.CREATED)


@_check
def _illegal_keys_are_refused(store: ObjectStore) -> None:
    for key in _ILLEGAL_KEYS:
        # Reads come first: a store that takes such a key fails here, before it writes outside of its place.
        writes: tuple[Callable[[], object], ...] = (
            partial(store.put, key, b"x"),
            partial(store.replace, key, b"x"),
            partial(store.delete, key),
        )
        for call in (*_reads(store, key), *writes):
            text = str(_fails(f"{key!a:.30}", StoreError, call))
            if "not a legal key" not in text or not text.isprintable():
                raise AssertionError(f"{key!a:.30}: expected the error of protocol.storage.names.check_key")
    for prefix in _ILLEGAL_PREFIXES:
        _fails(f"list of {prefix!a}", StoreError, partial(store.list, prefix))
    _equal("list", list(store.list("")), [])


@_check
def _the_caller_may_change_its_buffer_after_a_put(store: ObjectStore) -> None:
    buffer: Any = bytearray(b"before")
    store.put(_KEY, buffer)
    buffer[:] = b"after!"
    _equal("get", _get(store), b"before")
