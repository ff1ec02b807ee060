"""Commits an epoch before a paused task resumes, in a cluster without a turn log.

Messages of other tasks overtake paused ones, and a resume survives a rollback. So an older epoch would run the paused
messages first, and the turns that had overtaken them would be replayed on a different state. To prevent that, the
resume is *announced*, which stops overtaking for `TASK_RESUMING_NS`, and then waits for a later epoch.

An epoch may take longer than a request, so a repeated request continues the announcement of the previous one.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from coordinator.runtime.tasks.members import Coordinator, probe
from protocol.control.operator_requests import ProbeTasks
from protocol.control.tasks import TASK_RESUMING_NS
from protocol.errors import Refused

_REQUEST_SECONDS: Final = 8.0
"""It must stay below the read timeout of HTTP clients."""
_POLL_SECONDS: Final = 0.05
_RETRY_SECONDS: Final = 0.5
_RENEW_NS: Final = TASK_RESUMING_NS // 6


class _Announcement(NamedTuple):
    """All members have stopped overtaking, without a break since before the epoch that follows `after_epoch`."""

    scope: object
    after_epoch: int
    renewed_at: int


class Resumes:
    """The announced resumes of one coordinator."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._ledger = coordinator.leader.ledger
        self._announced: dict[str, _Announcement] = {}

    async def wait_until_safe(self, token: str) -> None:
        """Return when a task may resume.

        Raises:
            Refused: No epoch has committed in time, or the leader has changed. The request should be repeated.
        """
        try:
            async with asyncio.timeout(_REQUEST_SECONDS):
                while self._needs_epoch(token):
                    if not self._coordinator.leader.leading:
                        raise Refused("not-leader", "the leader has changed; try again")
                    announced = self._current(token)
                    if announced is None or self._coordinator.now() >= announced.renewed_at + _RENEW_NS:
                        await self._announce(token)
                        continue
                    if self._ledger.state.committed > announced.after_epoch:
                        return
                    if not self._ledger.epochs.open():
                        await self._coordinator.trigger_epoch("to resume a task")
                    await asyncio.sleep(_POLL_SECONDS)
        except TimeoutError:
            problem = f"task {token!a} is still paused, because the epoch that a resume needs has not committed yet"
            raise Refused("still-paused", f"{problem}; try again, or run `cleancut doctor`") from None

    def _needs_epoch(self, token: str) -> bool:
        state = self._ledger.state
        is_paused = token in state.tasks and state.tasks[token].pauses_any
        return is_paused and self._ledger.policy.durability != "turn" and bool(state.topology.members)

    def _scope(self, token: str) -> object:
        """Return what must stay the same. A new member, or a new pause, is not covered by an announcement."""
        state = self._ledger.state
        return state.incarnation, state.topology.version, state.tasks.get(token)

    def _current(self, token: str) -> _Announcement | None:
        announced = self._announced.get(token)
        if announced is None or announced.scope != self._scope(token):
            return None
        return announced if self._coordinator.now() < announced.renewed_at + TASK_RESUMING_NS else None

    async def _announce(self, token: str) -> None:
        scope = self._scope(token)
        sent_at = self._coordinator.now()
        if (await probe(self._coordinator, ProbeTasks(tokens=(token,), resuming=True))).unanswered:
            await asyncio.sleep(_RETRY_SECONDS)
            return
        self._announced = {task: announced for task, announced in self._announced.items() if self._current(task)}
        previous = self._announced.get(token)
        after_epoch = self._ledger.state.epoch if previous is None else previous.after_epoch
        self._announced[token] = _Announcement(scope, after_epoch, sent_at)
