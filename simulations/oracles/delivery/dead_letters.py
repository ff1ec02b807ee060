"""I41 and I42 for the workload `failing`: no failed message leaves sight, and what an operator was promised holds.

That epochs, rollbacks and logs give back the very dead letters is judged with the rest of an agent, by `Failed`.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from protocol.control.operator_requests import DecideLetters
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from participant import Backoff, Context
    from participant.agents.hosting.host import AgentHost
    from protocol.control.operator_requests import ResumeAgent
    from protocol.envelope import Envelope
    from protocol.epochs.dead_letters import Letter
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife

MENDED_NS: Final = 120 * SECOND
"""Twice the longest pause of the default policy."""


class Failed(NamedTuple):
    """An agent's dead letters, and whether it has stopped."""

    letters: tuple[Letter, ...] = ()
    stopped: bool = False

    @classmethod
    def of(cls, host: AgentHost) -> Failed:
        """As they are now."""
        return cls(host.letters.all(), host.dead)

    def renamed(self, renames: Mapping[str, str]) -> Failed:
        """As a rollback with these new names must give them back."""
        replace = msgspec.structs.replace

        def called(message: Envelope) -> Envelope:
            source, target = (renames.get(name, name) for name in (message.source, message.target))
            return replace(message, source=source, target=target)

        return Failed(tuple(replace(each, message=called(each.message)) for each in self.letters), self.stopped)

    def check(self, where: str, found: Failed) -> None:
        """Raise I41 if something else is found."""
        if found.stopped != self.stopped:
            raise Violation("I41", f"{where}: stopped is {found.stopped}, and was {self.stopped}")
        if found.letters != self.letters:
            counts = f"{len(found.letters)} dead letters, there were {len(self.letters)}"
            raise Violation("I41", f"{where}: {counts}, or they are others")


class FailureJudge:
    """The judge of one run.

    Args:
        job: The type of the workload's messages, with `origin` and `number`.
        unordered: The kind of agent whose jobs may be handled late, as dead letters.
    """

    def __init__(self, job: type[Any], *, unordered: str) -> None:
        self._job = job
        self._unordered = unordered
        self._noted: list[Violation] = []
        """Found inside of the product's calls, where an exception would count as the failure of a handler."""
        self._attempts: dict[tuple[int, int, bytes], int] = {}
        """Session, incarnation and message -> when its last attempt began."""
        self._tokens: dict[str, str] = {}
        self._dropped: set[tuple[str, int]] = set()
        self._promised: set[tuple[int, Letter]] = set()
        """Dead letters about which a decision was called durable, with the incarnation."""

    def raise_noted(self) -> None:
        """Raise the first violation that was noted."""
        if self._noted:
            raise self._noted[0]

    def attempt(self, life: ParticipantLife, ctx: Context, backoff: Backoff) -> None:
        """A handler begins. Unless a restart or a rollback came between, it has had its pause."""
        key = (life.ghost.session, life.ghost.incarnation, ctx.message_id)
        before, self._attempts[key] = self._attempts.get(key), life.now
        if ctx.attempt == 1:
            return
        if before is None:
            life.cluster.probes.hit("retry.after_restart")
        elif life.now - before + 1 < min(backoff.first * backoff.factor ** (ctx.attempt - 2), backoff.maximum) * SECOND:
            self._noted.append(Violation("I41", f"{ctx.self_id}: attempt {ctx.attempt} after {life.now - before} ns"))

    def carried_out(self, what: str, token: str) -> None:
        """The service has done something."""
        if self._tokens.setdefault(what, token) != token:
            self._noted.append(Violation("I29", f"{what} was done with token {self._tokens[what]} and with {token}"))

    async def decided(self, life: ParticipantLife, what: DecideLetters | ResumeAgent, about: Sequence[Letter]) -> None:
        """Pass an operator's decision on, and judge the answer.

        Raises:
            Violation: I42.
        """
        cluster, session, incarnation = life.cluster, life.ghost.session, life.ghost.incarnation
        probe = "agent.resumed"
        if isinstance(what, DecideLetters):
            probe = "letter.retried" if what.retry else "letter.dropped"
            if not what.retry:
                self._dropped.update(self._named(letter.message) for letter in about)
        earlier = set(cluster.ghost.cuts)
        answer = await life.consult(what)
        if answer.code or not (done := msgspec.json.decode(answer.body))["count"]:
            return
        cluster.probes.hit(probe if done["durable"] else "letter.decision_not_durable")
        if not done["durable"]:
            return
        self._promised.update((incarnation, letter) for letter in about)
        since = [cut[1] for cut in cluster.ghost.cuts if cut[0] == session and cut not in earlier]
        if not cluster.options.turns and "committed" not in map(cluster.oracles.history.states.get, since):
            raise Violation("I42", f"{life.name} calls {what} durable, and no committed epoch has it")

    def begins(self, life: ParticipantLife) -> None:
        """Agents start. In the same incarnation they come from a log, which has all that was called durable."""
        for letter in (letter for host in life.hosts for letter in host.letters.all()):
            life.cluster.probes.hit("letter.came_back")
            if (life.ghost.incarnation, letter) in self._promised:
                self._noted.append(Violation("I42", f"{life.name}: dead letter {letter.message.id.hex()} is back"))

    def check_epoch(self, reader: EpochReader) -> None:
        """Each job that an agent gave itself is handled, waits, is a dead letter, or was dropped. No job is there twice.

        Raises:
            Violation: I41, or one that was noted.
        """
        self.raise_noted()
        for agent in reader.agents():
            where, fields = f"epoch {reader.manifest.epoch}, {agent}", reader.state(agent).fields
            done: dict[str, list[int]] = fields.get("done", {})
            left = (*reader.mailbox(agent), *(letter.message for letter in reader.dead_letters(agent)))
            found = Counter(self._named(message) for message in left if message.type == self._job.__name__)
            found.update((origin, number) for origin, numbers in done.items() for number in numbers)
            if twice := [job for job, count in found.items() if count > 1]:
                raise Violation("I41", f"{where}: jobs {twice} are there twice")
            own = ((fields["origin"], number) for number in range(0, fields.get("made", 0), 2))
            if lost := [job for job in own if job not in found and job not in self._dropped]:
                raise Violation("I41", f"{where}: jobs {lost} are nowhere, and nobody has dropped them")
            if not agent.startswith(self._unordered) and any(numbers != sorted(numbers) for numbers in done.values()):
                raise Violation("I41", f"{where}: a job has overtaken a failed one of its sender: {done}")

    def demand_mended(self, cluster: SimulatedCluster) -> None:
        """When the service is back, retries and the operator leave nothing that has failed.

        Raises:
            LivenessViolation: I41.
        """

        def troubled() -> list[str]:
            hosts = (host for life in cluster.lives.values() if life.alive for host in life.hosts)
            return [host.id for host in hosts if host.dead or host.letters or host.mailbox or host.retries]

        if not cluster.world.run(cluster.world.now + MENDED_NS, until=lambda: not troubled()):
            raise LivenessViolation("I41", f"the service is back, and {troubled()} do not get through their jobs")

    def _named(self, message: Envelope) -> tuple[str, int]:
        job = msgspec.msgpack.decode(message.body, type=self._job)
        return job.origin, job.number
