"""Checks that a participant's log belongs to this cluster, and not to another with the same name and ids.

Clusters are distinguished by a random *identity*. A process takes its log over before it registers, so at startup only
the store can supply that identity. A log is marked with its owner only after the coordinators have admitted the
process, so a misconfigured start leaves no mark.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import cached_property
from typing import Final

from protocol.errors import ConfigError

FOLDER_REMEDY: Final = "give each cluster a local= of its own. If the other one no longer exists, delete this folder"


class ClusterOwnership:
    """The identity of the cluster that a process belongs to. A cluster without an identity uses its name.

    Args:
        name: The cluster's name.
        of_store: The identity in the store's ``format.json``, or "" if it has none.
        reported: Returns the identity reported by the coordinators, or the cluster's name until they report one.
        of_copy: Returns the identity in the store's copy of the coordinators' ledger, or None without a copy. It
            differs from `of_store` if the store was lost and recreated. Blocking.
        origin: The name of the cluster that this one was forked from, or "".
    """

    def __init__(
        self,
        name: str,
        of_store: str,
        *,
        reported: Callable[[], str],
        of_copy: Callable[[], str | None] = lambda: None,
        origin: str = "",
    ) -> None:
        self.origin = origin
        self._name = name
        self._of_store = of_store or name
        self._reported_identity = reported
        self._read_copy = of_copy

    @cached_property
    def _of_copy(self) -> str | None:
        identity = self._read_copy()
        return None if identity is None else identity or self._name

    @property
    def owner(self) -> str:
        """The identity with which to mark a log on takeover, or "" if this process is not yet admitted."""
        reported = self._reported_identity()
        return "" if reported == self._name != self._of_store else reported

    def is_ours(self, owners: Collection[str]) -> bool:
        """Whether this cluster is among those that a log names. Blocks."""
        return self._of_store in owners or self._of_copy in owners

    def require_ours(
        self, owners: Collection[str], setting: str, where: object, remedy: str, *, reported: str = ""
    ) -> None:
        """Raise `ConfigError` if a log has owners and this cluster is not one of them.

        `reported` is the identity reported by the coordinators, which takes precedence over the store's.
        """
        if owners and not (reported in owners if reported else self.is_ours(owners)):
            ours = f"its coordinators have {reported}" if reported else f"its store has {self._of_store}"
            raise ConfigError(
                setting,
                f"{where} belongs to the cluster with the identity {min(owners)}. Cluster {self._name} is a different "
                f"one, since {ours}: {remedy}. If it is the same cluster and has lost its store, run "
                "`cleancut recover --from` first",
            )
