"""Permanently deletes ("forgets") on-demand agents, through `ctx.forget` or at an operator's request.

A deleted agent's undelivered outputs stay with a placeholder until they reach their sinks. So do the dead letters of
those that a sink refuses: creating the agent again for them would repeat the side effects of its ``on_start``.

A *sleeper* is an agent that was evicted from memory. Waking it loads its state from the store.
"""

from __future__ import annotations

import logging
from heapq import nsmallest
from itertools import islice
from typing import TYPE_CHECKING, cast

from participant.agents.calls.answers import FORGOTTEN
from participant.agents.failures.policies import DeadLettered
from participant.agents.hosting.forgetting import forgotten_host, inherited_messages, pass_journals, pass_outputs
from participant.agents.persistence.shard_notes import RENEWED
from participant.agents.workflows.replies import open_requests_at
from participant.logs.turns.records import DecidedRecord
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from protocol.errors import Refused, SnapshotError, describe
from protocol.shards import Shards

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import Delivery
    from participant.runtime.api.ingress.replies import Replies
    from participant.runtime.execution.history import Recorder
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.sleep.waker import Waker
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.execution.unsaved_changes import UnsavedChanges
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.observer import Observer
    from participant.workflows.agent import WorkflowAgent
    from protocol.agent_selection import AgentPattern
    from protocol.epochs.manifest import AgentSnapshot

_PAGE_MAX = 100
"""Agents that are forgotten without a pause. Each takes up to a millisecond of the event loop."""

log = logging.getLogger("cleancut.participant")


class Forgetting(Part):
    def __init__(
        self,
        core: Core,
        *,
        scheduler: TurnScheduler,
        sleepers: Sleepers,
        waker: Waker,
        replies: Replies,
        steps: StepRunner | None,
        turn_log: TurnLog | None,
        unsaved: UnsavedChanges,
        history: Recorder,
        observer: Observer | None,
    ) -> None:
        self._core = core
        self._scheduler = scheduler
        self._sleepers = sleepers
        self._waker = waker
        self._replies = replies
        self._steps = steps
        self._turn_log = turn_log
        self._unsaved = unsaved
        self._history = history
        self._observer = observer
        self.files_forgotten: Callable[[str], None] = lambda _: None
        self._holders: dict[str, AgentHost] = {}
        """Hosts that keep the outputs of forgotten agents."""

    def after_turn(self, host: AgentHost) -> None:
        """Delete an agent whose `ctx.forget` turn has committed. Its waiting messages go to a fresh agent."""
        waiting = inherited_messages(host)
        if host.dead_letters:
            log.warning("agent %s was forgotten, which discarded its %d dead letters", host.id, len(host.dead_letters))
        self._replies.forgotten(host, ())
        self._end(host.id, host, dropped=None)
        self._scheduler.mailboxes.deliver(waiting, may_defer=False)
        if (new := self._core.roster.get(host.id)) is not None:
            pass_journals(host, new)

    def matching(self, pattern: AgentPattern, after: str) -> tuple[list[str], str]:
        """Return the matches among the next on-demand agents by id, and where to continue, or "" at the end."""
        roster = self._core.roster
        asleep = self._sleepers.asleep
        prefix = pattern.prefix
        known: set[str] = {host.id for host in roster.hosts if host.on_demand and not host.forgotten}
        known.update(roster.backlog.by_agent, islice(asleep.after(max(after, prefix)), _PAGE_MAX))
        known.update(holder.id for holder in self.with_dead_letters())
        if prefix in asleep:
            known.add(prefix)
        page = nsmallest(_PAGE_MAX, (agent for agent in known if agent > after and agent.startswith(prefix)))
        matches = [agent for agent in page if agent in pattern]
        return matches, page[-1] if len(page) == _PAGE_MAX else ""

    async def ended_workflows(self, agents: list[str], seconds_ago: float) -> list[str]:
        """Return those that are workflows, have ended at least that long ago, and have no work. It wakes none."""
        records = {agent: record for agent in agents if (record := self._stored_record(agent)) is not None}
        copies = await in_thread(lambda: {agent: self._copy_of(record) for agent, record in records.items()})
        latest_end = self._scheduler.calls.time_of_day() / 1e9 - seconds_ago
        ended = []
        for agent in agents:
            host = self._core.roster.get(agent)
            if self._sleepers.messages_of(agent) or (host is not None and _has_work(host)):
                continue
            if (record := self._stored_record(agent)) is not None:
                host = copies[agent] if record == records.get(agent) else None  # it may have run during the read
            if host is None or host.forgotten or host.lacks_code or not host.agent.__cleancut_fallback__:
                continue
            if cast("WorkflowAgent", host.agent).has_ended_by(latest_end):
                ended.append(agent)
        return ended

    def _stored_record(self, agent: str) -> AgentSnapshot | None:
        """Return the record of an agent whose state is only in the store."""
        if (host := self._core.roster.get(agent)) is not None:
            return host.stored_snapshot
        return self._sleepers.record(agent) if agent in self._sleepers.asleep else None

    def _copy_of(self, record: AgentSnapshot) -> AgentHost:
        try:
            return self._waker.copy_of(record)
        except SnapshotError as error:
            problem = f"{record.id} cannot be read, so it is not known whether it has ended: {describe(error)}"
            raise Refused("not-running", f"{problem}. Try again, or forget it by its name") from None

    def forget_now(self, agent: str) -> bool:
        """Forget an agent with all its messages, whatever it is doing. Returns False if there is none."""
        if agent in self._core.roster.backlog:
            self._sleepers.wake(agent)
        turn = self._sleepers.turn_of(agent)
        host = self._core.roster.get(agent) or (None if turn is None else self._sleepers.wake(agent))
        if host is None and agent not in self._sleepers.asleep:
            return self._drop_dead_letters(agent)
        dropped = [] if host is None else list(host.unhandled())
        if host is not None:
            asleep = [(message, b"") for message in self._sleepers.messages_of(agent)]
            calls = [delivery for delivery in (*asleep, *dropped) if delivery[0].is_call]
            calls += ((request, b"") for request in open_requests_at(host))
            if (turn := turn or host.suspended_turn) is not None and self._steps is not None:
                self._steps.closer.forgotten(host, turn)
            for message, data in calls:
                letter = DeadLettered(
                    agent=host.id, message=message, data=data, reason=FORGOTTEN, attempts=0, at=0, cause="forgotten"
                )
                self._scheduler.calls.notices.dead_lettered(host, letter)
            self._replies.forgotten(host, [message.id for message, _ in calls], awaited_only=True)
        self._end(agent, host, dropped=dropped)
        return True

    def _drop_dead_letters(self, agent: str) -> bool:
        """Drop the refused outputs of an agent that is already forgotten. Returns False if there are none."""
        holder = self._holders.get(agent)
        if holder is None or not holder.dead_letters:
            return False
        for letter in holder.dead_letters.all():
            self.drop_dead_letter(holder, letter.message.id)
        return True

    def drop_dead_letter(self, holder: AgentHost, identity: bytes) -> None:
        """Drop one refused output of a forgotten agent."""
        if self._turn_log is not None:
            self._turn_log.add(DecidedRecord(holder.id, identity, retried=False))
        holder.dead_letters.pop(identity)
        holder.touch()

    def with_dead_letters(self) -> list[AgentHost]:
        """Return the holders that keep refused outputs. The scheduler does not know them."""
        return [holder for holder in self._holders.values() if holder.dead_letters]

    def _end(self, agent: str, host: AgentHost | None, *, dropped: list[Delivery] | None) -> None:
        core = self._core
        if self._observer is not None:
            self._observer.forgotten(agent)
        if self._turn_log is not None:
            self._turn_log.forgotten(agent, dropped)
        self._unsaved.add(agent)
        self._replies.delete_all(agent)
        self._history.forgotten(agent)
        self.files_forgotten(agent)
        if not core.roster.notes.renewed(agent):
            core.roster.notes.add(RENEWED, Shards.around((agent,)))
        self._sleepers.remove(agent)
        if host is None:
            return
        self._scheduler.drop(host)
        core.roster.remove((host,))
        if host.outputs:
            holder = forgotten_host(agent, host.registry, host.state.clock)
            holder.outputs = host.outputs
            core.roster.add((holder,))

    def pass_outputs(self, host: AgentHost) -> None:
        """Give a new agent the undelivered outputs of a deleted agent with the same id."""
        if (holder := self._holders.get(host.id)) is not None:
            pass_outputs(holder, host)
            self._core.roster.remove((holder,))

    def cut(self, epoch: int) -> None:
        del epoch
        self._core.roster.remove(
            [holder for holder in self._holders.values() if not (holder.outputs or holder.dead_letters)]
        )

    def added(self, hosts: Sequence[AgentHost]) -> None:
        self._holders.update((host.id, host) for host in hosts if host.forgotten)

    def removed(self, hosts: Sequence[AgentHost]) -> None:
        for host in hosts:
            self._holders.pop(host.id, None)


def _has_work(host: AgentHost) -> bool:
    return bool(host.unhandled() or host.dead_letters)
