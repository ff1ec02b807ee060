"""Writes a log in a thread. While one batch is made durable, the next one is collected."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from participant.runtime.base.threads import SerialThread
from protocol.errors import FencedError, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.disk.durable_log import DurableLog, Job

log = logging.getLogger("cleancut.participant.log")


class GroupCommit:
    """One log and its thread.

    Args:
        log: `recover` and `begin` must have been called.
        on_durable: Called on the event loop with the number of the last durable record.
        on_failure: Called once on the event loop if the log is poisoned or fenced.
    """

    def __init__(
        self,
        log: DurableLog,
        *,
        on_durable: Callable[[int], None] | None = None,
        on_failure: Callable[[StoreError | FencedError], None] | None = None,
    ) -> None:
        self.log = log
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._thread = SerialThread("cleancut log")
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []
        """Callers that wait for a record to be durable, ascending by its number."""
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        self._held = False

    @property
    def writing(self) -> bool:
        """Whether a batch is on its way to the disk."""
        return self._task is not None

    def hold(self) -> None:
        """Write nothing until `release`, because something else must be durable first."""
        self._held = True

    def release(self) -> None:
        """Write waiting records."""
        self._held = False
        self.start()

    def append(self, record: bytes) -> int:
        """See `DurableLog.append`. Writing begins in this turn of the event loop, or after the write before."""
        number = self.log.append(record)
        self.start()
        return number

    def start(self) -> None:
        """Begin to write waiting records."""
        if self._task is None and not self._closed and not self._held and self.log.waiting:
            self._task = asyncio.get_running_loop().create_task(self._run(), name=f"log {self.log.next - 1}")

    async def wait_durable(self, number: int) -> None:
        """Wait until a record is durable.

        Raises:
            LogPoisoned: It may never become durable.
            FencedError: It will never count.
        """
        if number <= self.log.durable:
            return
        if self.log.failure is not None:
            raise self.log.failure
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append((number, future))
        self.start()
        await future

    async def write(self, record: bytes) -> int:
        """Append a record, and wait until it is durable."""
        number = self.append(record)
        await self.wait_durable(number)
        return number

    async def write_job(self, job: Job) -> None:
        """Write this batch while all else is held.

        Raises:
            LogPoisoned: It may never become durable.
            FencedError: It will never count.
        """
        assert self._held, "written between others"
        await asyncio.get_running_loop().run_in_executor(self._thread, self.log.write, job)

    async def truncate(self, before: int) -> int:
        """See `DurableLog.truncate`. This runs between two batches."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, self.log.truncate, before)

    async def wait_idle(self) -> None:
        """Wait until no record waits and nothing is being written."""
        self.start()
        while self._task is not None:
            await asyncio.wait({self._task})

    async def close(self) -> None:
        """Write waiting records, unless the log has failed, then end. A second call does nothing."""
        if self._closed:
            return
        await self.wait_idle()
        self._closed = True
        self._settle(StoreError("put", self.log.where, "the log is closed"))
        await asyncio.get_running_loop().run_in_executor(self._thread, self.log.close)
        self._thread.shutdown(wait=True)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while (job := self.log.take()) is not None:
                await loop.run_in_executor(self._thread, self.log.write, job)
                self._reached(job.last)
        except (StoreError, FencedError) as error:
            self._failed(error)
        except Exception as error:  # a bug of ours; callers that wait must get an error
            log.critical("writing %s failed", self.log.where, exc_info=error)
            self._failed(StoreError("put", self.log.where, f"{type(error).__name__}: {error}", definite=False))
        finally:
            self._task = None

    def _reached(self, number: int) -> None:
        kept = []
        for wanted, future in self._waiters:
            if wanted > number:
                kept.append((wanted, future))
            elif not future.done():
                future.set_result(None)
        self._waiters = kept
        if self._on_durable is not None:
            self._on_durable(number)

    def _failed(self, error: StoreError | FencedError) -> None:
        self._settle(error)
        if self._on_failure is not None:
            self._on_failure(error)

    def _settle(self, error: StoreError | FencedError) -> None:
        waiters, self._waiters = self._waiters, []
        for _, future in waiters:
            if not future.done():
                future.set_exception(error)
