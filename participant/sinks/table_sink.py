"""What `SqlSink` and `FileSink` have in common: their fence and tokens are in `Tables`, used from one thread."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from participant.sinks.base import sink_name
from participant.sinks.expiry import Expiry, expire
from participant.sinks.tables import Tables
from participant.sinks.threads import OwnThread
from protocol.outputs.sql_fence import Cursor


class TableSink(ABC):
    """All of such a sink except `open` and `deliver`."""

    _tables: Tables

    def __init__(self, name: str) -> None:
        self.name = sink_name(name)
        self._thread = OwnThread(f"sink {name}")
        self._cluster = ""
        """The cluster of the newest writer."""

    async def raise_fence(self, incarnation: int) -> None:
        await self._run(lambda cursor: self._tables.raise_fence(cursor, self.name, incarnation, self._cluster))

    async def count_outputs_after(self, epoch: int) -> int:
        """Count the outputs emitted after this epoch's cut."""
        return await self._run(lambda cursor: self._tables.count_after(cursor, self.name, epoch))

    async def outputs_after(self, epoch: int, limit: int = 0) -> list[tuple[str, str, int]]:
        """List the outputs emitted after this epoch's cut, as (token, agent, preceding epoch)."""
        return await self._run(lambda cursor: self._tables.outputs_after(cursor, self.name, epoch, limit))

    async def expire_tokens(self, expiry: Expiry) -> bool:
        """Delete some tokens that no retained epoch needs. Returns whether more may remain."""
        return await self._run(lambda cursor: expire(cursor, self._tables, self.name, expiry))

    async def close(self) -> None:
        await self._thread.run(self._drop)
        self._thread.close()

    async def _run[T](self, work: Callable[[Cursor], T]) -> T:
        return await self._thread.run(lambda: self._transact(work))

    @abstractmethod
    def _transact[T](self, work: Callable[[Cursor], T]) -> T:
        """Do `work` in one transaction, in the sink's thread."""

    @abstractmethod
    def _drop(self) -> None:
        """Close what is open, in the sink's thread."""
