"""Lets the leader check that a joining participant has the cluster's store (`coordinator.leader.reachability`).

Names cannot show that: one store may have several URLs, one path may lead to a different disk on each host, and a copy
has the identity of its original. So the participant keeps a small object in its store until it has a session.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.runtime.base.threads import in_thread
from protocol.errors import StoreError
from protocol.storage.probe import MARK_SECONDS, discard, mark_key

if TYPE_CHECKING:
    from participant.runtime.shared.core import Core
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")

_WRITE_SECONDS: Final = 5.0
_REMOVE_SECONDS: Final = 1.0
"""A store that hangs must not delay a shutdown. The collector removes a mark that is left."""


class StoreMark:
    """The mark of one process."""

    def __init__(self, core: Core, store: ObjectStore, boot_id: str) -> None:
        self._core = core
        self._store = store
        self._key = mark_key(boot_id)
        self._has_session = asyncio.Event()
        self.is_written = False
        """Whether the leader can expect to find it."""

    async def start(self) -> None:
        """Write the mark, and keep it in the store until `registered` is called."""
        await self._write()
        self._core.tasks.spawn(self._keep(), name="store mark")

    def registered(self) -> None:
        """The participant has a session, so the mark can be removed."""
        self._has_session.set()

    async def _write(self) -> None:
        try:
            async with asyncio.timeout(_WRITE_SECONDS):
                await in_thread(self._store.put, self._key, b"joining")
        except (StoreError, TimeoutError) as error:
            # Agents can run while the store is full or unavailable, so that must not keep their host out.
            log.warning("%s cannot write to its store, and joins without a check of it: %r", self._core.id, error)
            self.is_written = False
        else:
            self.is_written = True

    async def _keep(self) -> None:
        try:
            while self.is_written and not self._has_session.is_set():
                try:
                    await asyncio.wait_for(self._has_session.wait(), MARK_SECONDS)
                except TimeoutError:
                    await self._write()
        finally:
            self.is_written = False
            with suppress(TimeoutError):
                async with asyncio.timeout(_REMOVE_SECONDS):
                    await in_thread(discard, self._store, self._key)
