"""Moves a queue's records into the input log, on the worker that hosts the source's reader.

A record is acknowledged only once it is durable. After a crash in between, the queue delivers it again, and its
idempotency key makes it a duplicate.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cleancut.streams.driver import RETRY_SECONDS, Driver, wait_for
from cleancut.streams.readers import Poll, Received
from cleancut.streams.routing import Unreadable, agent_of, dead_letter_agent, safe_name
from participant.sources import SourceHost
from protocol.control.alerts import one_line
from protocol.errors import LimitExceeded, Overloaded, Refused, SnapshotError
from protocol.sources import SplitStatus

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cleancut.streams.base import Queue, QueueSource
    from cleancut.streams.records import Record


class QueueDriver(Driver["QueueSource"]):
    def __init__(self, source: QueueSource) -> None:
        super().__init__(source)
        self._position: int | str | None = None
        self._records = 0
        self._lag: int | None = None

    def report(self, position: int | str | None, records: int) -> None:
        """Called by the reader at the end of its turn."""
        self._position = position
        self._records = records

    def status(self) -> list[SplitStatus]:
        position = "" if self._position is None else one_line(str(self._position))
        return [replace(whole, position=position, records=self._records, lag=self._lag) for whole in super().status()]

    async def _read(self, host: SourceHost) -> None:
        while True:
            while not host.owns(self.whole_source):
                await wait_for(host, self._changed, RETRY_SECONDS)
            with suppress(Overloaded, Refused):  # it only fetches the count for `status`
                host.ingest_nowait(self.whole_source, Poll())
            while host.owns(self.whole_source):
                try:
                    await self._connect_and_drain(host)
                except Exception as error:  # noqa: BLE001 - any failure of the broker's client is retried
                    self._condition.set("unavailable", self.source.redactor.describe(error))
                    await host.sleep(RETRY_SECONDS)

    async def _connect_and_drain(self, host: SourceHost) -> None:
        queue = await self.source.connect(host)
        measuring = asyncio.create_task(self._measure_lag(host, queue), name=f"lag of {self.source.name}")
        try:
            while host.owns(self.whole_source):
                await host.wait_for_capacity(self.kinds, self._condition.pause)
                await self._transfer(host, queue, await queue.receive())
                self._condition.set("reading")
        finally:
            measuring.cancel()
            self._lag = None
            await self._close(queue)

    async def _measure_lag(self, host: SourceHost, queue: Queue) -> None:
        while True:
            try:
                self._lag = await queue.lag()
            except Exception:  # noqa: BLE001 - the next `receive` reports a broken connection
                self._lag = None
            await host.sleep(2 * RETRY_SECONDS)

    async def _transfer(self, host: SourceHost, queue: Queue, records: Sequence[Record]) -> None:
        while records and host.owns(self.whole_source):
            count, refusal = await self._ingest_all(host, records)
            if count:
                await queue.acknowledge(count)
            records = records[count:]
            if isinstance(refusal, Overloaded):
                self._condition.pause(one_line(str(refusal)))
                await host.sleep(RETRY_SECONDS)
            elif refusal is not None and host.owns(self.whole_source):
                raise refusal

    async def _ingest_all(self, host: SourceHost, records: Sequence[Record]) -> tuple[int, SnapshotError | None]:
        """Ingest concurrently, to share one sync. Returns how many leading records are durable, and why no more."""
        refusals: dict[int, SnapshotError] = {}

        async def ingest(index: int, record: Record) -> None:
            if refusals:
                return  # it would overtake the refused record
            try:
                await self._ingest(host, record)
            except SnapshotError as error:
                refusals[index] = error

        await asyncio.gather(*(ingest(index, record) for index, record in enumerate(records)))
        count = min(refusals, default=len(records))
        return count, refusals.get(count)

    async def _ingest(self, host: SourceHost, record: Record) -> None:
        try:
            key = self.source.token_of(record)
        except Exception:  # noqa: BLE001 - the user's function fails again in the dead letter's turn
            await self._set_aside(host, record)
            return
        token = self._token(key)
        keyed = replace(record, position=key)
        try:
            await host.ingest(self.whole_source, Received(keyed, agent_of(self.source.route, keyed)), token)
        except Overloaded:
            raise
        except LimitExceeded:
            await self._set_aside(host, record)
        except Refused as refusal:
            if refusal.code != "token-conflict":
                raise
            problem = f"another record had the token {key!r:.100}: publish this one with a new token, or drop it"
            await self._set_aside(host, record, problem)

    def _token(self, key: str) -> str:
        # Even a record without a key gets a token, so that a participant without an input log refuses it.
        return f"{self.source.name}:{safe_name(key or secrets.token_hex(16))}"

    async def _set_aside(self, host: SourceHost, record: Record, problem: str = "") -> None:
        agent = dead_letter_agent(self.whole_source)
        unreadable = Unreadable(record, self._token(""), problem)
        try:
            await host.ingest(agent, unreadable, unreadable.token)
        except Overloaded:
            raise
        except LimitExceeded:
            await host.ingest(agent, unreadable.shortened(), unreadable.token)
