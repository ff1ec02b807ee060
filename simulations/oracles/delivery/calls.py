"""Checks request-reply calls in the `calls` workload (invariants I44 and I45).

Callers send named `Draw` requests and get a number back. The callee stores it in its `given` field, and a calling agent
in `got`. Each call must be handled once and have one answer, and a reply to an external caller must never be undone.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.calls import ANSWER_TYPE, CALL, FAILED, NO_REPLY, decode_answer, decode_note
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.runtime.api.ingress.replies import Outcome
    from protocol.envelope import Envelope
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster

ANSWERED_NS: Final = 40 * SECOND
"""Several times the longest pause between two probes."""


class CallOracle:
    """Checks the calls of one run.

    Args:
        agents: Total number of agents.
        logged: Whether turns are logged.
    """

    def __init__(self, *, agents: int, logged: bool) -> None:
        self._agents = agents
        self._logged = logged
        self._deferred: list[Violation] = []
        self._saved: set[tuple[str, int]] = set()
        """Every (request name, number) that any epoch has stored."""
        self._replies: dict[tuple[int, str], int] = {}
        """(incarnation, idempotency key) -> reply. Per incarnation, because an operator's restore may undo a reply."""

    def expect(self, holds: bool, otherwise: str, invariant: str = "I44") -> None:  # noqa: FBT001 - as assert
        """Record a violation for later. Raising it inside a handler would only fail that turn."""
        if not holds:
            self._deferred.append(Violation(invariant, otherwise))

    def raise_deferred(self) -> None:
        """Raise the first violation that was recorded."""
        if self._deferred:
            raise self._deferred[0]

    def replied(self, incarnation: int, token: str, outcome: Outcome) -> None:
        """Check the outcome of an external call."""
        self.expect(outcome.state not in {FAILED, NO_REPLY}, f"call {token}: {outcome.reason}", "I45")
        if outcome.answer is not None:
            self.replied_with(incarnation, token, msgspec.msgpack.decode(outcome.answer.value))

    def replied_with(self, incarnation: int, token: str, number: int) -> None:
        """Check the reply to an external call. `incarnation` is 0 if unknown."""
        first = self._replies.setdefault((incarnation, token), number) if incarnation else number
        self.expect(first == number, f"call {token} has the replies {first} and {number}", "I45")
        self.expect(self._logged or (token, number) in self._saved, f"no epoch has the reply to {token}", "I45")

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check that no request was handled twice, answers match, and each open call has one message in flight.

        Raises:
            Violation: I44, I45.
        """
        where = f"epoch {reader.manifest.epoch}"
        states = [reader.state(agent).fields for agent in reader.agents()]
        given = [(name, n) for state in states for name, numbers in state.get("given", {}).items() for n in numbers]
        self._saved.update(given)
        handled_by: dict[str, list[str]] = {}
        for agent, state in zip(reader.agents(), states, strict=True):
            for name, numbers in state.get("given", {}).items():
                handled_by.setdefault(name, []).extend([agent] * len(numbers))
        twice = [name for name, agents in handled_by.items() if len(agents) > 1 and not _shared_a_name(cluster, agents)]
        self.expect(not twice, f"{where}: {twice} were handled twice")
        pairs = set(given)
        for name, number in given:
            reply = self._replies.get((reader.manifest.incarnation, name), number)
            self.expect((name, reply) in pairs, f"{where} has {number} for {name}, and the reply was {reply}", "I45")
        # The remaining checks need both sides of each call, and this reader does not see suspended agents.
        if len(states) == self._agents and not cluster.handovers.suspended_in(reader.manifest.epoch):
            # An abandoned agent's answers and queued requests disappear with it.
            given_up = any(start.dropped for start in cluster.placements.begun.values())
            got = {pair for state in states for pair in state.get("got", {}).items()}
            unknown = sorted(got.difference(self._saved if given_up else given))
            self.expect(not unknown, f"{where}: nobody has given the answers {unknown}")
            if not given_up:
                self._check_open(cluster, reader, where)
        self.raise_deferred()

    def _check_open(self, cluster: SimulatedCluster, reader: EpochReader, where: str) -> None:
        in_flight = Counter(
            decode_answer(message.body).request if message.type == ANSWER_TYPE else message.id
            for message in messages_in(reader)
        )
        for agent in reader.agents():
            for entry in (entry for entry in reader.journal(agent) if entry.kind == CALL):
                cluster.probes.hit("call.in_cut")
                expected = int(decode_note(entry.result).answer is None)
                actual = in_flight[entry.key]
                self.expect(
                    actual == expected, f"{where}: a call of {agent} has {actual} messages on the way, not {expected}"
                )

    def require_answered(self, cluster: SimulatedCluster) -> None:
        """Require every turn to finish once the faults have ended.

        Raises:
            LivenessViolation: I44.
        """

        def waiting() -> list[str]:
            hosts = {
                str(host.id): host for process in cluster.processes.values() if process.alive for host in process.hosts
            }
            return [name for name, host in hosts.items() if host.unhandled() or host.timers or host.journals]

        if not cluster.world.run(cluster.world.now + ANSWERED_NS, until=lambda: not waiting()):
            raise LivenessViolation("I44", f"{waiting()} still wait for answers")


def _shared_a_name(cluster: SimulatedCluster, agents: list[str]) -> bool:
    """Whether these are distinct agents whose names are linked by renames.

    After two agents swap names, a caller that repeats its request reaches the other one, which has not seen it.
    """
    if len(set(agents)) < len(agents):
        return False
    renames = [set(pair) for start in cluster.placements.begun.values() for pair in start.renames.items()]
    linked = {agents[0]}
    for _ in renames:  # No chain is longer than the number of renames.
        linked = linked.union(*(pair for pair in renames if pair & linked))
    return linked.issuperset(agents)


def messages_in(reader: EpochReader) -> Iterator[Envelope]:
    """Yield all undelivered or unhandled messages of an epoch."""
    for agent in reader.agents():
        yield from reader.mailbox(agent)
    for channel in reader.manifest.channels:
        yield from reader.channel(channel.source, channel.target)
    for member in reader.manifest.members:
        yield from reader.unrouted(member.participant)
