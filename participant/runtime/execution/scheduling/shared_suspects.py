"""Poison message detection with logs in PostgreSQL, where suspects follow their agents from worker to worker.

Recording every turn would cost a database commit each. So a worker is only *wary* for a while after it inherits agents
from a failed worker: it records their next messages before handling them. If it dies too, those become suspects.
`participant.agents.failures.deaths.CrashRecords` is the evidence that one worker leaves for the next.
"""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.failures.deaths import UNKNOWN, CrashRecords
from participant.runtime.execution.scheduling.shared_marks import SharedMarks
from participant.runtime.execution.scheduling.suspects import Suspect, Suspects, key_of
from participant.runtime.persistence.disk.marks import FILE
from protocol.limits import WARY_MESSAGES_MAX, WARY_WRITES_MAX
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.runtime.persistence.postgres.folder import DatabaseFolder
    from participant.runtime.shared.core import Core
    from protocol.control.messages import Resume
    from protocol.envelope import Envelope

_AHEAD: Final = 16
"""One write records this many messages of the agent whose turn is starting, and the first of every other agent."""


class SharedSuspects(Suspects):
    """The suspects of one worker."""

    def __init__(self, core: Core, folder: DatabaseFolder) -> None:
        self._core = core
        self._folder = folder
        self._shared = SharedMarks(partial(folder.replace, FILE))
        self._begin(self._shared)
        self._agents: set[str] = set()
        self._shards = NO_SHARDS
        """The shards inherited from a failed worker. `_agents` has the inherited named agents."""
        self._recording_until = self._writes_left = 0
        self._recorded: set[bytes] = set()

    async def recover(self) -> None:
        """Count the death of the process whose log this one has replayed. Raises `StoreError`."""
        legacy = _decoded(await asyncio.to_thread(self._folder.get, FILE)).after_death()
        named = (host.id for host in self._core.roster.hosts if not host.on_demand)
        await self._inherit(legacy, named, self._core.machine.router.shards)

    async def arrive(self, command: Resume) -> None:
        """Load the crash evidence of these agents' previous host. Raises `StoreError`."""
        former = f"{self._core.cluster}/{command.part.participant}"
        legacy = _decoded(await asyncio.to_thread(self._folder.get, FILE, log=former))
        if legacy.wary_ns or legacy.marks:
            await self._inherit(legacy, command.agents, command.shards)

    async def _inherit(self, legacy: CrashRecords, agents: Iterable[str], shards: Shards) -> None:
        now = self._core.clock.now()
        added = False
        for mark in legacy.suspects():
            known = self._suspects.get(mark.message)
            if known is not None and known.mark.deaths < mark.deaths:
                self.turn_over(known, committed=True)
            if mark.message not in self._suspects:
                self._add(mark)
                added = True
        if added:
            self._isolate(UNKNOWN, now)
        self._agents.update(agents)
        self._shards |= shards
        self._recording_until = max(self._recording_until, now + legacy.wary_ns)
        self._writes_left = WARY_WRITES_MAX
        await asyncio.to_thread(self._shared.set_evidence, self._evidence(now), wait=True)

    def begins(self, message: Envelope, now: int) -> Suspect | None:
        """Like `Suspects.begins`, but may block the event loop on a database commit."""
        if now < self._recording_until and self._writes_left and self._is_inherited(message.target):
            key = key_of(message)
            if key not in self._recorded and key not in self._suspects:
                self._writes_left -= 1
                ahead = islice(self._core.roster.by_id[message.target].mailbox, _AHEAD)
                self._recorded = {
                    *islice(self._first_messages(), WARY_MESSAGES_MAX),
                    *(key_of(queued) for queued, _ in ahead),
                }
                self._shared.set_evidence(self._evidence(now), wait=True)
        return super().begins(message, now) if self._suspects else None

    def cut(self, epoch: int) -> None:
        """Drop stale evidence. Agents move only with an epoch, so their next host sees the update."""
        super().cut(epoch)
        if not (self._agents or self._shards):
            return
        now = self._core.clock.now()
        pending = {*self._first_messages()}
        self._recorded &= pending
        if now >= self._recording_until:
            for key, suspect in list(self._suspects.items()):
                if key not in pending and suspect.watch is None:
                    self.turn_over(suspect, committed=True)
            if not self._recorded and not self._suspects:
                self._agents = set()
                self._shards = NO_SHARDS
        self._shared.set_evidence(self._evidence(now), wait=False)

    def stop(self) -> None:
        """Stop writing first, so that the suspects stay stored for the agents' next host."""
        self._shared.close()
        super().stop()

    def _is_inherited(self, agent: str) -> bool:
        return agent in self._agents or agent in self._shards

    def _first_messages(self) -> Iterable[bytes]:
        hosts = self._core.roster.hosts
        return (key_of(host.mailbox[0][0]) for host in hosts if host.mailbox and self._is_inherited(host.id))

    def _evidence(self, now: int) -> CrashRecords:
        return CrashRecords(noted=tuple(sorted(self._recorded)), wary_ns=max(0, self._recording_until - now))


def _decoded(data: bytes | None) -> CrashRecords:
    try:
        return msgspec.msgpack.decode(data or b"", type=CrashRecords)
    except msgspec.MsgspecError:
        return CrashRecords()  # losing the evidence only delays detection
