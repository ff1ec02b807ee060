"""Checks that sleeping (eviction from memory) does not change an agent, and that a deleted one is gone (I51).

The oracle keeps each agent as it was when it fell asleep, and presents it to the other oracles as if it were in memory,
so they compare it with each cut, log, restore and handover. It must wake unchanged. At each cut, the process must list
exactly these agents as asleep and know when to wake them, whether their records are in memory or have been spilled to
disk (*filed*).
"""

from __future__ import annotations

from collections import deque
from copy import copy
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.admission.backlog import Backlog
from participant.agents.hosting.host import AgentHost, decode_envelope
from participant.agents.messaging.messages import MessageRegistry
from participant.snapshots.loading import load_agent
from participant.snapshots.sleepers import first_timer
from participant.state.fields import CutClock
from protocol.epochs.packs import ChunkReader
from protocol.limits import CONTENT_BYTES_MAX
from simulations.oracles.recovery.timers import timers_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.runtime.lifecycle.driver import Driver
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.shards import Shards
    from simulations.cluster.participant import ParticipantProcess


class SleepOracle:
    """The sleeping and waking agents of one process."""

    def __init__(self, process: ParticipantProcess) -> None:
        self._process = process
        self.asleep: dict[str, AgentHost] = {}
        self.recovered_backlog: Backlog | None = None
        """Set while a replayed log is checked, before the process has adopted its backlog."""

    def _backlog(self) -> Backlog:
        if self.recovered_backlog is not None:
            return self.recovered_backlog
        return Backlog() if self._process.driver is None else self._process.driver.roster.backlog

    def uncreated(self) -> dict[str, tuple[bytes, ...]]:
        """The backlog's messages for agents that do not exist yet. `hosts` has those for sleeping agents."""
        return {agent: messages for agent, messages in self._backlog().by_agent.items() if agent not in self.asleep}

    def hosts(self, in_memory: Iterable[AgentHost] | None = None) -> list[AgentHost]:
        """All agents of the process, asleep or not."""
        hosts = dict(self.asleep)
        for host in self._process.hosts if in_memory is None else in_memory:
            # A waking agent has no state yet, but may already have new messages.
            if host.stored_snapshot is not None:
                if host.id not in hosts:
                    raise Violation("I51", f"{self._process.name} wakes {host.id}, which does not sleep there")
                waking = hosts[host.id] = copy(hosts[host.id])
                waking.mailbox = deque((*waking.mailbox, *host.mailbox))
                waking.dead_letters = host.dead_letters
            elif host.id in hosts:
                raise Violation("I51", f"{self._process.name} has another {host.id} beside the one that sleeps")
            elif not host.forgotten:
                hosts[host.id] = host
        return with_backlog(hosts.values(), self._backlog())

    def fell_asleep(self, host: AgentHost) -> None:
        """Keep an agent that was evicted from memory."""
        self.asleep[host.id] = host
        self._process.cluster.probes.hit("waiting.fell_asleep" if host.mailbox else "sleep.fell_asleep")

    def woke(self, host: AgentHost) -> None:
        """Check that an agent woke exactly as it fell asleep."""
        before = self.asleep.pop(host.id, None)
        form = self._process.cluster.workload.forms.at_cut
        if before is None or (form(host), timers_of(host)) != (form(before), timers_of(before)):
            raise Violation("I51", f"{self._process.name}: {host.id} wakes with another state or other timers")
        if before.mailbox and _turn_of(before, len(before.mailbox)) != _turn_of(host, len(before.mailbox)):
            raise Violation("I62", f"{self._process.name}: {host.id} wakes with other messages, steps or questions")
        self._process.cluster.probes.hit("sleep.woken_by_message" if host.mailbox else "sleep.woken_by_timer")

    def cut(self, driver: Driver) -> None:
        """At a cut, check the process's index of sleeping agents and their timers and questions."""
        name = self._process.name
        asleep = driver.sleepers.asleep
        hit = self._process.cluster.probes.hit
        expected = sorted(agent for agent in self.asleep if driver.core.roster.get(agent) is None)
        listed = list(asleep.after(""))
        if listed != expected or len(asleep) != len(expected):
            raise Violation("I51", f"{name} counts {len(asleep)} sleepers and lists {listed}; there are {expected}")
        filed = [agent for agent in expected if agent in asleep.filed]
        admission = driver.scheduler.admission
        queued = {*admission.due, *admission.flows.throttle.line_of}
        not_queued = (agent for agent in filed if agent not in queued)
        dues = [due for agent in not_queued if (due := first_timer(driver.sleepers.record(agent))) is not None]
        alarm = asleep.filed.next_due()
        if dues and (alarm is None or alarm > min(dues)):
            raise Violation("I51", f"{name} looks at its sleeper files at {alarm}; a timer there is due at {min(dues)}")
        asked = sorted((agent, token) for agent, host in self.asleep.items() for token in host.questions)
        questions = [question for question in driver.sleeping.find() if question.token]
        shown = sorted((question.agent, question.token) for question in questions)
        if shown != asked or driver.sleeping.count() != len(asked):
            raise Violation("I62", f"{name} counts {driver.sleeping.count()} and lists {shown}; asleep are {asked}")
        for probe, seen in (
            ("waiting.filed", asleep.filed.questions),
            ("sleep.filed", filed),
            ("sleep.filed_with_timer", dues),
            ("sleep.file_hidden", asleep.filed.tombstones),
            ("sleep.files_merging", asleep.filed.merging),
        ):
            if seen:
                hit(probe)

    def forgotten(self, agent: str) -> None:
        """Record that an agent was deleted."""
        slept = self.asleep.pop(agent, None) is not None
        self._process.cluster.probes.hit("sleep.forgotten_asleep" if slept else "sleep.forgotten")

    def released(self, gone: Shards) -> None:
        """Drop the sleeping agents of released shards."""
        self.asleep = {agent: host for agent, host in self.asleep.items() if agent not in gone}

    def adopted(self, records: Iterable[AgentSnapshot]) -> list[AgentHost]:
        """Load and return the sleeping agents whose records the process has taken over."""
        cluster = self._process.cluster
        hosts = []
        read = partial(ChunkReader(cluster.store.as_written).join, size_max=CONTENT_BYTES_MAX)
        for record in records:
            agent = cluster.workload.take(record.id)
            host = self.asleep[record.id] = AgentHost(agent, MessageRegistry.of_agents([agent], ()), CutClock())
            load_agent(host, record, read, now=record.timers_at or 0)
            hosts.append(host)
            cluster.probes.hit("waiting.adopted" if record.waits else "sleep.adopted")
        return hosts


def with_backlog(hosts: Iterable[AgentHost], backlog: Backlog) -> list[AgentHost]:
    """Return the agents as if their messages in the backlog were in their mailboxes."""
    merged = list(hosts)
    for index, host in enumerate(merged if backlog else ()):
        if host.id in backlog:
            waiting = ((decode_envelope(data), data) for data in backlog.by_agent[host.id])
            merged[index] = copy(host)
            merged[index].mailbox = deque((*host.mailbox, *waiting))
    return merged


def _turn_of(host: AgentHost, messages: int) -> object:
    deadlines = {token: question.deadline for token, question in host.questions.items()}
    return [*host.mailbox][:messages], host.frozen_journal(0)[0], deadlines
