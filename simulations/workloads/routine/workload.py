"""Workload `routine`: connects a simulated shop, its customers, the orchestrator and the oracle.

`simulations.faults.routine` generates its runs.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec

from protocol.errors import SnapshotError
from simulations.options import Fault
from simulations.oracles.routine import RoutineOracle
from simulations.workloads.awaited import PlainForms, WorkloadWithoutTotal
from simulations.workloads.routine.agents import SHAPES, Order, classes_with
from simulations.workloads.routine.orchestrator import POLL_NS, Orchestrator
from simulations.world.event_queue import SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.state_forms import agent_fields
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant import Agent
    from participant.agents.failures.policies import DeadLettered, Stopped
    from participant.effects.parked import Parked
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_CARTS: Final = 8
_STEP_MS: Final = (100, 3000)
_LONG_ORDER_SECONDS: Final = (3.0,) * 14
"""The steps of a turn that outlasts a worker's grace period."""
_STALLED_NS: Final = 40 * SECOND
"""Time without any payment or finished work after which agents count as stalled, beyond the takeover delay."""


class _Forms(PlainForms):
    """Omits the new state field, which an old worker's agents do not show. `RoutineOracle` checks it in each epoch."""

    def stored(self, fields: dict[str, Any]) -> bytes:
        return super().stored({name: field for name, field in fields.items() if name != "points"})

    def of(self, agent: Agent) -> bytes:
        fields = agent_fields(agent)
        fields.pop("points", None)
        return msgspec.msgpack.encode(fields)


class Routine(WorkloadWithoutTotal):
    """The workload. All agents are hosted on demand."""

    has_external_effects: ClassVar[bool] = True
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self.forms = _Forms()
        self.orchestrator = Orchestrator(cluster)
        self._cluster = cluster
        self._oracle = RoutineOracle(cluster)
        self._random = stream(self.options.seed, "routine customers")
        self._long_orders = 2 if stream(self.options.seed, "routine long orders").chance(1, 12) else 0
        if self._random.chance(1, 3):
            self.idle_after = log_uniform(self._random, 300, 3000) / 1000
        cluster.world.after(POLL_NS, self._random, self._submit_orders)

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        if process.host is None:
            self.orchestrator.watch(process)

    # --- releases -----------------------------------------------------------------------------------------------------

    def agents(self, participant: str) -> list[Agent]:
        return []

    def hosted_by(self, process: ParticipantProcess) -> tuple[type[Agent], ...]:
        return classes_with(self._additions_of(process), tallies="state-version" in self.options.additions)

    def take(self, agent: str) -> Agent:
        """Create an agent for the ground truth. The new release can load every state."""
        return self._make(agent, self.options.additions)

    def take_at(self, process: ParticipantProcess, agent: str) -> Agent:
        return self._make(agent, self._additions_of(process))

    def _additions_of(self, process: ParticipantProcess) -> Sequence[str]:
        worker = process.host or process
        return self.options.additions if self.orchestrator.is_new[worker.name] else ()

    def _make(self, agent: str, additions: Sequence[str]) -> Agent:
        kind, _, name = agent.partition("/")
        cls = next(cls for cls in classes_with(additions) if cls.kind == kind)
        return cls(name, self._oracle, additions)

    # --- customers ----------------------------------------------------------------------------------------------------

    def _submit_orders(self) -> None:
        if not self.switch.on:
            return
        processes = map(self._cluster.participant, self.orchestrator.workers)
        ready = [process for process in processes if process is not None and process.member and process.asleep is None]
        if ready and not self.orchestrator.holds_traffic:
            for _ in range(self.options.burst):
                process = self._random.pick(ready)
                process.enter(self._submit_order, process)
        self._cluster.world.after(1 + self._random.below(2 * self.options.tick_ns), self._random, self._submit_orders)

    def _submit_order(self, process: ParticipantProcess) -> None:
        random = self._random
        seconds = tuple(log_uniform(random, *_STEP_MS) / 1000 for _ in range(random.between(2, 3)))
        shape = random.pick(SHAPES)
        if self._long_orders:
            self._long_orders -= 1
            seconds = _LONG_ORDER_SECONDS
            shape = random.pick(("sequence", "sub-agent"))
        order = Order(f"o{len(self._oracle.step_counts)}", seconds, shape)
        cart = f"cart/{random.below(_CARTS)}"
        self._oracle.step_counts[order.name] = len(seconds)

        async def submit() -> None:
            with suppress(SnapshotError):  # a worker that is shutting down refuses input
                await process.submit(cart, order, order.name)
                self._oracle.acknowledged.add(order.name)

        process.note("Order", f"{cart} {order}")
        process.run(submit(), name="customer")

    # --- checks -------------------------------------------------------------------------------------------------------

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        raise Violation("P16", f"a dead letter or a stopped agent on {process.name}: {letter.reason}")

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        raise Violation("P16", f"a turn needs an operator ({turn.cause}) on {process.name}: {turn.reason}")

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self._oracle.check_no_rollback()
        self._oracle.check_epoch(reader.manifest.epoch)

    def healed(self, cluster: SimulatedCluster) -> None:
        """Finish the operations and the work. Only work that needs the new release may wait for a last deploy."""
        self._finish_operations()
        self.switch.on = False
        self._finish_work(with_new_code=False)
        awaits_host = any(coordinator.ledger.state.suspended for coordinator in cluster.coordinators())
        if awaits_host or self._oracle.unfinished(with_new_code=True):
            self.orchestrator.submit(Fault(kind="roll-forward", nth=len(self.orchestrator.workers)))
            self._finish_operations()
            self._finish_work(with_new_code=True)

    def _finish_operations(self) -> None:
        while self.orchestrator.busy:
            self._advance()

    def _finish_work(self, *, with_new_code: bool) -> None:
        """Wait for a new epoch in which all work is done."""
        cluster = self._cluster
        epochs_before = cluster.oracles.manifests_checked
        waiting: list[str] | None = None
        progress_at = cluster.world.now
        stalled_ns = _STALLED_NS + cluster.options.takeover_ns
        while waiting or cluster.oracles.manifests_checked == epochs_before:
            if cluster.world.now > max(progress_at, self._oracle.last_payment_at) + stalled_ns:
                epochs = cluster.oracles.manifests_checked - epochs_before
                raise LivenessViolation("P16", f"work is stalled after {epochs} more epochs: {waiting}")
            self._advance()
            unfinished = self._oracle.unfinished(with_new_code=with_new_code)
            leader = cluster.log.leader
            if leader is None or cluster.fleet.unfinished(leader.ledger.state):
                unfinished.append("the failover of a lost worker")
            if unfinished != waiting:
                waiting = unfinished
                progress_at = cluster.world.now

    def _advance(self) -> None:
        self._cluster.world.run(self._cluster.world.now + POLL_NS)
        self._oracle.check_no_rollback()
