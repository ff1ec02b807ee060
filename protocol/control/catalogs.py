"""Message catalogs: which messages each version of an application can read.

A worker registers with the catalog of its code. The coordinators store catalogs, compare their entries as bytes, and
forward them to all workers. `participant.agents.versions` builds and interprets them.
"""

import binascii
import zlib
from contextlib import suppress
from typing import Annotated, Final

import msgspec

from protocol.limits import CATALOG_DECODED_BYTES_MAX
from protocol.values.field_types import DeclaredState

FIELDS_ENTRY: Final = "cleancut.fields"
"""The name of an entry without a kind. The one value of its one node is msgpack: kind -> `DeclaredState`."""
_OF_EVERY_WORKFLOW: Final = "workflow.AwaitEnd"
_NO_HANDLERS: Final = frozenset({"cleancut.state", "SayWith"})
"""Entries that stand for no handler of their own: the summary of the state, and a subclass of ``Say``."""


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


class Traits(msgspec.Struct, frozen=True, kw_only=True):
    """The names by which a kind is recognized after a rename."""

    fields: frozenset[str] = frozenset()
    """For a workflow: its arguments, each in parentheses."""
    messages: frozenset[str] = frozenset()


NO_TRAITS: Final = Traits()


class _Field(msgspec.Struct, array_like=True):
    names: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]


class _Node(msgspec.Struct):
    """As much of `participant.agents.versions.shapes.Node` as `kind_traits` reads."""

    fields: tuple[_Field, ...] = ()


def decode_entries[Entry](data: str, entries: type[list[Entry]]) -> list[Entry]:
    """Decode `Catalog.data`. A malformed catalog is treated as empty, so that it cannot stop other processes."""
    try:
        packed = zlib.decompressobj().decompress(binascii.a2b_base64(data), CATALOG_DECODED_BYTES_MAX)
        return msgspec.msgpack.decode(packed, type=entries)
    except ValueError, RecursionError, zlib.error, msgspec.MsgspecError:
        return []


def declared_states(data: str) -> dict[str, DeclaredState]:
    """Return the `FIELDS_ENTRY` of `Catalog.data`. It is empty for release 0.6.0 and earlier."""
    for (_, name, _), shape in decode_entries(data, list[tuple[tuple[str, str, int], msgspec.Raw]]):
        if name == FIELDS_ENTRY:
            with suppress(ValueError, LookupError, TypeError, RecursionError, msgspec.MsgspecError):
                encoded = msgspec.msgpack.decode(shape)[0]["values"][0]
                return msgspec.msgpack.decode(encoded, type=dict[str, DeclaredState])
    return {}


def kind_traits(data: str) -> dict[str, Traits]:
    """Return the traits of each kind in `Catalog.data`."""
    entries: dict[str, dict[str, tuple[_Node, ...]]] = {}
    for (kind, name, _), shape in decode_entries(data, list[tuple[tuple[str, str, int], tuple[_Node, ...]]]):
        entries.setdefault(kind, {})[name] = shape
    traits = {}
    for kind, declared in declared_states(data).items():
        messages = entries.get(kind, {})
        if _OF_EVERY_WORKFLOW in messages:
            # All workflows have the same fields and handlers. The message that starts one is named after its kind.
            arguments = [field.names[0] for node in messages.get(kind, ())[:1] for field in node.fields]
            traits[kind] = Traits(fields=frozenset(f"({name})" for name in arguments or [""]))
        else:
            traits[kind] = Traits(fields=frozenset(declared.fields), messages=frozenset(messages.keys() - _NO_HANDLERS))
    return traits
