"""Looks up suspended turns, and resumes one when its question is answered.

A turn that only waits is suspended: dropped from memory, and replayed later. It is described by
`AgentHost.suspended_turn` while its agent is in memory, and by `AgentSnapshot.waits` while the agent sleeps. The
scheduler resumes it at its deadline, or on a cancellation or reply, which are messages and wake the agent. A person's
answer is not a message: it is stored in the effect ledger so that it survives rollbacks, and has to be looked up there.

As in a handover, the next epoch saves the turn's mailbox and journal. Suspension itself writes nothing, and a crash at
any point at worst runs the turn once more.
"""

from __future__ import annotations

import asyncio
from itertools import chain
from typing import TYPE_CHECKING, Final

from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.runtime.execution.steps.questions import Sleeping
from protocol.epochs.turn_index import Waiting, find_turns, turn_of
from protocol.errors import Refused, describe
from protocol.limits import ASKED_AGAIN_SECONDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import EnterTopology
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.sleep.waker import Waker
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.shared.core import Core
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.epochs.sleeping_turns import SleepingTurn

_FIRST_PAUSE_SECONDS: Final = 0.001
_PAUSE_SECONDS_MAX: Final = 0.2
_IDLE_POLLS_MAX: Final = 20
"""Idle polls before a replay counts as blocked. It is also idle briefly, such as during ledger writes."""


class SleepingTurns(Part, Sleeping):
    """The suspended turns of one participant."""

    def __init__(
        self, core: Core, scheduler: TurnScheduler, sleepers: Sleepers, waker: Waker, steps: StepRunner | None
    ) -> None:
        self._core = core
        self._scheduler = scheduler
        self._sleepers = sleepers
        self._waker = waker
        self._steps = steps
        self._waking: dict[AgentHost, None] = {}
        """Hosts that started waking with a suspended turn. Some may have finished loading."""

    # --- queries ------------------------------------------------------------------------------------------------------

    def find(self, *, agent: str = "", name: str = "", before: tuple[int, str] | None = None) -> Iterator[Waiting]:
        """Search the turns of agents that are not in memory (see `find_turns`). Any thread may consume the result."""
        asleep = self._sleepers.asleep
        if agent:
            turn = self._sleepers.turn_of(agent)
            return find_turns([(agent, turn)] if turn else (), (), bool, name=name, before=before)
        return find_turns(
            self._unfiled(), asleep.filed.views, set(asleep.filed.superseded).__contains__, name=name, before=before
        )

    def by_task(self, tokens: Iterable[str]) -> Iterator[tuple[str, Iterator[Waiting]]]:
        """Yield each token with a search for its turns. Unlike `find` for each, this passes over all turns once."""
        unfiled: dict[str, list[tuple[str, SleepingTurn]]] = {token: [] for token in tokens}
        if not unfiled:
            return
        for agent, turn in self._unfiled():
            for token in {message.origin for message in turn.messages if message.origin in unfiled}:
                unfiled[token].append((agent, turn))
        filed = self._sleepers.asleep.filed
        views = filed.views
        superseded = set(filed.superseded)
        for token, turns in unfiled.items():
            yield token, find_turns(turns, views, superseded.__contains__, name=token)

    def all(self) -> Iterator[tuple[str, SleepingTurn]]:
        """Iterate over all such turns with their agents, unordered. Reads each file page only once."""
        filed = self._sleepers.asleep.filed
        records = filed.records() if any(view.file.has_turns for view in filed.views) else ()
        return chain(self._unfiled(), ((record.id, turn) for record in records if (turn := turn_of(record))))

    def _unfiled(self) -> list[tuple[str, SleepingTurn]]:
        records = filter(None, [host.stored_snapshot for host in list(self._waking)])
        return [
            *self._sleepers.asleep.turns.items(),
            *((record.id, turn) for record in records if (turn := turn_of(record))),
        ]

    async def copies(self, origin: str) -> list[AgentHost]:
        """Load read-only copies of the sleeping agents that work on the input `origin`. Raises `Refused`."""
        records = [*filter(None, map(self._record, sorted({waiting.agent for waiting in self.find(name=origin)})))]
        try:
            hosts = await in_thread(lambda: [*map(self._waker.copy_of, records)]) if records else []
        except Exception as error:  # noqa: BLE001 - an agent's own constructor may raise anything
            raise Refused("refused", f"a sleeping agent of this task cannot be read: {describe(error)}") from None
        return [host for host in hosts if self._sleepers.turn_of(host.id) is not None]

    def _record(self, agent: str) -> AgentSnapshot | None:
        host = self._core.roster.get(agent)
        return self._sleepers.record(agent) if host is None else host.stored_snapshot

    def count(self) -> int:
        """Count the open questions of agents that are not in memory."""
        return self._sleepers.asleep.filed.questions + sum(len(turn.questions) for _, turn in self._unfiled())

    def count_all(self) -> int:
        return self.count() + sum(
            len(host.questions) for host in self._scheduler.needing_attention() if host.suspended_turn is not None
        )

    def of(self, agent: str) -> SleepingTurn | None:
        """Return an agent's suspended turn, whether or not the agent is in memory."""
        host = self._core.roster.get(agent)
        return (
            host.suspended_turn if host is not None and host.stored_snapshot is None else self._sleepers.turn_of(agent)
        )

    def is_here(self, agent: str) -> bool:
        return self._core.roster.get(agent) is not None or agent in self._core.machine.router.shards

    # --- answers ------------------------------------------------------------------------------------------------------

    async def ask_again(self, token: str) -> None:
        """Replay the turn with this question until it asks again, which reveals the expected answer type."""
        if not token or not self._core.machine.router.shards:
            return
        in_memory = (host.id for host in self._core.roster.work.asking(token))
        agent = next(in_memory, "") or next(
            (match.agent for match in self.find(name=token) if match.token == token), ""
        )
        loop = asyncio.get_running_loop()
        delay = _FIRST_PAUSE_SECONDS
        deadline = loop.time() + ASKED_AGAIN_SECONDS
        idle_polls = 0
        while agent and (self._resume(agent, token) or self._will_ask_again(agent, token)):
            if loop.time() >= deadline or self._core.lifetime.ended.is_set():
                why = f"{agent} is asleep and cannot wake now, so the answer was not accepted"
                raise Refused("not-running", f"{why}. Try again; `cleancut status` shows agents that cannot wake")
            host = self._core.roster.get(agent)
            idle_polls = idle_polls + 1 if host is not None and self._scheduler.only_waits(host) else 0
            if idle_polls > _IDLE_POLLS_MAX:
                return  # new code waits for something else first
            await asyncio.sleep(delay)
            delay = min(1.5 * delay, _PAUSE_SECONDS_MAX)

    def _will_ask_again(self, agent: str, token: str) -> bool:
        """Whether an agent's turn is going to ask this question again, without any help."""
        host = self._core.roster.get(agent)
        question = None if host is None else host.questions.get(token)
        if host is None or question is None or question.answer is not None or not host.may_have_slept:
            return False
        if host.stopped or host.parked is not None or host.next_retry() is not None:
            return False
        return bool(host.mailbox) and not host.hold_reason

    def answered(self, agent: str, token: str) -> None:
        self._resume(agent, token)

    def _resume(self, agent: str, token: str) -> bool:
        """Resume the agent's suspended turn if it has this question. Return whether it does."""
        turn = self.of(agent)
        if turn is None or turn.question(token) is None:
            return False
        if self._scheduler.running and (host := self._core.roster.get(agent) or self._sleepers.wake(agent)):
            self._scheduler.suspender.resume(host)
        return True

    def entered(self, effect: EnterTopology) -> None:
        """Check whether newly arrived sleeping agents had questions answered after their epoch."""
        del effect
        if self._steps is not None and self._scheduler.running and self.count():
            self._steps.rollbacks.wake_answered_turns()

    def added(self, hosts: Sequence[AgentHost]) -> None:
        self._waking.update(
            (host, None) for host in hosts if host.stored_snapshot is not None and host.stored_snapshot.waits
        )

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        if not self._waking:
            return
        for host in hosts:
            self._waking.pop(host, None)
