"""Writes pauses and cancellations of tasks to the ledger, and records when each cancellation is complete.

Many tasks share a ledger entry, because each entry costs a sync and a message to every participant.
"""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any, Final

from coordinator.leader.events import CommandRequested
from coordinator.ledger.commands import ControlTasksCommand, TasksEndedCommand, sentence
from protocol.control.tasks import CANCELLED, TaskControl, TaskMode
from protocol.errors import Refused
from protocol.limits import COMMAND_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Iterator

    from coordinator.runtime.tasks.detector import Detector
    from coordinator.runtime.tasks.members import Coordinator

_COMMAND_SECONDS: Final = 15.0
_RETRY_SECONDS: Final = 0.5
_TOKENS_PER_COMMAND: Final = 500
"""A command is refused as a whole if the table lacks room, so it must be a small part of the table."""


def command_batches(tokens: Iterable[str]) -> Iterator[tuple[str, ...]]:
    """Split tokens into groups that each fit into a ledger command."""
    batch: list[str] = []
    size = 0
    for token in tokens:
        batch.append(token)
        size += len(json.dumps(token)) + 1
        if size > COMMAND_BYTES_MAX // 2 or len(batch) == _TOKENS_PER_COMMAND:
            yield tuple(batch)
            batch = []
            size = 0
    if batch:
        yield tuple(batch)


class Controls:
    """The leader's access to the table of controls. `spawn` runs a coroutine in the background."""

    def __init__(
        self, coordinator: Coordinator, detector: Detector, spawn: Callable[[Coroutine[Any, Any, None]], object]
    ) -> None:
        self._coordinator = coordinator
        self._ledger = coordinator.leader.ledger
        self._detector = detector
        self._spawn = spawn
        self.cancelling: set[str] = set()
        """The cancelled tasks whose end is awaited."""
        self._examined: dict[str, TaskControl] | None = None
        self._ended: dict[tuple[int, int], list[str]] = {}
        """Tasks whose end is about to be recorded, by incarnation and epoch."""

    async def set_mode(self, tokens: tuple[str, ...], mode: TaskMode, by: str, agent: str) -> None:
        """Commit a control. Any later probe follows it on each connection, so a member that answers has applied it."""
        await self._propose(ControlTasksCommand(tasks=tokens, mode=mode, by=sentence(by), agent=agent))
        if self._coordinator.flush_ledger_copy is not None:
            await self._coordinator.flush_ledger_copy()

    def follow_cancellations(self) -> None:
        """Start to wait for the ledger's open cancellations."""
        table = self._ledger.state.tasks
        if not self._coordinator.leader.leading or table is self._examined:
            return
        self._examined = table
        for token, control in table.items():
            if control.mode == CANCELLED and not control.ended_in and token not in self.cancelling:
                self.cancelling.add(token)
                self._spawn(self._finish_cancellation(token))

    async def _finish_cancellation(self, token: str) -> None:
        """Wait for a cancelled task. The detector's probes make the members remove its messages and timers."""
        tokens = [token]
        try:
            verdict = await self._detector.wait(token)
            assert verdict is not None, "only an epoch ends this wait"
            # An epoch ends its waits together. The first of them records all.
            key = verdict.incarnation, verdict.epoch
            if key in self._ended:
                self._ended[key].append(token)
                return
            self._ended[key] = tokens
            await asyncio.sleep(0)
            del self._ended[key]
            for batch in command_batches(tokens):
                await self._propose(
                    TasksEndedCommand(tasks=batch, epoch=verdict.epoch, incarnation=verdict.incarnation)
                )
        except Refused:
            await asyncio.sleep(_RETRY_SECONDS)
        # Those that are still open are taken up again, now or in this coordinator's next term.
        self.cancelling.difference_update(tokens)
        self._examined = None
        self.follow_cancellations()

    async def _propose(self, command: ControlTasksCommand | TasksEndedCommand) -> None:
        result = await self._coordinator.ask(
            lambda request: CommandRequested(request=request, command=command), _COMMAND_SECONDS
        )
        if not result["ok"]:
            raise Refused(result["code"], result["sentence"])
