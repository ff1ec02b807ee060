"""Maintains the copy of the ledger in the store, for disaster recovery (`protocol.epochs.ledger_copy`).

The copy is written in the background. Only operator commands and shutdown wait for it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from coordinator.ledger import Ledger
from coordinator.ledger.lineage import Lineage
from coordinator.ledger.records import COMMITTED, LedgerState
from coordinator.ledger.recovery import numbers_of
from protocol.epochs.ledger_copy import LedgerCopy, write_copy
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from coordinator.runtime.driver import Driver
    from coordinator.runtime.raft.seats import Members
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.driver")

PAUSE_SECONDS: Final = 1.0
"""Minimum interval between writes, so that a burst of registrations causes few."""
RETRY_SECONDS: Final = 5.0
WAIT_SECONDS_MAX: Final = 2.0
"""How long an operator command or a shutdown waits for the write."""
EPOCHS_APART: Final = 256
"""Rewrite the copy after this many epochs, in case it is damaged or a deposed leader has overwritten it."""


def copy_of(state: LedgerState, *, recovered_at: int = 0) -> LedgerCopy:
    """Build a copy without per-epoch diagnostics. A recovered ledger keeps the members of its newest epoch."""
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
    """Writes the copy while this coordinator leads. `group` returns the members of its Raft group, if it has one."""

    def __init__(
        self,
        ledger: Ledger,
        driver: Driver,
        store: ObjectStore,
        keys: ClusterKeys,
        group: Callable[[], Members | None] = lambda: None,
    ) -> None:
        self._group = group
        self._ledger = ledger
        self._driver = driver
        self._write_copy = partial(write_copy, store, keys)
        self._written: object = None
        self._failed = False
        self._lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._follower: asyncio.Task[None] | None = None
        driver.flush_ledger_copy = self.flush

    def changed(self) -> None:
        """Schedule a check after an applied entry. It runs in a task, after the leader has processed the entry."""
        if self._follower is None or self._follower.done():
            self._follower = self._spawn(self._follow())

    async def flush(self) -> bool:
        """Write pending changes now, with a timeout. Returns whether the store's copy is current."""
        if not self._is_due():
            return self._fingerprint() == self._written
        done, _ = await asyncio.wait({self._spawn(self._write())}, timeout=WAIT_SECONDS_MAX)
        return bool(done) and not self._failed and self._driver.leader.leading

    async def close(self) -> None:
        """Flush pending changes and stop."""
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

    def _fingerprint(self) -> object:
        """Fingerprint the state that recovery needs and manifests lack. The copy is rewritten when it changes."""
        state = self._ledger.state
        settings = (
            state.policy,
            state.retention_in_force,
            tuple(state.savepoints.items()),
            tuple(state.rules),
            tuple(state.limits.values()),
            state.gaps,
        )
        return (
            state.term,
            state.incarnation,
            state.membership,
            settings,
            state.tasks,
            state.key_changes,
            self._group(),
            state.epoch // EPOCHS_APART,
        )

    def _is_due(self) -> bool:
        return self._driver.leader.leading and self._fingerprint() != self._written

    async def _follow(self) -> None:
        while self._is_due():
            await self._write()
            await asyncio.sleep(RETRY_SECONDS if self._failed else PAUSE_SECONDS)

    async def _write(self) -> None:
        async with self._lock:
            if not self._is_due():
                return
            fingerprint = self._fingerprint()
            copy = copy_of(self._ledger.state)
            if (group := self._group()) is not None:
                from coordinator.runtime.disasters.recorded_group import with_group  # programs load no part of Raft

                copy = with_group(copy, group)
            try:
                await self._driver.in_thread(partial(self._write_copy, copy))
            except (SnapshotError, TimeoutError) as error:
                level = logging.DEBUG if self._failed else logging.WARNING
                log.log(level, "the store's copy of the ledger is out of date; the write will be retried: %s", error)
                self._failed = True
            else:
                self._written = fingerprint
                self._failed = False
