"""Message catalogs: which messages each version of an application can read.

A worker registers with the catalog of its code. The coordinators store catalogs without decoding them, and forward them
to all workers. `participant.agents.versions` builds and interprets them.
"""

import msgspec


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
