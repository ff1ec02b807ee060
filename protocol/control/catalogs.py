"""Message catalogs: which messages each version of an application can read.

A worker registers with the catalog of its code. The coordinators store catalogs, compare their entries as bytes, and
forward them to all workers. `participant.agents.versions` builds and interprets them.
"""

import binascii
import zlib
from contextlib import suppress
from typing import Final, TypeVar

import msgspec

from protocol.limits import CATALOG_DECODED_BYTES_MAX
from protocol.values.field_types import DeclaredState

_Entry = TypeVar("_Entry")

LEVEL_ENTRY: Final = "cleancut.strict"
"""The name of an entry without a kind, whose version is the program's level of ``strict``. It is here because data
format 7 has only a boolean in the registration, and is left out if that boolean suffices."""
FIELDS_ENTRY: Final = "cleancut.fields"
"""The name of another entry without a kind. The one value of its one node is msgpack: kind -> `DeclaredState`."""


class Catalog(msgspec.Struct, frozen=True):
    """The catalog of one version of an application."""

    kinds: tuple[str, ...]
    """The agent kinds that its workers registered. Entries for any other kind are ignored (promise P13)."""
    data: str
    """The encoded shapes of the messages that these kinds handle."""


class CatalogStatus(msgspec.Struct, frozen=True):
    """A catalog, and whether any live worker runs its code."""

    catalog: Catalog
    live: bool


def decode_entries(data: str, entries: type[list[_Entry]]) -> list[_Entry]:
    """Decode `Catalog.data`. A malformed catalog is treated as empty, so that it cannot stop other processes."""
    try:
        packed = zlib.decompressobj().decompress(binascii.a2b_base64(data), CATALOG_DECODED_BYTES_MAX)
        return msgspec.msgpack.decode(packed, type=entries)
    except (ValueError, RecursionError, zlib.error, msgspec.MsgspecError):
        return []


def recorded_level(data: str) -> int:
    """Return the level in the `LEVEL_ENTRY` of `Catalog.data`, or 0 if it has none."""
    entries = decode_entries(data, list[tuple[tuple[str, str, int], msgspec.Raw]])
    return next((version for (_, name, version), _ in entries if name == LEVEL_ENTRY), 0)


def declared_states(data: str) -> dict[str, DeclaredState]:
    """Return the `FIELDS_ENTRY` of `Catalog.data`. It is empty for release 0.6.0 and earlier."""
    for (_, name, _), shape in decode_entries(data, list[tuple[tuple[str, str, int], msgspec.Raw]]):
        if name == FIELDS_ENTRY:
            with suppress(ValueError, LookupError, TypeError, RecursionError, msgspec.MsgspecError):
                encoded = msgspec.msgpack.decode(shape)[0]["values"][0]
                return msgspec.msgpack.decode(encoded, type=dict[str, DeclaredState])
    return {}


def kind_structures(data: str) -> dict[str, frozenset[object]]:
    """Return a value for each kind in `Catalog.data`. It is equal for kinds with the same state and message types."""
    by_kind: dict[str, list[object]] = {}
    for (kind, name, version), shape in decode_entries(data, list[tuple[tuple[str, str, int], msgspec.Raw]]):
        # The message that starts a workflow is named after its kind, so a rename changes both.
        by_kind.setdefault(kind, []).append((name.removeprefix(kind), version, bytes(shape)))
    return {kind: frozenset(entries) for kind, entries in by_kind.items()}
