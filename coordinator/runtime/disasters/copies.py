"""Keeps the copy of the ledger in the store up to date (`protocol.epochs.ledger_copy`). Nothing but an operator waits for it."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from coordinator.ledger import Ledger
from coordinator.ledger.lineage import Lineage
from coordinator.ledger.records import COMMITTED
from coordinator.ledger.recovery import numbers_of
from protocol.epochs.ledger_copy import LedgerCopy, write_copy
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from coordinator.ledger.records import LedgerState
    from coordinator.runtime.driver import Driver
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.driver")

PAUSE_SECONDS: Final = 1.0
"""Between two copies, so that many participants that come at once cost few."""
RETRY_SECONDS: Final = 5.0
WAIT_SECONDS_MAX: Final = 2.0
"""So long an operator's answer, or the end of the process, waits for the copy."""
EPOCHS_APART: Final = 256
"""The copy is written again after so many epochs. That mends one that is damaged, or that a deposed leader has replaced."""


def copy_of(state: LedgerState, *, recovered_at: int = 0) -> LedgerCopy:
    """A copy without what only tells how the epochs went. A recovered one keeps who has reported the newest."""
    newest = Lineage(state).recovery_epoch
    epochs = {
        number: replace(
            record, members=record.members if recovered_at and number == newest else {}, trimmed=True, phases={}
        )
        for number, record in state.epochs.items()
        if record.state == COMMITTED
    }
    ledger = Ledger(state.cluster)
    ledger.state = replace(state, epochs=epochs)
    return LedgerCopy(numbers=numbers_of(state), recovered_at=recovered_at, ledger=ledger.dump())


class LedgerCopies:
    """Writes the copy while this coordinator leads."""

    def __init__(self, ledger: Ledger, driver: Driver, store: ObjectStore, keys: ClusterKeys) -> None:
        self._ledger = ledger
        self._driver = driver
        self._write_copy = partial(write_copy, store, keys)
        self._written: object = None
        self._failed = False
        self._lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._follower: asyncio.Task[None] | None = None
        driver.remember = self.flush

    def changed(self) -> None:
        """The ledger has applied an entry. It is looked at when the leader has had it, too."""
        if self._follower is None or self._follower.done():
            self._follower = self._spawn(self._follow())

    async def flush(self) -> bool:
        """Write what is missing now, and say whether the store has it. A store that hangs is not waited for."""
        if not self._is_due():
            return self._essence() == self._written
        done, _ = await asyncio.wait({self._spawn(self._write())}, timeout=WAIT_SECONDS_MAX)
        return bool(done) and not self._failed and self._driver.leader.leading

    async def close(self) -> None:
        """Write what is missing, and end."""
        if not self._failed:
            await self.flush()
        for task in list(self._tasks):
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="copy of the ledger")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _essence(self) -> object:
        """What a recovery needs, and finds in no manifest."""
        state = self._ledger.state
        settings = (
            state.policy,
            state.retention_in_force,
            tuple(state.savepoints.items()),
            tuple(state.rules),
            state.gaps,
        )
        return state.term, state.incarnation, state.membership, settings, state.key_changes, state.epoch // EPOCHS_APART

    def _is_due(self) -> bool:
        return self._driver.leader.leading and self._essence() != self._written

    async def _follow(self) -> None:
        while self._is_due():
            await self._write()
            await asyncio.sleep(RETRY_SECONDS if self._failed else PAUSE_SECONDS)

    async def _write(self) -> None:
        async with self._lock:
            if not self._is_due():
                return
            essence = self._essence()
            try:
                await self._driver.in_thread(partial(self._write_copy, copy_of(self._ledger.state)))
            except (SnapshotError, TimeoutError) as error:
                level = logging.DEBUG if self._failed else logging.WARNING
                log.log(level, "the store's copy of the ledger is out of date, and is tried again: %s", error)
                self._failed = True
            else:
                self._written, self._failed = essence, False
