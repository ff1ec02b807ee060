"""Workload `streams`: wallets book, pay and emit the records of a log and of a queue.

`simulations.workloads.stream_brokers` has the brokers. An operator accepts the loss of deleted records, and retries the
remains of their batches. The receipts of those are in doubt, so the operator looks each one up in the archive. At the
end, the log may delete more, and the operator may restore an old epoch.
`simulations.oracles.delivery.sources` checks it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from cleancut.streams.readers import Skip
from cleancut.streams.records import Batch
from coordinator.leader.events import RestoreRequested
from participant import Agent, Context, handler, value
from participant.agents.failures.policies import DeadLettered
from participant.agents.failures.refused_outputs import OUTPUT_TYPE, RefusedOutput
from participant.runtime.api.ingress.sources import BACKLOG_SHARE
from participant.sources import idle_readers
from protocol.errors import SnapshotError
from protocol.offline.reader import EpochReader
from simulations.faults.operators.operator import REASON
from simulations.oracles.delivery.sources import SourceOracle, remains_in, unreadable_in
from simulations.workloads.customers import Customers
from simulations.workloads.stream_brokers import (
    BACKLOG_BYTES,
    COUNTS,
    QUEUE,
    Broker,
    Deposit,
    Hold,
    SimulatedLog,
    SimulatedQueue,
)
from simulations.world.event_queue import MS, SECOND
from simulations.world.state_forms import AwaitingForms
from simulations.world.violations import LivenessViolation

if TYPE_CHECKING:
    from participant.agents.failures.policies import Stopped
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import DeadLetter
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_DONE_NS: Final = 60 * SECOND
_OPERATOR_NS: Final = 700 * MS


class Wallet(Agent, kind="wallet"):
    booked = value(list[tuple[str, int]], default=[])

    def __init__(self, name: str, oracle: SourceOracle) -> None:
        super().__init__(name)
        self._oracle = oracle

    @handler
    async def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        await ctx.step(self._pay, deposit, idempotent=True)
        self.booked.append((deposit.split, deposit.number))
        ctx.emit("receipts", [deposit.split, deposit.number])

    @handler
    async def on_batch(self, ctx: Context, batch: Batch[Deposit]) -> None:
        for deposit in batch:
            await self.on_deposit(ctx, deposit)

    @handler
    async def on_hold(self, ctx: Context, _: Hold | Batch[Hold]) -> None:
        await ctx.sleep(3600)

    async def _pay(self, deposit: Deposit, *, token: str) -> None:
        self._oracle.paid(deposit.split, deposit.number, token)


def _receipt_in(letter: DeadLettered) -> bytes:
    return bytes(msgspec.msgpack.decode(letter.message.body, type=RefusedOutput).payload)


def _has_unsent_receipts(host: AgentHost) -> bool:
    messages = [letter.message for letter in host.dead_letters.all()] + [message for message, _ in host.unhandled()]
    return bool(host.outputs) or any(message.type == OUTPUT_TYPE for message in messages)


class Streams(Customers):
    """The workload: every participant has both sources, and hosts wallets."""

    messages: ClassVar[tuple[type, ...]] = (Deposit, Hold)
    kinds: ClassVar[tuple[type[Agent], ...]] = ()
    hosted: ClassVar[tuple[type[Agent], ...]] = (Wallet,)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        super().connected(cluster)
        self.shared = True
        self.forms = AwaitingForms()
        self.idle_after = self._random.pick((1.0, 30.0, 30.0, 30.0))
        self._oracle = SourceOracle(COUNTS, QUEUE)
        self._checked_incarnation = 0
        self._broker = Broker(cluster, self._oracle)
        self.settings["sources"] = [SimulatedLog(self._broker), SimulatedQueue(self._broker)]
        if self._broker.has_waiting_agent:
            self.in_flight_bytes_max = BACKLOG_BYTES * BACKLOG_SHARE

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        readers = {cls.kind: make for cls, make in idle_readers(self.settings["sources"]).items()}
        return Wallet(name, self._oracle) if kind == Wallet.kind else readers[kind](name)

    def held_bytes(self, state: bytes) -> int:
        return 0

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.users_started = True
            process.later(_OPERATOR_NS, self._operate, process)

    def _operate(self, process: ParticipantProcess) -> None:
        if process.member and self._oracle.deleted:
            process.run(self._settle_deletions(process), name="operator")
        process.later(_OPERATOR_NS, self._operate, process)

    async def _settle_deletions(self, process: ParticipantProcess) -> None:
        driver = process.driver
        assert driver is not None, "it is a member"
        assert driver.sources is not None, "it has sources"
        with suppress(SnapshotError, TimeoutError):  # the participant leaves or ends
            for split in driver.sources.status():
                if split.state == "stopped":
                    process.cluster.probes.hit("streams.gap_accepted")
                    await process.submit(split.agent, Skip(split.position), "")
            letters = process.participant.dead_letters
            for letter in (letter for letter in letters if letter.message.type == "source.remains"):
                process.cluster.probes.hit("streams.remains_retried")
                self._oracle.remains.update(remains_in(letter.message.body))
                await process.participant.retry_dead_letters([letter.id])
            for letter in letters:
                if letter.message.type == OUTPUT_TYPE:
                    await self._settle_receipt(process, letter)

    async def _settle_receipt(self, process: ParticipantProcess, letter: DeadLettered) -> None:
        if _receipt_in(letter) in self._outside.archive.kept.values():
            process.cluster.probes.hit("streams.doubtful_output_dropped")
            await process.participant.drop_dead_letters([letter.id])
        else:
            process.cluster.probes.hit("streams.doubtful_output_retried")
            await process.participant.retry_dead_letters([letter.id])

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        if not (isinstance(letter, DeadLettered) and self._is_expected(letter)):
            super().on_dead_letter(process, letter)

    def _is_expected(self, letter: DeadLettered) -> bool:
        """Expect only damaged records, and the remains of a batch that has lost records, with their receipts."""
        if letter.message.type == "source.unreadable":
            return unreadable_in(letter.message.body) in self._oracle.damaged
        if letter.message.type == OUTPUT_TYPE:
            return tuple(msgspec.msgpack.decode(_receipt_in(letter))) in self._oracle.remains
        if letter.message.type == "source.remains":
            lacking: int = msgspec.msgpack.decode(letter.message.body)["deleted"]
            return 0 < lacking <= len(self._oracle.deleted)
        return False

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        # The oracles' own reader lacks the agents that are between two hosts.
        self._oracle.check_epoch(EpochReader.open(cluster.store.as_written, reader.manifest.epoch))
        self._checked_incarnation = reader.manifest.incarnation

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self._require_all_booked(cluster, 0)
        leader = cluster.log.leader
        epochs = cluster.operator.epochs_with_input()
        if epochs and leader is not None and self._random.chance(1, 2):
            self._broker.may_delete()
            incarnation = cluster.oracles.history.incarnation
            epoch = self._random.pick(epochs[:3])
            cluster.operator.asked_for[epoch] = None
            leader.enter(leader.feed, RestoreRequested(request=REASON, epoch=epoch, reason=REASON))
            self._require_all_booked(cluster, incarnation + 1)

    def _require_all_booked(self, cluster: SimulatedCluster, incarnation: int) -> None:
        def done() -> bool:
            if self._oracle.missing or self._checked_incarnation < max(
                incarnation, cluster.oracles.history.incarnation
            ):
                return False
            hosts = (host for process in cluster.processes.values() for host in process.hosts)
            return cluster.all_members() and not any(_has_unsent_receipts(host) for host in hosts)

        if not cluster.world.run(cluster.world.now + _DONE_NS, until=done):
            raise LivenessViolation(
                "I122", f"never booked: {self._oracle.missing}; restore: {cluster.answers.get(REASON)}"
            )
        self._oracle.check_session()
        self._oracle.check_effects(self._outside.archive.kept.values())
