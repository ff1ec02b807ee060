"""Agents' saved fields: transactional updates, copy-on-write history for snapshots, and encoding. See `fields`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    from participant.state.keyed_state import KeyedState as KeyedState
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "participant.state.keyed_state": ("KeyedState",),
        },
    )
