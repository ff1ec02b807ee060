"""Tells a participant's log from that of another cluster, which may have the same name and the same ids.

A process takes its log over before it registers, so at its start only the store can say who its cluster is. A log gets its owner only
from a process that the coordinators have admitted. So a start with wrong settings leaves no owner behind.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Final

from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

FOLDER_WAY_OUT: Final = "give each cluster a local= of its own. If the other one is gone for good, delete this folder"


class Belonging:
    """To which cluster a process belongs. A cluster without an identity goes by its name.

    Args:
        name: The cluster's name.
        of_store: The identity in the store's ``format.json``; "": it has none.
        told: The identity that the coordinators have told. Until they have, it returns the name.
        of_copy: The identity in the store's copy of the ledger; None: there is no copy. It is another one than `of_store` if
            the store was lost and has begun anew. Blocks.
        origin: The name of the cluster from which this one was forked; "": it is no fork.
    """

    def __init__(
        self,
        name: str,
        of_store: str,
        *,
        told: Callable[[], str],
        of_copy: Callable[[], str | None] = lambda: None,
        origin: str = "",
    ) -> None:
        self.origin = origin
        self._name = name
        self._of_store = of_store or name
        self._told = told
        self._read_copy = of_copy

    @cached_property
    def _of_copy(self) -> str | None:
        found = self._read_copy()
        return None if found is None else found or self._name

    @property
    def owner(self) -> str:
        """What a log that this process takes over now is to be marked with; "": it has not been admitted."""
        told = self._told()
        return "" if told == self._name != self._of_store else told

    def is_ours(self, owners: Collection[str]) -> bool:
        """Whether this cluster is among those that a log names. Blocks."""
        return self._of_store in owners or self._of_copy in owners

    def demand(self, owners: Collection[str], setting: str, where: object, way_out: str, *, told: str = "") -> None:
        """Raise `ConfigError` if a log names clusters, and not this one. What the coordinators have `told` counts before the store."""
        if owners and not (told in owners if told else self.is_ours(owners)):
            ours = f"its coordinators have {told}" if told else f"its store has {self._of_store}"
            raise ConfigError(
                setting,
                f"{where} belongs to the cluster with the identity {min(owners)}. This cluster {self._name} is another one, "
                f"since {ours}: {way_out}. If it is the same and has lost its store, `cleancut recover --from` comes first",
            )
