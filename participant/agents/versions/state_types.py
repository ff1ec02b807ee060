"""Determines from the cluster's catalogs whether this code's state types are being rolled out or rolled back to."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.versions.catalog import STATE_ENTRY, Shapes

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from protocol.control.catalogs import Catalog


class StateTypes:
    """Compares the shapes `own` with all `catalogs`, oldest first, of which some are `live`."""

    def __init__(self, own: Shapes, catalogs: Mapping[Catalog, Shapes], live: Collection[Catalog]) -> None:
        self.defaults: set[bytes] = set()
        """The `default_key` of each record field in any version."""
        self._own = {kind: shape[0].name for (kind, name, _), shape in own.items() if name == STATE_ENTRY}
        self._history: dict[str, dict[str, bool]] = {kind: {} for kind in self._own}
        """For each kind, the digests of its state types, oldest first, and whether a live worker has them."""
        for catalog, shapes in catalogs.items():
            for kind in self._own.keys() & catalog.kinds:
                history = self._history[kind]
                for summary in shapes.get((kind, STATE_ENTRY, 0), ()):
                    history[summary.name] = history.get(summary.name) or catalog in live
                    self.defaults.update(summary.values)

    def is_rolling_out(self, kind: str) -> bool:
        """Whether a live worker has older state types for this kind."""
        live = self._live(kind)
        return bool(live) and live[0] != self._own[kind]

    def is_rolled_back(self, kind: str) -> bool:
        """Whether the kind has had newer state types, and all live workers have this code's again."""
        own = self._own.get(kind)
        return self._live(kind) == [own] and list(self._history[kind])[-1] != own

    def _live(self, kind: str) -> list[str]:
        return [digest for digest, is_live in self._history.get(kind, {}).items() if is_live]
