"""Checks retries and dead letters in the `failing` workload.

No failed message may disappear (invariant I41), and an operator's decision that was reported as durable must survive
(I42). Other oracles use `FailureState` to check that epochs, rollbacks and logs restore the same dead letters.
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
    from simulations.cluster.participant import ParticipantProcess

RECOVERED_NS: Final = 120 * SECOND
"""Twice the longest backoff of the default failure policy."""


class FailureState(NamedTuple):
    """An agent's dead letters, and whether it has stopped."""

    letters: tuple[Letter, ...] = ()
    stopped: bool = False

    @classmethod
    def of(cls, host: AgentHost) -> FailureState:
        """Capture an agent's current dead letters and stopped flag."""
        return cls(host.dead_letters.all(), host.stopped)

    def renamed(self, renames: Mapping[str, str]) -> FailureState:
        """Return the expected value after a rollback that renames agents."""
        replace = msgspec.structs.replace

        def called(message: Envelope) -> Envelope:
            source, target = (renames.get(name, name) for name in (message.source, message.target))
            return replace(message, source=source, target=target)

        return FailureState(
            tuple(replace(letter, message=called(letter.message)) for letter in self.letters), self.stopped
        )

    def check(self, where: str, found: FailureState) -> None:
        """Raise a violation of I41 if the actual value differs from this one."""
        if found.stopped != self.stopped:
            raise Violation("I41", f"{where}: stopped is {found.stopped}, and was {self.stopped}")
        if found.letters != self.letters:
            counts = f"{len(found.letters)} dead letters, there were {len(self.letters)}"
            raise Violation("I41", f"{where}: {counts}, or their contents differ")


class FailureOracle:
    """The oracle's state for one run.

    Args:
        job: The type of the workload's messages, with `origin` and `number`.
        unordered: The kind of agent whose jobs may be handled late, as dead letters.
    """

    def __init__(self, job: type[Any], *, unordered: str) -> None:
        self._job = job
        self._unordered = unordered
        self._deferred: list[Violation] = []
        """Violations to raise later. Raising them inside a handler would only fail that turn."""
        self._attempts: dict[tuple[int, int, bytes, int], int] = {}
        """Session, incarnation, message and attempt -> when its last run began. Setting it aside ends only a run."""
        self._tokens: dict[str, str] = {}
        self._dropped: set[tuple[str, int]] = set()
        self._promised: set[tuple[int, Letter]] = set()
        """(incarnation, dead letter) for each decision that was reported as durable."""

    def raise_deferred(self) -> None:
        """Raise the first violation that was recorded."""
        if self._deferred:
            raise self._deferred[0]

    def attempt(self, process: ParticipantProcess, ctx: Context, backoff: Backoff) -> None:
        """Check that a retry waited for its backoff, unless a restart or rollback intervened."""
        key = (process.truth.session, process.truth.incarnation, ctx.message_id)
        before = self._attempts.get((*key, ctx.attempt - 1))
        self._attempts[*key, ctx.attempt] = process.now
        if ctx.attempt == 1:
            return
        shortest = backoff.first * (1 - backoff.jitter) * backoff.factor ** (ctx.attempt - 2)
        if before is None:
            process.cluster.probes.hit("retry.after_restart")
        elif process.now - before + 1 < min(shortest, backoff.maximum) * SECOND:
            self._deferred.append(
                Violation("I41", f"{ctx.self_id}: attempt {ctx.attempt} after {process.now - before} ns")
            )

    def carried_out(self, what: str, token: str) -> None:
        """Check that the external service performs an action under only one step id."""
        if self._tokens.setdefault(what, token) != token:
            self._deferred.append(Violation("I29", f"{what} was done with token {self._tokens[what]} and with {token}"))

    async def decided(
        self, process: ParticipantProcess, decision: DecideLetters | ResumeAgent, letters: Sequence[Letter]
    ) -> None:
        """Pass an operator's decision on, and check the answer.

        Raises:
            Violation: I42.
        """
        cluster = process.cluster
        session = process.truth.session
        incarnation = process.truth.incarnation
        probe = "agent.resumed"
        if isinstance(decision, DecideLetters):
            probe = "letter.retried" if decision.retry else "letter.dropped"
            if not decision.retry:
                self._dropped.update(self._named(letter.message) for letter in letters)
        earlier = set(cluster.truth.cuts)
        answer = await process.consult(decision)
        if answer.code or not (result := msgspec.json.decode(answer.body))["count"]:
            return
        cluster.probes.hit(probe if result["durable"] else "letter.decision_not_durable")
        if not result["durable"]:
            return
        self._promised.update((incarnation, letter) for letter in letters)
        later_epochs = [cut[1] for cut in cluster.truth.cuts if cut[0] == session and cut not in earlier]
        if not cluster.options.turns and "committed" not in map(cluster.oracles.history.states.get, later_epochs):
            raise Violation("I42", f"{process.name} calls {decision} durable, and no committed epoch has it")

    def begins(self, process: ParticipantProcess) -> None:
        """When agents start, check that no dead letter has returned after a durable decision in this incarnation."""
        for letter in (letter for host in process.hosts for letter in host.dead_letters.all()):
            process.cluster.probes.hit("letter.came_back")
            if (process.truth.incarnation, letter) in self._promised:
                self._deferred.append(
                    Violation("I42", f"{process.name}: dead letter {letter.message.id.hex()} is back")
                )

    def check_epoch(self, reader: EpochReader) -> None:
        """Check that no job is duplicated, and that each self-sent job is handled, queued, dead-lettered or dropped.

        Raises:
            Violation: I41, or one that was recorded.
        """
        self.raise_deferred()
        for agent in reader.agents():
            where = f"epoch {reader.manifest.epoch}, {agent}"
            fields = reader.state(agent).fields
            done: dict[str, list[int]] = fields.get("done", {})
            unhandled = (*reader.mailbox(agent), *(letter.message for letter in reader.dead_letters(agent)))
            counts = Counter(self._named(message) for message in unhandled if message.type == self._job.__name__)
            counts.update((origin, number) for origin, numbers in done.items() for number in numbers)
            if twice := [job for job, count in counts.items() if count > 1]:
                raise Violation("I41", f"{where}: jobs {twice} are there twice")
            own = ((fields["origin"], number) for number in range(0, fields.get("made", 0), 2))
            if lost := [job for job in own if job not in counts and job not in self._dropped]:
                raise Violation("I41", f"{where}: jobs {lost} are nowhere, and nobody has dropped them")
            if not agent.startswith(self._unordered) and any(numbers != sorted(numbers) for numbers in done.values()):
                raise Violation("I41", f"{where}: a job has overtaken a failed one of its sender: {done}")

    def require_recovered(self, cluster: SimulatedCluster) -> None:
        """Require retries and the operator to clear all failures once the service is available again.

        Raises:
            LivenessViolation: I41.
        """

        def troubled() -> list[str]:
            hosts = (host for process in cluster.processes.values() if process.alive for host in process.hosts)
            return [host.id for host in hosts if host.stopped or host.dead_letters or host.mailbox or host.retries]

        if not cluster.world.run(cluster.world.now + RECOVERED_NS, until=lambda: not troubled()):
            raise LivenessViolation("I41", f"the service is back, and {troubled()} do not get through their jobs")

    def _named(self, message: Envelope) -> tuple[str, int]:
        job = msgspec.msgpack.decode(message.body, type=self._job)
        return job.origin, job.number
