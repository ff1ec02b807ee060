"""Workload `left-out`: an operator restores earlier epochs and skips later input, while users send and retry calls.

`simulations.oracles.recovery.left_out` checks which inputs were handled and what their callers were told.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final, cast

import msgspec

from coordinator.leader.events import RestoreRequested
from participant import Agent, Context, QuestionExpired, handler, keyed
from participant.logs.inputs import token_hash, token_message_id
from protocol.errors import SnapshotError
from protocol.restore.leaving_out import InputExclusion
from simulations.faults.operators.operator import REASON
from simulations.oracles.recovery.left_out import SkippingRestore, SubmittedInput, check_left_out
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

_DONE_NS: Final = 60 * SECOND


class Entry(msgspec.Struct, frozen=True):
    """An input. Its name is also its idempotency key."""

    name: str


async def _look_up(name: str) -> None:
    await asyncio.sleep(0.15 if name.endswith("0") else 0.005)


class Scribe(Agent, kind="scribe"):
    """Counts its inputs."""

    counts = keyed(str, int)

    def __init__(self, name: str, workload: LeavingOut) -> None:
        super().__init__(name)
        self._workload = workload
        self.process: ParticipantProcess

    @handler
    async def on_entry(self, ctx: Context, entry: Entry) -> None:
        """Run a step and sometimes ask a question, so that a reverted turn leaves records in the effect ledger."""
        submission = self._workload.given[entry.name]
        submission.last_run_in = max(submission.last_run_in, self.process.machine.incarnation)
        await ctx.step(_look_up, entry.name, repeatable=True)
        if entry.name[-1] in "147":
            with suppress(QuestionExpired):
                await ctx.ask(entry.name, timeout=0.3)
        self.counts[entry.name] = self.counts.get(entry.name, 0) + 1


class LeavingOut(WorkloadWithoutTotal):
    """The workload: a scribe and a user at each participant."""

    messages: ClassVar[tuple[type, ...]] = (Entry,)
    has_external_effects: ClassVar[bool] = True
    kinds: ClassVar[tuple[type[Agent], ...]] = (Scribe,)

    def connected(self, cluster: SimulatedCluster) -> None:
        self._cluster, self._random = cluster, stream(self.options.seed, "leaving out")
        self.given: dict[str, SubmittedInput] = {}
        self._held: dict[int, set[str]] = {}
        self._restores: dict[str, SkippingRestore] = {}
        self._asking: set[ParticipantProcess] = set()
        self._last = ""
        self._open: list[str] = []
        cluster.world.after(2 * SECOND, self._random, self._restore)

    def agents(self, participant: str) -> list[Agent]:
        return [Scribe(participant, self)]

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        process.loop.in_order = True
        cast("Scribe", process.agents[0]).process = process

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        assert process.driver is not None, "it is a member"
        random = self._random
        while process.now < self.options.faults_ns and not process.driver.lifetime.ended.is_set():
            sent_here = [name for name, earlier in self.given.items() if earlier.receiver == process.name]
            name = random.pick(sent_here) if sent_here and random.chance(1, 3) else f"entry {len(self.given)}"
            agent = f"scribe/{random.pick(names_of(self.options))}"
            submission = self.given.setdefault(name, SubmittedInput(process.name, agent, process.machine.incarnation))
            self._asking.add(process)
            with suppress(SnapshotError):
                await process.driver.input.take(submission.agent, Entry(name), name, call=True)
                submission.acknowledged_in = submission.acknowledged_in or process.machine.incarnation
            self._asking.discard(process)
            await asyncio.sleep(log_uniform(random, 30, 500) / 1000)

    # --- the operator -------------------------------------------------------------------------------------------------

    def _restore(self) -> None:
        cluster = self._cluster
        random = self._random
        if cluster.world.now >= self.options.faults_ns:
            return
        cluster.world.after(random.between(200 * MS, 1500 * MS), random, self._restore)
        epochs = [number for number in cluster.operator.restorable_epochs() if number in self._held][-3:]
        if not epochs or (self._last and self._last not in cluster.answers):
            return
        epoch = random.pick(epochs)
        later = [name for name in self.given if name not in self._held[epoch] and random.chance(1, 3)]
        choice = random.pick((InputExclusion(), InputExclusion(tuple(later)), InputExclusion(everything=True)))
        if choice and random.chance(1, 3):  # race with another operator who restores the same epoch
            self._ask(epoch, InputExclusion())
        cluster.world.after(log_uniform(random, MS, 50 * MS), random, self._ask, epoch, choice)

    def _ask(self, epoch: int, choice: InputExclusion) -> None:
        cluster = self._cluster
        leader = self._cluster.log.leader
        if leader is not None and leader.alive and leader.machine.leading:
            self._last = name = f"{REASON} at {cluster.world.now}"
            cluster.operator.asked_for[epoch] = None
            if choice:
                self._restores[name] = SkippingRestore(self._held[epoch], choice.tokens)
            leader.enter(leader.feed, RestoreRequested(request=name, epoch=epoch, reason=name, leave_out=choice.named))

    # --- checks -------------------------------------------------------------------------------------------------------

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Record which inputs an epoch contains."""
        held = self._held[reader.manifest.epoch] = set()
        for agent in reader.agents():
            held.update(reader.state(agent).fields["counts"], (message.token for message in reader.mailbox(agent)))
        for name in (member.participant for member in reader.manifest.members):
            held.update(message.token for message in reader.unrouted(name))
            for channel in reader.snapshot(name).incoming:
                held.update(message.token for message in reader.channel(channel.source, name))

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait until all input is processed, fetch each call's outcome, and check it.

        Raises:
            Violation: I70.
        """
        self._wait_until_idle()
        processes = list(cluster.processes.values())
        for process in processes:
            self._asking.add(process)
            process.run(self._fetch(process), name="callers")
        self._wait_until_idle()
        assert cluster.log.leader is not None, "the world is healed"
        incarnations = {
            rollback.cause: rollback.incarnation for rollback in cluster.log.leader.ledger.state.rollbacks.values()
        }
        for name, restore in self._restores.items():
            restore.incarnation = incarnations.get(name) or cluster.answers.get(name, {}).get("incarnation", 0)
            if any(restore.skips(token, submission.acknowledged_in) for token, submission in self.given.items()):
                cluster.probes.hit("left_out.by_token" if restore.tokens else "left_out.all")
        handled = {
            name: count for process in processes for name, count in cast("Scribe", process.agents[0]).counts.items()
        }
        check_left_out(self.given, self._restores.values(), handled)
        if self._open:
            raise Violation("I70", f"all turns have ended, and the questions of {self._open} are open")

    def _wait_until_idle(self) -> None:
        cluster = self._cluster

        def busy() -> list[str]:
            processes = cluster.processes.values()
            return [
                process.name
                for process in processes
                if process in self._asking or any(host.unhandled() for host in process.hosts)
            ]

        if not cluster.world.run(cluster.world.now + _DONE_NS, until=lambda: not busy() and cluster.idle()):
            raise LivenessViolation("I70", f"{busy()} did not finish processing their input")

    async def _fetch(self, process: ParticipantProcess) -> None:
        assert process.driver is not None, "it is a member"
        for name, submission in self.given.items():
            if submission.acknowledged_in and submission.agent == process.agents[0].id:
                message = token_message_id(token_hash(process.driver.core.cluster_identity(), name))
                outcome = await process.driver.replies.wait(submission.agent, message, 20)
                submission.response = outcome.reason or outcome.state
        self._open += [entry.origin for entry in await process.participant.effects() if entry.payload]
        self._asking.discard(process)
