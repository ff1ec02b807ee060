"""Finds the sleeping agent that has a reply, for a caller who knows only its token.

Few callers ask so late. So replies are read from the store only when one does, once for each time that an agent has slept.
"""

from __future__ import annotations

import asyncio
import logging
from itertools import islice
from typing import TYPE_CHECKING, Final

from participant.runtime.base.threads import in_thread
from participant.snapshots.filed import local
from protocol.epochs.contents import decode_replies
from protocol.epochs.packs import ChunkReader
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from participant.runtime.shared.core import Core
    from participant.runtime.sleep.sleepers import Sleepers
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.epochs.sleeper_files import View
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")

_BATCH: Final = 256


class StoredReplies:
    def __init__(self, core: Core, sleepers: Sleepers, store: ObjectStore) -> None:
        self._core = core
        self._sleepers = sleepers
        self._store = store
        self._unread = sleepers.unread_replies
        self._agents: dict[bytes, str] = {}
        """By request, as long as its token is remembered."""
        self._task: asyncio.Task[None] | None = None

    def agent_of(self, request: bytes) -> str | None:
        """The agent that had this reply. "": no sleeping one has it. None: not all are read."""
        return self._agents.get(request) or (None if self._unread or self._task or self._unread_files() else "")

    async def read(self, seconds: float) -> None:
        """Read what is not known yet. That goes on when the time is over."""
        if self._task is None:
            self._task = self._core.tasks.spawn(self._read(), name="read the replies of sleeping agents")
        await asyncio.wait({self._task}, timeout=seconds)

    async def _read(self) -> None:
        reader = ChunkReader(self._store)
        failed: list[str] = []
        while self._unread:
            agents = [self._unread.popitem()[0] for _ in range(min(_BATCH, len(self._unread)))]
            records = [self._sleepers.record(agent) for agent in agents if agent in self._sleepers.asleep]
            try:
                self._agents |= self._remembered(await in_thread(_requests, records, reader))
            except SnapshotError as error:
                log.warning("the replies of sleeping agents cannot be read: %s", error)
                failed += agents
        self._unread.update(dict.fromkeys(failed))
        for view in self._unread_files():
            try:
                await self._read_file(view, reader)
            except SnapshotError as error:
                log.warning("the replies of sleeping agents cannot be read: %s", error)
        self._agents, self._task = self._remembered(self._agents), None

    def _unread_files(self) -> list[View]:
        return [view for view in self._sleepers.asleep.filed.views if local(view).unread_replies]

    async def _read_file(self, view: View, reader: ChunkReader) -> None:
        found = self._sleepers.asleep.filed.records_in(view)
        while batch := list(islice(found, _BATCH)):
            records = [record for record in batch if record is not None and record.replies]
            self._agents |= self._remembered(await in_thread(_requests, records, reader))
        local(view).unread_replies = False

    def _remembered(self, agents: dict[bytes, str]) -> dict[bytes, str]:
        inputs = self._core.machine.inputs
        return {request: agent for request, agent in agents.items() if inputs.digest(request) is not None}


def _requests(records: list[AgentSnapshot], reader: ChunkReader) -> dict[bytes, str]:
    return {
        answer.request: record.id
        for record in records
        for ref in record.replies
        for answer in decode_replies(reader.read(ref), f"replies of {record.id}")
    }
