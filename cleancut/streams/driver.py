"""What the drivers of logs and queues share: waiting, retrying, and staying out of production's input in a fork."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Collection, Coroutine
from typing import TYPE_CHECKING, Any, Final

from cleancut.streams.readers import WHOLE_SOURCE
from participant import Agent
from participant.sources import SourceHost
from protocol.outages import SOURCE_ATTEMPTS, OutageJudge
from protocol.sources import SplitState, SplitStatus

if TYPE_CHECKING:
    from cleancut.streams.base import Log, LogSource, Queue, QueueSource
    from cleancut.streams.records import Record

log = logging.getLogger("cleancut.streams")


RETRY_SECONDS: Final = 1.0
"""Short enough that nobody waits for a broker that is back, and no load for one that is down."""


class Condition:
    """The state of a source or split. A problem is logged when it starts and when it ends."""

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self.state: SplitState = "starting"
        self.detail = ""

    def set(self, state: SplitState, detail: str = "") -> None:
        if state != self.state:
            if state in {"unavailable", "stopped", "fork"}:
                log.warning("%s is not read: %s", self._subject, detail)
            elif self.state in {"unavailable", "stopped"}:
                log.info("%s is read again", self._subject)
        self.state = state
        self.detail = detail

    def pause(self, reason: str) -> None:
        self.set("paused", reason)


async def wait_for(host: SourceHost, event: asyncio.Event, seconds: float | None) -> None:
    """Wait until an event is set or the time has passed on the participant's clock, and clear the event."""
    cancel = None if seconds is None else host.call_later(seconds, event.set)
    try:
        await event.wait()
    finally:
        if cancel is not None:
            cancel()
    event.clear()


class Driver[S: LogSource | QueueSource](ABC):
    """Implements `participant.sources.SourceDriver`."""

    def __init__(self, source: S) -> None:
        self.source = source
        self.whole_source = f"{source.reader_class.kind}/{WHOLE_SOURCE}"
        self.kinds = {source.reader_class.kind}
        """The kinds that have got messages. Their backlog pauses the source."""
        self.outages: OutageJudge[Record] = OutageJudge(SOURCE_ATTEMPTS)
        self._host: SourceHost | None = None
        self._changed = asyncio.Event()
        self._condition = Condition(f"source {source.name}")

    @property
    def expects_hosts(self) -> bool:
        return self._host is None or self._host.expects_hosts

    def make_reader(self, name: str) -> Agent:
        reader_class: Any = self.source.reader_class
        reader: Agent = reader_class(name, self)
        return reader

    def note_sent(self, reader: str, agents: Collection[str]) -> None:
        """Called by a reader that has sent messages to these agents."""
        del reader
        self.kinds.update([agent.partition("/")[0] for agent in agents])

    def note_outage(self, reader: str, error: Exception) -> str:
        """Called by a reader whose ``route`` has met an outage. Returns a description."""
        detail = self.describe_outage(error)
        if (condition := self._condition_of(reader)) is not None:
            condition.set("unavailable", detail)
        return detail

    def describe_outage(self, error: Exception) -> str:
        return (
            f"a record waits, because its routing has raised {self.source.redactor.describe(error)}. "
            "If the record is at fault, raise ValueError in its place"
        )

    @abstractmethod
    def _condition_of(self, reader: str) -> Condition | None: ...

    def refresh(self) -> None:
        self._changed.set()

    def start(self, host: SourceHost) -> Coroutine[Any, Any, None]:
        self._host = host
        return self._run(host)

    async def _run(self, host: SourceHost) -> None:
        if not host.fork or self._reads_in_fork(host):
            await self._read(host)
        elif host.dry_run:
            self._condition.set("fork", "a fork leaves these records to the original cluster")
        else:
            remedy = f"if this one has replaced it or has its own broker, give the source in_fork={host.fork!r}"
            self._condition.set("fork", f"a fork leaves these records to the original cluster; {remedy}")

    def _reads_in_fork(self, host: SourceHost) -> bool:
        return not host.dry_run and host.fork == self.source.in_fork

    @abstractmethod
    async def _read(self, host: SourceHost) -> None: ...

    async def _close(self, connection: Log | Queue) -> None:
        try:
            await connection.close()
        except Exception as error:  # noqa: BLE001 - a broken connection must not end the worker
            log.warning("cannot close source %s: %s", self.source.name, self.source.redactor.describe(error))

    def status(self) -> list[SplitStatus]:
        if self._host is None or not self._host.owns(self.whole_source):
            return []
        return [self._whole_status()]

    def _whole_status(self) -> SplitStatus:
        condition = self._condition
        return SplitStatus(
            source=self.source.name, split="", agent=self.whole_source, state=condition.state, detail=condition.detail
        )
