"""Workload `customers`: on-demand agents. `Door` agents message a growing set of customers, who message each other.

All participants host customers, so every start, deploy and loss moves shards. Customers run steps, call tellers, set
timers, emit outputs and receive input. `simulations.oracles.recovery.shards` checks the results.

A *zombie* is a process that was declared lost but is still running.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final, cast

import msgspec

from participant import Agent, Backoff, Context, DidNotHappen, Happened, Retry, handler, keyed, value
from participant.effects.ledger import EffectLedger
from protocol.errors import SnapshotError
from simulations.oracles.recovery.shards import ShardOracle
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.external.bank import ArchiveSink, Outside, Ways
from simulations.workloads.external.shared_ledger import SharedEffects
from simulations.workloads.write_offs import written_off_step
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from participant.effects.parked import Parked
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.api.world import ApiWorld
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

CUSTOMERS: Final = tuple(f"customer/{number}@example.com" for number in range(16))
TELLERS: Final = ("teller/a", "teller/b", "teller/c")
_AGAIN: Final = Retry(attempts=1000, backoff=Backoff(first=0.5, factor=1))


class Visit(msgspec.Struct, frozen=True):
    """A message that is forwarded `hops` more times among the first `among` customers."""

    hops: int
    among: int
    number: int = 0
    """Counts the visits from one customer to another; 0: it comes from a door or a timer."""


class Once(msgspec.Struct, frozen=True):
    """A call or an input that must be handled once."""

    name: str


class _Simulated(Agent, kind="simulated"):
    process: ParticipantProcess

    def __init__(self, name: str, workload: Customers) -> None:
        super().__init__(name)
        self._workload = workload


class Door(_Simulated, kind="door"):
    """A named agent that begins visits."""

    async def on_start(self, ctx: Context) -> None:
        """Start the timer."""
        ctx.after(self._workload.tick, Visit(3, 3))

    @handler
    def on_visit(self, ctx: Context, visit: Visit) -> None:
        """Send a visit to a customer, and gradually widen the set of customers."""
        ctx.send(CUSTOMERS[ctx.message_id[0] % visit.among], visit)
        if self._workload.switch.on:
            among = min(visit.among + ctx.message_id[1] % 2, len(CUSTOMERS))
            ctx.after(self._workload.tick, Visit(visit.hops, among))


class Teller(_Simulated, kind="teller"):
    """Answers calls."""

    starts = value(int, default=0)
    handled = keyed(str, int)

    async def on_start(self, ctx: Context) -> None:
        """Count the start."""
        self.starts += 1

    @handler
    def on_once(self, ctx: Context, once: Once) -> int:
        """Count the message."""
        self.handled[once.name] = self.handled.get(once.name, 0) + 1
        self._workload.oracle.expect(self.handled[once.name] == 1, f"{self.id} handles {once.name} twice")
        return self.starts


class Customer(Teller, kind="customer"):
    """Forwards visits, and checks that each sender's visits arrive once and in order."""

    visits = value(int, default=0)
    sent = keyed(str, int)
    got = keyed(str, int)

    async def on_start(self, ctx: Context) -> None:
        """Pay a fee."""
        self.starts += 1
        await self._pay(ctx, f"fee of {self.id}")

    @handler
    async def on_visit(self, ctx: Context, visit: Visit) -> None:
        """Handle a visit. Choices derive from the message id, so that a rerun makes the same ones."""
        entropy = ctx.message_id
        expect = self._workload.oracle.expect
        expect(self.starts == 1, f"{self.id} handles a message after {self.starts} starts")
        if visit.number:
            expected = self.got[ctx.source] = self.got.get(ctx.source, 0) + 1
            expect(
                visit.number == expected, f"{self.id} gets visit {visit.number} of {ctx.source}, and {expected} is due"
            )
        self.visits += 1
        if entropy[2] % 10 == 0:
            # This charge comes first: its position in the turn must not depend on message order.
            await self._pay(ctx, entropy.hex())
        if self.visits == 2 and self._workload.shared:
            # After a rollback another message may come second. Only a ledger with the step's record prevents a repeat.
            await self._pay(ctx, f"second visit to {self.id}")
        match entropy[2] % 10:
            case 1:
                await ctx.call(TELLERS[entropy[3] % len(TELLERS)], Once(entropy.hex()), timeout=None)
            case 2:
                ctx.after(entropy[3] / 200, Visit(0, visit.among))
            case 3:
                ctx.emit("receipts", entropy.hex())
            case _:
                pass  # most visits are only forwarded
        if visit.hops:
            target = CUSTOMERS[entropy[0] % visit.among]
            self.sent[target] = self.sent.get(target, 0) + 1
            ctx.send(target, Visit(visit.hops - 1, visit.among, self.sent[target]))

    async def _pay(self, ctx: Context, what: str) -> None:
        await ctx.step(self._charge, what, resolve=self._find, retry=_AGAIN)

    async def _charge(self, what: str, *, token: str) -> bool:
        process = self.process
        # A zombie's local effect ledger cannot fence it, so the bank does.
        if process.truth.superseded or process.machine.incarnation < process.cluster.oracles.history.incarnation:
            raise ConnectionError("the bank does not serve zombies")
        self._workload.oracle.charged(what, token)
        await asyncio.sleep(0.03)
        return True

    async def _find(self, token: str) -> bool | DidNotHappen:
        self.process.cluster.probes.hit("shards.step_resolved")
        return token in self._workload.oracle.charges.values() or DidNotHappen()


class Customers(WorkloadWithoutTotal):
    """The workload: a door on each participant, plus the on-demand agents."""

    may_differ_in_replay = True  # a door may be gone, or be switched off
    messages: ClassVar[tuple[type, ...]] = (Visit, Once)
    has_external_effects: ClassVar[bool] = True
    kinds: ClassVar[tuple[type[Agent], ...]] = (Door,)
    hosted: ClassVar[tuple[type[Agent], ...]] = (Customer, Teller)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.tick = min(max(options.tick_ns, 250 * MS), 500 * MS) / SECOND
        self.oracle = ShardOracle()
        self._random = stream(options.seed, "customers")
        self.shared = bool(self._random.chance(1, 2)) or options.database
        """Whether all participants have one effect ledger."""
        self._ledger = EffectLedger()

    def connected(self, cluster: SimulatedCluster) -> None:
        self._outside = Outside(cluster, there_ns=5 * MS)

    def agents(self, participant: str) -> list[Agent]:
        return [self.take(self.names.declared(f"door/{participant}"))]

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return next(cls for cls in (Door, Customer, Teller) if cls.kind == kind)(name, self)

    def sinks(self, process: ParticipantProcess) -> list[Sink]:
        sink = ArchiveSink()
        sink.ways = Ways(self._outside, process)
        return [sink]

    def raise_fence(self, incarnation: int) -> None:
        self._outside.archive.raise_fence(incarnation)

    def effect_ledger(self, process: ParticipantProcess) -> SharedEffects | None:
        return SharedEffects(self._ledger, Ways(self._outside, process)) if self.shared else None

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        for agent in process.agents:
            self.taken(process, agent)

    def taken(self, process: ParticipantProcess, agent: Agent) -> None:
        cast("_Simulated", agent).process = process

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.users_started = True
            process.later(self._random.below(SECOND), self._post, process)

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        """Allow one doubt: the charge for a second visit was written off, and another visit is the second now."""
        if earlier := written_off_step(turn):
            process.run(self._settle(process, turn.token, earlier), name="operator")
        else:
            super().parked(process, turn)

    async def _settle(self, process: ParticipantProcess, token: str, earlier: str) -> None:
        while process.member:
            await asyncio.sleep(0.2)
            with suppress(SnapshotError):
                was_charged = earlier in self.oracle.charges.values()
                await process.settle(token, Happened(was_charged) if was_charged else DidNotHappen())
                return

    def _post(self, process: ParticipantProcess) -> None:
        """Periodically submit duplicates of the same few inputs, on every participant."""
        if process.now < self.options.faults_ns:
            if process.member:
                process.run(self._give(process, self._random.pick(CUSTOMERS[::3])), name="input")
            process.later(1 + self._random.below(2 * SECOND), self._post, process)

    async def _give(self, process: ParticipantProcess, agent: str) -> None:
        with suppress(SnapshotError):  # the participant leaves or ends
            await process.submit(agent, Once("input"), agent)

    def use_api(self, api: ApiWorld) -> None:
        """The same inputs come from clients, too, which have to find the host of a shard."""

        async def give() -> None:
            agent = api.clients.random.pick(CUSTOMERS[::3])
            with suppress(SnapshotError):
                await api.clients.any().ingest(agent, Once("input"), token=agent, timeout=3)

        api.clients.repeat(give)

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self.oracle.check_epoch(cluster, reader.manifest.epoch)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self.switch.on = False
        self.oracle.require_settled(cluster)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        self.oracle.raise_deferred()
