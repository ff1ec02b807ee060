"""Suspects that go from worker to worker with their agents (`participant.agents.failures.deaths.Legacy`)."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.failures.deaths import UNKNOWN, Legacy
from participant.runtime.execution.turns.shared_marks import SharedMarks
from participant.runtime.execution.turns.suspects import Suspect, Suspects, key_of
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
"""One write notes so many messages of the agent whose turn begins, and the first one of each other agent."""


class SharedSuspects(Suspects):
    """Those of one worker."""

    def __init__(self, core: Core, folder: DatabaseFolder) -> None:
        self._core, self._folder = core, folder
        self._shared = SharedMarks(partial(folder.replace, FILE))
        self._begin(self._shared)
        self._agents: set[str] = set()
        self._shards = NO_SHARDS
        """These and `_agents` have come from a lost worker."""
        self._wary_until = self._writes_left = 0
        self._noted: set[bytes] = set()

    async def recover(self) -> None:
        """Count the death of the process whose log this one has replayed. Raises `StoreError`."""
        legacy = _decoded(await asyncio.to_thread(self._folder.get, FILE)).after_death()
        named = (host.id for host in self._core.roster.hosts if not host.on_demand)
        await self._inherit(legacy, named, self._core.machine.router.shards)

    async def arrive(self, order: Resume) -> None:
        """Take over what the former host of these agents has left. Raises `StoreError`."""
        former = f"{self._core.cluster}/{order.part.participant}"
        legacy = _decoded(await asyncio.to_thread(self._folder.get, FILE, log=former))
        if legacy.wary_ns or legacy.marks:
            await self._inherit(legacy, order.agents, order.shards)

    async def _inherit(self, legacy: Legacy, agents: Iterable[str], shards: Shards) -> None:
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
        self._wary_until, self._writes_left = max(self._wary_until, now + legacy.wary_ns), WARY_WRITES_MAX
        await asyncio.to_thread(self._shared.note, self._rest(now), wait=True)

    def begins(self, message: Envelope, now: int) -> Suspect | None:
        """See `Suspects.begins`. The event loop may wait here for a commit."""
        if now < self._wary_until and self._writes_left and self._is_inherited(message.target):
            key = key_of(message)
            if key not in self._noted and key not in self._suspects:
                self._writes_left -= 1
                ahead = islice(self._core.roster.by_id[message.target].mailbox, _AHEAD)
                self._noted = {*islice(self._first_messages(), WARY_MESSAGES_MAX), *(key_of(each) for each, _ in ahead)}
                self._shared.note(self._rest(now), wait=True)
        return super().begins(message, now) if self._suspects else None

    def cut(self, epoch: int) -> None:
        """Forget what is over. Agents leave only with an epoch, so their next host learns of it."""
        super().cut(epoch)
        if not (self._agents or self._shards):
            return
        now, here = self._core.clock.now(), {*self._first_messages()}
        self._noted &= here
        if now >= self._wary_until:
            for key, suspect in list(self._suspects.items()):
                if key not in here and suspect.watch is None:
                    self.turn_over(suspect, committed=True)
            if not self._noted and not self._suspects:
                self._agents, self._shards = set(), NO_SHARDS
        self._shared.note(self._rest(now), wait=False)

    def stop(self) -> None:
        """See `Suspects.stop`. The agents may go on elsewhere, so their suspects stay."""
        self._shared.close()
        super().stop()

    def _is_inherited(self, agent: str) -> bool:
        return agent in self._agents or agent in self._shards

    def _first_messages(self) -> Iterable[bytes]:
        hosts = self._core.roster.hosts
        return (key_of(host.mailbox[0][0]) for host in hosts if host.mailbox and self._is_inherited(host.id))

    def _rest(self, now: int) -> Legacy:
        return Legacy(noted=tuple(sorted(self._noted)), wary_ns=max(0, self._wary_until - now))


def _decoded(data: bytes | None) -> Legacy:
    try:
        return msgspec.msgpack.decode(data or b"", type=Legacy)
    except msgspec.MsgspecError:
        return Legacy()  # that only delays a verdict
