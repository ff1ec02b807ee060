"""Assembles the `mixed` workload: desk agents that run generated jobs, cashiers that they call, users and a rollout.

`simulations.faults.mixed` generates its runs, and `simulations.oracles.delivery.mixed` checks them.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec

from protocol.envelope import MIGRATION_TYPE
from simulations.oracles.delivery.mixed import MixedOracle
from simulations.workloads.awaited import PlainForms
from simulations.workloads.external.bank import Ways
from simulations.workloads.external.shared_ledger import SharedEffects
from simulations.workloads.mixed.agents import Auditor, Cashier, CentsDesk, Desk, Later, Look, Ping, Work
from simulations.workloads.mixed.bank import WITHOUT_RESOLVER, Bank
from simulations.workloads.mixed.code import RAISE_THE_VERSION, Releases
from simulations.workloads.mixed.people import Users
from simulations.workloads.mixed.walk import Bill
from simulations.workloads.replay.tools import People
from simulations.workloads.replay.workload import Note, Request, SameWay
from simulations.workloads.write_offs import release_if_blocked
from simulations.world.event_queue import SECOND
from simulations.world.state_forms import agent_fields
from simulations.world.topologies import names_of
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from logging import LogRecord

    from participant import Agent
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_STILL_NS: Final = 15 * SECOND
"""Inactivity after which an agent with work counts as hung. The longest legitimate wait, during replay, is 5 s."""
_DONE_NS: Final = 120 * SECOND


class _Forms(PlainForms):
    """A state encoding that omits the balance, which migrations change. The workload's oracle checks it instead."""

    def stored(self, fields: dict[str, Any]) -> bytes:
        return super().stored(_compared(fields))

    def of(self, agent: Agent) -> bytes:
        return msgspec.msgpack.encode(_compared(agent_fields(agent)))

    def at_cut(self, host: AgentHost) -> bytes:
        # No migration here awaits, so only one that has raised becomes a message.
        if any(message.type == MIGRATION_TYPE for message, _ in host.unhandled()):
            raise Violation("P5", f"an agent was assigned to code that cannot load it: {host.id}")
        return super().at_cut(host)


def _compared(fields: dict[str, Any]) -> dict[str, Any]:
    # An agent that is moved without its class lacks the keyed fields that no turn has written. They load as empty.
    return {name: field for name, field in fields.items() if name != "balance" and field not in ([], {})}


class Mixed(SameWay):
    """The workload: as many desks and cashiers as participants, declared or on demand."""

    messages: ClassVar[tuple[type, ...]] = (Work, Later, Look, Ping, Bill, Request, Note)
    kinds: ClassVar[tuple[type[Agent], ...]] = (Desk, Cashier)
    real_threads: ClassVar[bool] = True
    oracle: MixedOracle  # type: ignore[mutable-override]  # it is set once
    tools: Bank  # type: ignore[mutable-override]  # as above

    def connected(self, cluster: SimulatedCluster) -> None:
        """Replace the oracle and tools of `same-way` with this workload's own."""
        super().connected(cluster)
        self.forms = _Forms()
        self.oracle = MixedOracle(cluster)
        self.tools = Bank(cluster, self.oracle)
        self.people = People(self.options.seed, self.oracle)
        self.desks = [f"{Desk.kind}/{name}" for name in names_of(self.options)]
        # A database's write may follow another one, and each takes up to one and a half times `store_ns`.
        database_ns = 3 * self.options.store_ns if self.options.database else 0
        self.write_seconds = max(2 * self._outside.there_ns, database_ns) / SECOND
        """The longest that a write of the shared effect ledger takes, apart from stragglers."""
        self._at_a_fee: set[bytes] = set()
        """Messages whose turns have waited for a decision about a fee."""
        self.code = Releases(cluster)
        self.users = Users(self)

    # --- programs -----------------------------------------------------------------------------------------------------

    def agents(self, participant: str) -> list[Agent]:
        """The declared agents of a process that starts now."""
        kinds: Any = () if "on-demand" in self.options.features else self.code.kinds(None)
        return [cls(participant, self) for cls in kinds]

    def hosted_by(self, process: ParticipantProcess) -> tuple[type[Agent], ...]:
        """Return the on-demand kinds of this process's release."""
        return self.code.hosted(process)

    def release_of(self, process: ParticipantProcess, agent: str) -> int:
        return int(self.code.is_new(process))

    def take(self, agent: str) -> Agent:
        """Create an agent for the ground truth, with a class that can load every state version."""
        return self._make(agent, (CentsDesk if self.options.change in RAISE_THE_VERSION else Desk, Cashier))

    def take_at(self, process: ParticipantProcess, agent: str) -> Agent:
        """An agent with the code of this process."""
        return self._make(agent, self.code.kinds(process))

    def _make(self, agent: str, kinds: tuple[Any, ...]) -> Agent:
        kind, _, name = agent.partition("/")
        instance: Agent = next(cls for cls in (*kinds, Auditor) if cls.kind == kind)(name, self)
        return instance

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Assign a release to a new process, and schedule its optional features."""
        super().connect(process, sinks)
        self.code.starts(process)
        if process.host is None and "reads" in self.options.features:
            process.later(1, self.users.read, process)
        if process.host is None and "task-factory" in self.options.features:
            process.later(1 + self.random.below(3 * SECOND), _wrap_task_factory, process)

    def effect_ledger(self, process: ParticipantProcess) -> SharedEffects | None:
        """Return the shared ledger if agents can move between hosts, otherwise None."""
        moves = self.options.elsewhere or "on-demand" in self.options.features
        return SharedEffects(self._ledger, Ways(self._outside, process)) if moves else None

    def begin(self, process: ParticipantProcess) -> None:
        """Start the users when a process first becomes a member."""
        if not process.users_started and process.host is None:
            self.users.begin(process)
        super().begin(process)

    # --- checks -------------------------------------------------------------------------------------------------------

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        """Only a step without a resolver, one that new code has renamed, or a `moved_refund` may need the operator.

        Raises:
            Violation: P11.
        """
        # A turn cancelled at its renamed fee may not reach its later steps, whose records then stay unmatched.
        if "_fee" in turn.reason:
            self._at_a_fee.add(turn.message.id)
        commits = "calls ctx.commit()" in turn.reason and turn.message.id in self._at_a_fee
        unmatched_in_cleanup = "left over" in turn.reason and ("/tidy" in turn.reason or commits)
        renamed = self.options.change in {"function", "step"} and ("_fee" in turn.reason or unmatched_in_cleanup)
        lacks_resolver = turn.cause == "in-doubt" and any(name in turn.step for name in WITHOUT_RESOLVER)
        if not (renamed or lacks_resolver or self.moved_refund(turn)):
            raise Violation("P11", f"with the same code, somebody has to settle a turn: {turn.reason}")

    def moved_refund(self, turn: Parked) -> str:
        """Return the id under which the bank has already made the refund that a turn is in doubt about, or "".

        A job commits, is cancelled and refunds. After a rollback it is cancelled at its renamed fee, before the commit,
        so another turn wants the refund. The bank's client cannot be compared, and only a person can match the two.
        """
        if turn.cause != "in-doubt" or turn.message.id not in self._at_a_fee:
            return ""
        return self.oracle.refund_of_later_turn(msgspec.msgpack.decode(turn.message.body, type=Work).name)

    def logged(self, record: LogRecord) -> None:
        """Write off only what a replay may rightly leave out. Any other block after a rollback is a hang.

        A turn that is cancelled at its renamed fee may not reach its later steps. A retry need not return to a service
        that was down, whose outcome stays unknown.
        """
        if self.options.change in {"function", "step"} or "(outcome unknown): service(" in record.getMessage():
            release_if_blocked(self._outside.cluster.acting, record)

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check that each desk's balance is in the unit of its state version."""
        for agent in reader.agents():
            if agent in self.desks and (state := reader.state(agent)).fields:
                ends = state.fields.get("ends", {}).values()
                self.oracle.check_balance(agent, state.state_version, state.fields.get("balance", 0), ends)

    def healed(self, cluster: SimulatedCluster) -> None:
        """Finish the deploy. Until then, the agents of a lost host may have to wait."""
        if self.options.change:
            if self.options.turns:  # otherwise all hosts roll back together, which needs code for every agent
                self.code.check_healthy_hosts_respond()
            self.code.roll_out()

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait for all jobs to finish, and check their outcomes.

        Raises:
            Violation: P10, or as `MixedOracle.check_end`.
        """
        world = cluster.world
        oracle = self.oracle

        def hosts() -> list[AgentHost]:
            return [host for process in cluster.processes.values() for host in process.truth.sleep.hosts()]

        def busy() -> list[str]:
            users = [
                f"the user of {process.name}" for process in cluster.processes.values() if process in self.users.asking
            ]
            parts = [part for coordinator in cluster.coordinators() for part in coordinator.ledger.state.suspended]
            moving = [f"the suspended agents of {part.participant}" for part in parts]
            moving += [agent for process in cluster.processes.values() for agent, _ in process.truth.unrouted]
            return users + moving + [host.id for host in hosts() if host.unhandled() or host.timers]

        began = world.now
        while busy() or not cluster.idle() or not cluster.all_members():
            if world.now > max(began, oracle.last_activity_at) + _STILL_NS:
                raise LivenessViolation("P10", f"an agent hangs without any alert: {oracle.open_jobs(busy())}")
            if world.now > began + _DONE_NS:
                raise LivenessViolation("P10", f"turns are rerun endlessly: {oracle.open_jobs(busy())}")
            world.run(world.now + SECOND // 4)
        desks = [host.agent for host in hosts() if isinstance(host.agent, Desk)]
        for desk in desks:
            oracle.check_balance(desk.id, desk.state_version, desk.balance, desk.ends.values())
        oracle.check_end(
            {job: end for desk in desks for job, end in desk.ends.items()},
            {job: reply for desk in desks for job, reply in desk.replies.items()},
        )
        if listed := [
            asked.question for process in cluster.processes.values() for asked in process.participant.questions()
        ]:
            raise Violation("P11", f"all turns have ended, and these questions are still listed: {listed}")


def _wrap_task_factory(process: ParticipantProcess) -> None:
    """Wrap the loop's task factory, as a tracing library does when it is enabled in a running program."""
    before: Any = process.loop.get_task_factory()
    process.loop.set_task_factory(partial(before))
