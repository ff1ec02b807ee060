"""Checks the messages that workflows exchange during their turn (invariant I140).

Each poll must end with every vote exactly once. Whatever a step or a sink has seen of its n-th ``receive``, in any
run, must be what the poll ends with. Its reports must arrive once and in order.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from simulations.oracles.recovery.shards import ShardOracle
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.hosting.host import AgentHost
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

TIMEOUT: Final = "timeout"
_DONE_NS: Final = 60 * SECOND


class WorkflowOracle(ShardOracle):
    """Compares what the outside world saw of each poll with its result."""

    def __init__(self, polls: tuple[str, ...], voters: tuple[str, ...]) -> None:
        super().__init__()
        self._polls = polls
        self._voters = voters
        self._witnessed: set[tuple[str, int, str]] = set()

    def witnessed(self, process: ParticipantProcess, poll: str, index: int, outcome: str) -> None:
        """Record a step, unless its process was replaced: a local effect ledger cannot fence that one."""
        if not process.truth.superseded and process.machine.incarnation >= process.cluster.oracles.history.incarnation:
            self._witnessed.add((poll, index, outcome))

    def require_done(self, cluster: SimulatedCluster, outputs: Mapping[str, bytes]) -> None:
        """Wait for the polls to end, and check their results.

        Raises:
            Violation: I140.
        """
        world = cluster.world
        deadline = world.now + _DONE_NS
        while problem := self._problem(cluster, outputs):
            self.raise_deferred()
            if world.now >= deadline:
                raise LivenessViolation("I140", problem)
            world.run(world.now + SECOND // 2)

    def _problem(self, cluster: SimulatedCluster, outputs: Mapping[str, bytes]) -> str:
        if not cluster.all_members():
            return "not all are members"
        processes = cluster.processes.values()
        hosts: dict[str, AgentHost] = {host.id: host for process in processes for host in process.truth.sleep.hosts()}
        for host in hosts.values():
            if host.unhandled() or host.dead_letters:
                return (
                    f"{host.id} has a message left: {host.parked or host.dead_letters.all() or host.unhandled()[0][0]}"
                )
        agents: dict[str, Any] = {name: host.agent for name, host in hosts.items()}
        if self._voters[0] not in agents:
            return f"{self._voters[0]} is not hosted"
        emitted = [tuple(msgspec.msgpack.decode(payload).values()) for payload in outputs.values()]
        for poll in self._polls:
            if poll not in agents or agents[poll].outcome is None:
                return f"{poll} has not ended"
            outcomes = msgspec.msgpack.decode(agents[poll].outcome.result)
            expected = [(poll, index, outcome) for index, outcome in enumerate(outcomes)]
            votes = sorted(outcome for outcome in outcomes if outcome != TIMEOUT)
            self.expect(votes == sorted(self._voters), f"{poll} has received {outcomes}", "I140")
            others = sorted(seen for seen in self._witnessed.difference(expected) if seen[0] == poll)
            self.expect(not others, f"{poll} ends with {outcomes}, but steps have seen {others}", "I140")
            sent = [*map(msgspec.structs.astuple, agents[self._voters[0]].reports)]
            for name, reports in (("sent", sent), ("emitted", emitted)):
                if (own := [report for report in reports if report[0] == poll]) != expected:
                    return f"{poll} ends with {outcomes}, but has {name} {own}"
        return ""
