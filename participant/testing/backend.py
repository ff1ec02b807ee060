"""The backend of `Cluster.client`: it uses each agent's participant, and moves the clock while it waits."""

# ruff: noqa: SLF001 - these members of the cluster are private only to keep them out of its public API

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from participant.clients.local_backend import InProcessBackend
from protocol.errors import Refused, UnknownAgent
from protocol.ids import agent_id

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from participant.agents.agent import Agent
    from participant.clients.backend import InputOptions
    from participant.runtime.api.calling.stream import Stream
    from participant.runtime.api.calling.task_handle import TaskHandle
    from participant.runtime.participant import Participant
    from protocol.control.operator_requests import DecideTurns
    from protocol.control.tasks import BulkResult, TaskAction
    from protocol.task_selection import TaskSelection


class _Cluster(Protocol):
    """What the backend uses of `participant.testing.cluster.Cluster`, which imports this module."""

    participants: dict[str, Participant]
    _crashed: dict[str, tuple[Agent, ...]]

    def participant_of(self, agent: str) -> Participant: ...
    def task(self, token: str) -> TaskHandle: ...
    async def wait_quiet(self, *, timers: bool, timeout: float) -> int: ...
    async def _while_time_passes[T](self, work: Awaitable[T]) -> T: ...
    async def _answered[T](self, agent: str, timeout: float | None, call: Awaitable[T]) -> T: ...


class ClusterBackend(InProcessBackend):
    """Implements `participant.clients.backend.Backend`. The timeouts of calls are on the cluster's clock."""

    def __init__(self, cluster: _Cluster) -> None:
        self._cluster = cluster

    def _host(self, agent: str) -> Participant:
        try:
            return self._cluster.participant_of(agent_id(agent))
        except UnknownAgent as error:
            raise Refused("no-agent", str(error)) from None

    def _members(self) -> list[Participant]:
        return list(self._cluster.participants.values())

    def _unanswered(self, agent: str) -> list[dict[str, str]]:
        with suppress(UnknownAgent):
            if agent and self._cluster.participant_of(agent) in self._members():
                return []
        return [{"participant": name, "why": "it has crashed"} for name in self._cluster._crashed]

    async def call(self, agent: str, message: object, options: InputOptions, *, answer: object) -> object:
        call = super().call(agent, message, options | {"timeout": None}, answer=answer)
        return await self._cluster._answered(agent, options["timeout"], call)

    def stream(
        self, agent: str, message: object, options: InputOptions, *, answer: object, item: object, after: str
    ) -> Stream[Any]:
        stream = super().stream(agent, message, options | {"timeout": None}, answer=answer, item=item, after=after)
        return stream.around(lambda start: self._cluster._answered(agent, options["timeout"], start()))

    async def act_on_tasks(self, action: TaskAction, selection: TaskSelection) -> BulkResult:
        return await self._cluster._while_time_passes(super().act_on_tasks(action, selection))

    async def decide_turns(self, decision: DecideTurns, seconds: float | None) -> dict[str, Any]:
        return await self._cluster._while_time_passes(super().decide_turns(decision, seconds))

    async def _take_epoch(self, reason: str) -> int:
        if down := self._unanswered(""):
            problem = f"no epoch can be taken, because {down[0]['participant']} has crashed"
            raise Refused("not-running", f'{problem}; call restore() or resume() first, or pass epoch="latest"')
        return await self._cluster._while_time_passes(super()._take_epoch(reason))

    def task(self, token: str) -> TaskHandle:
        return self._cluster.task(token)

    async def wait_quiet(self, seconds: float | None, *, timers: bool) -> int:
        return await self._cluster.wait_quiet(timers=timers, timeout=math.inf if seconds is None else seconds)
