"""Access to the optional members of an effect ledger backend (`EffectBackend`), with defaults for missing ones."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from participant.effects.backend import EffectBackend
    from participant.effects.entries import Entry
    from participant.runtime.persistence.ledgers.view import LedgerView, Selection
    from protocol.control.alerts import Alert
    from protocol.outputs.output import FencingToken


class BackendExtras:
    """The only place that detects a backend's features. `EffectBackend` says what each member means."""

    def __init__(self, backend: EffectBackend) -> None:
        self._backend = backend
        self.has_places = hasattr(backend, "place")
        """A custom backend may predate ``place``. Its steps then match only at their original position in a turn."""
        self.prepare: Callable[[], None] = getattr(backend, "prepare", _nothing)
        self.came_late: Callable[[], None] = getattr(backend, "came_late", _nothing)
        """Tells the ledger that the participant has run before, possibly with another folder."""
        self.is_a_copy: Callable[[], None] = getattr(backend, "is_a_copy", _nothing)
        """Tells the ledger that it was restored from a backup, and so may lack recent steps."""
        self.covers: Callable[[str], bool] = getattr(backend, "covers", lambda _ledger: True)
        self.follow: Callable[[Callable[[], bool]], None] = getattr(backend, "follow", lambda _has_begun: None)
        """Only the ledger in PostgreSQL needs to know whether the participant's incarnation has begun."""
        self.close_gaps: Callable[[Sequence[str]], None] = getattr(backend, "close_gaps", lambda _names: None)
        self.losses: Callable[[FencingToken], Coroutine[None, None, list[Alert]]] | None
        self.losses = getattr(backend, "losses", None)
        """Closes the gaps (periods of lost writes) named by `close_gaps`, and reports the rest. Server ledgers only."""
        self.archived_view: Callable[[], LedgerView | None] = getattr(backend, "archived_view", _nothing)
        self.perhaps_undone: Callable[..., Coroutine[None, None, list[Entry]]] | None
        self.perhaps_undone = getattr(backend, "perhaps_undone", None)
        self.select: Callable[[Selection, FencingToken], Coroutine[None, None, list[Entry]]] | None
        self.select = getattr(backend, "select_entries", None)
        """Returns at least the selected entries, without reading the whole ledger."""
        self.steps_after: Callable[[int, int], Coroutine[None, None, tuple[list[Entry], int]]] | None
        self.steps_after = getattr(backend, "steps_after", None)
        """`LedgerView.steps_after`, without reading the whole ledger."""
        self.statistics: Callable[[], dict[str, int]] = getattr(backend, "statistics", dict)
        self.expire: Callable[..., Coroutine[None, None, None]] | None = getattr(backend, "expire", None)
        self.redact: Callable[..., Coroutine[None, None, None]] | None = getattr(backend, "redact", None)
        self.purge_all: Callable[[frozenset[str]], Coroutine[None, None, None]] | None = getattr(
            backend, "purge_all_redacted", None
        )
        self.purge: Callable[[str], Coroutine[None, None, None]] | None = getattr(backend, "purge_redacted", None)
        self.spare: Callable[[Iterable[str], FencingToken], Coroutine[None, None, None]] | None
        self.spare = getattr(backend, "spare", None)
        """Exempts entries from expiry."""

    def settled_with(self, reason: str, claim_id: bytes | None = None) -> dict[str, Any]:
        """Return those of these keyword arguments that the backend's ``settle`` accepts."""
        accepted = inspect.signature(self._backend.settle).parameters
        return {name: value for name, value in (("reason", reason), ("claim_id", claim_id)) if name in accepted}

    @property
    def ledger_name(self) -> str:
        """The ledger's name, which it knows after `prepare`; "": it has none."""
        return getattr(self._backend, "ledger_name", "")

    @property
    def durable(self) -> int:
        """How far its log in the participant's folder is durable; 0: it has none."""
        return getattr(self._backend, "durable_in_folder", 0)


def _nothing() -> None:
    return None
