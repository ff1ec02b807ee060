"""Reads waking agents from the store. While that fails, their messages wait, operators are told, and all other agents go on."""

from __future__ import annotations

import contextvars
import logging
from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from participant.agents.restoration import Restoration
from participant.logs.turns.records import WokenRecord
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.snapshots.loading import read_agent
from participant.snapshots.sleepers import load_stored, waking
from participant.state.encoding.serializers import allow_own_pickle
from protocol.control.alerts import CANNOT_WAKE, Alert, one_line
from protocol.epochs.packs import ChunkReader
from protocol.errors import SnapshotError, describe
from protocol.limits import CONTENT_BYTES_MAX, WAKE_PAUSE_NS_MAX, WAKE_READERS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.host import AgentHost
    from participant.runtime.driver import Driver
    from participant.snapshots.loading import SavedAgent
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")

_BATCH: Final = 16
_FIRST_PAUSE_NS: Final = 50_000_000
_SLOW_NS: Final = 5_000_000_000
"""A store that hangs gives no error. After so long, that is an alert, too."""
_READERS_KEPT_NS: Final = 10_000_000_000
"""Readers remember the indexes of packs, which take memory."""
_WARNED_MAX: Final = 10


@dataclass(slots=True)
class _Wait:
    since: int
    pause: int = 0
    reason: str = ""


class Waker(Part):
    """The waking agents of one participant."""

    def __init__(self, driver: Driver, store: ObjectStore) -> None:
        self._driver = driver
        self.store = store
        self._allowed = allow_own_pickle() if driver.config.allow_cloudpickle else None
        self._context = contextvars.copy_context()
        self._waits: dict[AgentHost, _Wait] = {}
        self._queue: deque[AgentHost] = deque()
        self._readers: list[ChunkReader] = []
        self._warned = 0
        self.reading = 0
        """Tasks that read now."""
        self.woken = 0
        """Since this process began."""

    def add(self, host: AgentHost) -> None:
        """Read what this host's record names."""
        if host not in self._waits:
            self._waits[host] = _Wait(self._driver.clock.now())
            self._enqueue(host)

    def remove(self, host: AgentHost) -> None:
        """An agent is not here any more."""
        self._waits.pop(host, None)

    def halt(self) -> None:
        """See `Part`."""
        self._waits.clear()

    def stop(self) -> None:
        """See `Part`."""
        self._waits.clear()

    def alerts(self) -> Iterator[Alert]:
        """A source for `AlertCollector`."""
        slow = self._driver.clock.now() - _SLOW_NS
        for host, wait in self._waits.items():
            if wait.reason or wait.since < slow:
                yield Alert(kind=CANNOT_WAKE, agent=host.id, detail=wait.reason or "the store has not answered yet")

    def copy_of(self, record: AgentSnapshot) -> AgentHost:
        """A sleeping agent to look at. It sleeps on. Blocks."""
        host = waking(self._driver.program.make(record.id), record)
        load_stored(host, _read(record, ChunkReader(self.store)), self._allowed)
        return host

    def _enqueue(self, host: AgentHost) -> None:
        if host not in self._waits:
            return
        self._queue.append(host)
        if self.reading < WAKE_READERS_MAX:
            self.reading += 1
            self._driver.tasks.spawn(self._work(), name="wake agents", context=self._context.copy())

    async def _work(self) -> None:
        driver, queue = self._driver, self._queue
        if not self._readers:
            self._readers.append(ChunkReader(self.store))
            driver.clock.call_at(driver.clock.now() + _READERS_KEPT_NS, self._drop_readers)
        pool = self._readers
        reader = pool.pop()
        try:
            while queue:
                taken = (queue.popleft() for _ in range(min(_BATCH, -(-len(queue) // self.reading))))
                batch = {host: host.stored for host in taken if host in self._waits and host.stored is not None}
                for host, saved in zip(batch, await in_thread(_read_all, [*batch.values()], reader), strict=True):
                    # Agents that are handed over stay as their last cut has them.
                    if host in self._waits and driver.scheduler.running:
                        self._load(host, saved)
            pool.append(reader)
        finally:
            self.reading -= 1
            driver.wake()

    def _drop_readers(self) -> None:
        self._readers = []

    def _load(self, host: AgentHost, saved: SavedAgent | SnapshotError) -> None:
        if isinstance(saved, SnapshotError):
            self._drop_readers()  # a pack that is put back may have another index
            self._failed(host, saved)
            return
        driver, now, size = self._driver, self._driver.clock.now(), sum(len(data) for _, data in host.mailbox)
        try:
            load_stored(host, saved, self._allowed)
        except Exception as error:  # noqa: BLE001 - an agent's own restore() may raise anything
            self._failed(host, error)
            return
        if self._waits.pop(host).reason:
            self._warned = 0
            log.info("agent %s is awake now", host.id)
        self.woken += 1
        if driver.observer is not None:
            driver.observer.woke(host)
        if driver.turn_log is not None:
            driver.turn_log.add(WokenRecord(host.id, host.agent.state_version))
        overdue = sum(timer[0] <= now for timer in host.timers)
        what = Restoration(
            epoch=driver.machine.newest_epoch,
            incarnation=driver.machine.incarnation,
            host=driver.id,
            waiting=len(host.mailbox),
            timers=len(host.timers) - overdue,
            overdue=overdue,
            session=driver.machine.session,
            slept=True,
        )
        host.come_back(driver.cluster_identity(), what, (), number=self.woken)
        driver.scheduler.woken(host, size)
        driver.replies.look_again(host.id)

    def _failed(self, host: AgentHost, error: Exception) -> None:
        wait, driver = self._waits[host], self._driver
        wait.reason = one_line(describe(error))
        if not wait.pause and self._warned < _WARNED_MAX:
            self._warned += 1
            log.warning("agent %s cannot wake; its messages wait, and it is tried again: %s", host.id, wait.reason)
        wait.pause = min(2 * wait.pause or _FIRST_PAUSE_NS, WAKE_PAUSE_NS_MAX)
        driver.clock.call_at(driver.clock.now() + wait.pause, partial(self._enqueue, host))


def _read(record: AgentSnapshot, reader: ChunkReader) -> SavedAgent:
    return read_agent(record, partial(reader.join, size_max=CONTENT_BYTES_MAX))


def _read_all(records: list[AgentSnapshot], reader: ChunkReader) -> list[SavedAgent | SnapshotError]:
    found: list[SavedAgent | SnapshotError] = []
    for record in records:
        try:
            found.append(_read(record, reader))
        except SnapshotError as error:
            found.append(error)
    return found
