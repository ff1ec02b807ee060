"""Applies task controls to a participant's agents, and answers the leader's probes.

The scheduler and the step gate check each message that is about to run (`participant.agents.mailbox.task_controls`).
That alone keeps a paused or cancelled task from acting. A probe also *sweeps* the cancelled tasks among those it names:
it finds their messages that wait behind others, in timers or at sleeping agents, so that the tasks end soon.

A *sleeper* is an agent that was evicted from memory. Waking it loads its state from the store.
"""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.agents.mailbox.retries import Fired
from participant.agents.mailbox.task_controls import TaskControls
from participant.agents.scheduling import timers
from participant.runtime.cluster.tasks.retries import retry_failed
from participant.runtime.cluster.tasks.tally import Tally
from protocol.control.task_reports import LocalWork, TaskReport
from protocol.control.tasks import CANCELLED, TASK_RESUMING_NS, TaskControl
from protocol.envelope import task_of
from protocol.errors import Refused

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.cluster.operators.failures import Failures
    from participant.runtime.cluster.tasks.requests import TaskRequests
    from participant.runtime.cluster.tasks.waits import TaskWaits
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.sleep.sleeping_turns import SleepingTurns
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from protocol.control.operator_requests import ProbeTasks
    from protocol.epochs.turn_index import Waiting

_AGENTS_PER_SLICE: Final = 1_000
"""A probe yields to the event loop after this many agents."""
_MESSAGES_PER_SLICE: Final = 10_000
"""Turns run between the slices, so many small ones would let the probe of a busy participant time out."""
_TASKS_PER_SLICE: Final = 200
"""Each task may need a page of the sleepers' files."""
_SWEPT_MAX: Final = 5_000
"""Messages and timers of one agent that a probe cancels. The next probe continues."""
_WOKEN_MAX: Final = 500


def _has_messages(host: AgentHost) -> bool:
    return bool(host.mailbox or host.timers or host.retries or host.dead_letters)


def _may_have_work_of(host: AgentHost, tasks: Container[str]) -> bool:
    """A cheap first check. The index also returns agents whose work of these tasks has ended."""
    return bool(host.timers) or any(message.origin in tasks for message, _ in host.unhandled())


class LocalTasks:
    """The tasks of one participant."""

    def __init__(
        self,
        core: Core,
        *,
        requests: TaskRequests,
        waits: TaskWaits,
        scheduler: TurnScheduler,
        sleepers: Sleepers,
        sleeping: SleepingTurns,
        failures: Failures,
        gate: InputGate,
        turn_log: TurnLog | None,
        undoable_kinds: list[str],
    ) -> None:
        self.requests = requests
        self.waits = waits
        self._core = core
        self._scheduler = scheduler
        self._sleepers = sleepers
        self._sleeping = sleeping
        self._failures = failures
        self._gate = gate
        self._turn_log = turn_log
        self._undoable_kinds = undoable_kinds
        self._controls = TaskControls(lambda: core.machine.incarnation)

    def registered(self, table: Mapping[str, TaskControl]) -> None:
        """Take the complete table of controls from a leader, and repeat the open requests."""
        self.update({**dict.fromkeys(self._controls.table), **table})
        self.requests.registered()

    def update(self, changes: Mapping[str, TaskControl | None]) -> None:
        """Apply changed controls, and interrupt the running turns of cancelled tasks."""
        changed = self._controls.update(changes, self._core.clock.now())
        for host in self._scheduler.needing_attention():
            if host.turn is not None and self._may_change(host) and self._controls.mark(host, host.turn.envelope):
                self._scheduler.cancel_marked(host)
        self._scheduler.apply_controls(self._controls)
        # Regrouping decodes the whole backlog, which the stop button of a chat must not cause.
        if changed and any(self._core.roster.backlog.candidates(changed)):
            self._scheduler.regroup()

    async def probe(self, query: ProbeTasks) -> dict[str, Any]:
        """Report what is here of some tasks.

        Raises:
            Refused: The agents are not running, or input is still to be replayed. The leader relies on this.
        """
        self._require_running()
        if query.resuming:
            until = self._core.clock.now() + TASK_RESUMING_NS
            self._controls.resuming.update(dict.fromkeys(filter(self._controls.is_task_paused, query.tokens), until))
            self._core.clock.call_at(until, partial(self._resume_expired, until))
        if query.retry is not None:
            report = await retry_failed(self._core, self._failures, frozenset(query.tokens), query.retry)
        else:
            report = TaskReport(
                sending=bool(self._core.machine.outgoing_bytes),
                undoable_kinds=self._undoable_kinds,
            )
            report.tasks = dict((await self._scan(query)).found)
            report.asleep = [agent for agent in query.maybe_asleep if agent in self._sleepers.asleep]
            if query.counts_only:
                report.tasks = {
                    token: LocalWork(kinds=work.kinds, unfinished=work.unfinished, retrying=work.retrying)
                    for token, work in report.tasks.items()
                }
            report.settled = bool(query.agent) and await self._is_settled(query.agent, query.tokens[0])
            self._require_running()
        return dict(msgspec.to_builtins(report))

    def _resume_expired(self, now: int) -> None:
        resuming = self._controls.resuming
        if resuming and not self._core.lifetime.closed:
            self._controls.resuming = {token: until for token, until in resuming.items() if until > now}
            self.update({})

    def _require_running(self) -> None:
        log = self._gate.log
        if not self._scheduler.running or (log is not None and not log.takes_input):
            raise Refused("not-running", "it is starting, shutting down or rolling back")

    async def _scan(self, query: ProbeTasks) -> Tally:
        tally = Tally(
            query.tokens,
            details=query.details,
            admission=self._scheduler.admission,
            calls=self._scheduler.calls,
            resident=self._core.roster.get,
        )
        cancelled = [] if query.details else list(filter(self._controls.is_cancelled, query.tokens))
        if self._controls.acknowledge(query.acknowledged):
            self.update({})
        self.waits.break_deadlocks(query.tokens)
        self._wake(query.wake, cancelled)
        tally.add_messages(message for message, _ in self._core.machine.router.unrouted)
        candidates = self._core.roster.work.having(query.tokens)
        hosts: Iterable[AgentHost]
        named: Container[str]
        if query.details or cancelled:
            hosts = list(filter(_has_messages, candidates))
            named = frozenset(query.tokens)
        else:
            # One message of each task is enough. In a batch the oldest agents have finished, so the newest go first.
            hosts = filter(_has_messages, reversed(candidates))
            named = tally.wanted
        # The backlog is frozen together with that list, so an agent that is admitted meanwhile is counted once.
        backlog = self._core.roster.backlog.candidates(query.tokens)
        for number, host in enumerate(hosts, 1):
            if not (tally.wanted or cancelled):
                break
            if query.details or _may_have_work_of(host, named):
                tally.add_agent(host)
                if cancelled and self._may_change(host):
                    self._sweep(host)
            if number % _AGENTS_PER_SLICE == 0:
                await asyncio.sleep(0)
        while tally.wanted and (first := next(backlog, None)) is not None:
            # The slice is decoded lazily, because a probe without details ends at the first match.
            tally.add_backlog(chain((first,), islice(backlog, _MESSAGES_PER_SLICE)))
            await asyncio.sleep(0)
        for number, (token, entries) in enumerate(self._sleeping.by_task(tally.wanted), 1):
            await self._count_sleeping(tally, token, entries)
            if number % _TASKS_PER_SLICE == 0:
                await asyncio.sleep(0)
            if query.details and not query.counts_only and self._gate.has_received(token):
                tally.found[token].has_input = True
        return tally

    async def _count_sleeping(self, tally: Tally, token: str, entries: Iterator[Waiting]) -> None:
        counted: set[str] = set()
        # The search yields a turn once for each of its questions.
        for entry in entries:
            if token not in tally.wanted:
                return
            if entry.agent not in counted:
                counted.add(entry.agent)
                tally.add_sleeping_turn(token, entry.agent, entry.turn)
                if len(counted) % _AGENTS_PER_SLICE == 0:
                    await asyncio.sleep(0)

    def _wake(self, with_timers: tuple[str, ...], cancelled: list[str]) -> None:
        """Wake the sleeping agents that have work of cancelled tasks, so that the next probe can sweep them."""
        in_turns = (
            entry.agent
            for token, entries in self._sleeping.by_task(cancelled)
            for entry in entries
            if self._controls.table[token].covers(entry.agent)
        )
        for agent in (*with_timers, *islice(in_turns, _WOKEN_MAX)):
            if (
                agent in self._sleepers.asleep
                and not self._scheduler.paused
                and agent not in self._scheduler.blocker.held
            ):
                self._sleepers.wake(agent)

    def _may_change(self, host: AgentHost) -> bool:
        """Whether an agent is loaded, and is not being handed over. Its last cut may already have been taken then."""
        is_here = self._scheduler.running and self._core.roster.get(host.id) is host
        is_leaving = self._scheduler.paused or host.id in self._scheduler.blocker.held
        return is_here and host.stored_snapshot is None and not host.lacks_code and not is_leaving

    def _sweep(self, host: AgentHost) -> None:
        controls = self._controls
        # Timers fire early, and are then dropped like any message. So the log and the history need nothing new.
        for timer in [timer for timer in host.timers if controls.mode_of(timer[2]) == CANCELLED][:_SWEPT_MAX]:
            timers.remove(host, timer)
            timers.note_fired(host, timer[2])
            self._scheduler.mailboxes.deliver([Fired(*timer[2:])])
        marked = (message for message, _ in host.unhandled() if controls.mark(host, message))
        if list(islice(marked, _SWEPT_MAX)):
            self._scheduler.cancel_marked(host)

    def woken(self, agent: str) -> None:
        """Sweep an agent that has just been loaded. It may be asleep again before the next probe."""
        host = self._core.roster.get(agent)
        if self._controls.table and host is not None and self._may_change(host):
            self._sweep(host)

    async def _is_settled(self, agent: str, token: str) -> bool:
        if (
            self._turn_log is None
            or not self._core.machine.router.is_here(agent)
            or agent in self._scheduler.blocker.held
        ):
            return False
        host = self._core.roster.get(agent)
        messages = [*self._sleepers.messages_of(agent)]
        if host is not None:
            messages += (message for message, _ in host.unhandled())
        if any(task_of(message) == token for message in messages):
            return False
        await self._turn_log.covered()
        return True
