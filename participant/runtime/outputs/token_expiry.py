"""Tells sinks which of their tokens an epoch has settled (`participant.sinks.expiry`). If that fails, the tokens only stay."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from participant.sinks.base import SinkError
from participant.sinks.expiry import Expiry

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from participant.runtime.base.tasks import TaskSet
    from participant.sinks.base import Sink, SinkOutput
    from protocol.restore.ancestry import Ancestry

log = logging.getLogger("cleancut.participant.outputs")

_WAITING_MAX: Final = 1_000_000
"""Tokens in memory, some 90 MB. Further ones stay in their sinks for good."""
_LAST_SECONDS: Final = 1.0


class TokenExpiry:
    """Follows the tokens of one participant's sinks from the receipt to the note."""

    def __init__(self, sinks: Mapping[str, Sink], cluster: Callable[[], str], tasks: TaskSet) -> None:
        self._sinks: dict[str, Any] = {name: sink for name, sink in sinks.items() if hasattr(sink, "expire_tokens")}
        self._cluster = cluster
        self._tasks = tasks
        self._waiting: dict[tuple[str, int, int], list[str]] = {}
        """(sink, incarnation, newest cut at the receipt) -> tokens."""
        self._count = self._cut = self._committed = 0
        self._now: tuple[int, int, Ancestry] | None = None
        """The newest committed epoch, with its horizon and ancestry."""
        self._told: dict[str, int] = {}
        """Sink -> the horizon that it knows."""
        self._busy: set[str] = set()
        self._failing: set[str] = set()

    def received(self, sink: str, incarnation: int, outputs: Sequence[SinkOutput]) -> None:
        """A sink has given receipts for these."""
        if sink in self._sinks and self._count < _WAITING_MAX:
            self._waiting.setdefault((sink, incarnation, self._cut), []).extend(each.token for each in outputs)
            self._count += len(outputs)

    def cut(self, epoch: int) -> None:
        """Later receipts are not in this epoch."""
        self._cut = max(self._cut, epoch)

    def committed(self, epoch: int) -> None:
        """An epoch that was cut here is committed."""
        self._committed = max(self._committed, epoch)

    def advance(self, horizon: int | None, ancestry: Ancestry) -> None:
        """Tell the sinks of the epoch that has just committed. None: all epochs are kept, and so are all tokens."""
        self._now = None if horizon is None else (self._committed, horizon, ancestry)
        # A rollback may have undone outputs of an earlier incarnation.
        self._drop([key for key in self._waiting if horizon is None or key[1] != ancestry.incarnation])
        for name in sorted(self._sinks.keys() - self._busy):
            self._busy.add(name)
            self._tasks.spawn(self._tell(name), name=f"old tokens of {name}")

    async def close(self) -> None:
        """Tell what the last epoch has settled. A program that runs for a moment has no other."""
        try:
            for name in sorted(self._busy | {key[0] for key in self._waiting}):
                await asyncio.wait_for(self._tell(name), _LAST_SECONDS)
        except TimeoutError:
            log.info("a sink does not answer: it keeps the newest tokens for good")

    def _drop(self, keys: list[tuple[str, int, int]]) -> None:
        self._count -= sum(len(self._waiting.pop(key, ())) for key in keys)

    async def _tell(self, name: str) -> None:
        more = False
        while self._now is not None:
            epoch, horizon, ancestry = self._now
            keys = [key for key in self._waiting if key[:2] == (name, ancestry.incarnation) and key[2] < epoch]
            if not (keys or more or horizon > self._told.get(name, 0)):
                break
            tokens = [token for key in keys for token in self._waiting[key]]
            try:
                more = await self._sinks[name].expire_tokens(Expiry(self._cluster(), epoch, tokens, horizon, ancestry))
            except SinkError as error:
                level = logging.DEBUG if name in self._failing else logging.WARNING
                log.log(level, "old tokens are not deleted; it is tried again with each epoch: %s", error)
                self._failing.add(name)
                break
            self._failing.discard(name)
            self._told[name] = horizon
            self._drop(keys)
        self._busy.discard(name)
