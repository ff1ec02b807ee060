"""Workload `calls`: client agents request numbers from counters and from each other, and so do external callers.

Calls run concurrently, time out, become dead letters and form cycles. Some turns fail after their calls and are
retried. `simulations.oracles.delivery.calls` checks the results.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, ClassVar, Final, cast

import msgspec

from participant import Agent, Backoff, CallDeadlock, CallFailed, CallTimeout, Context, Retry, handler, keyed
from participant.agents.failures.policies import DeadLettered
from protocol.control.operator_requests import DecideTurns, ListTurns
from protocol.errors import SnapshotError
from simulations.oracles.delivery.calls import CallOracle
from simulations.oracles.delivery.streams import StreamOracle
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.edits.exits import request
from simulations.world.event_queue import MS, SECOND
from simulations.world.names import first_of
from simulations.world.prng import stream
from simulations.world.topologies import names_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    import participant
    from participant.agents.failures.policies import Stopped
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import DeadLetter
    from participant.runtime.lifecycle.driver import Driver
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.api.world import ApiWorld
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

_REFUSED: Final = "this draw is refused"
_STREAMED: Final = "aloud"
"""Suffix of request names for which the handler also streams `_PIECES` items."""
_PIECES: Final = 6
_OPERATOR_SECONDS: Final = 0.2


class Draw(msgspec.Struct, frozen=True):
    """Asks for a number."""

    name: str
    refused: bool = False


class Peek(msgspec.Struct, frozen=True):
    """Asks which numbers were given for a name."""

    name: str


class Round(msgspec.Struct, frozen=True):
    """A client's own timer."""


class Counter(Agent, kind="counter"):
    """Issues numbers. Rerunning a turn issues a different one, which makes duplicate execution visible."""

    failure = Retry(attempts=2, backoff=Backoff(first=0.05), order="sender")
    given = keyed(str, list[int])

    def __init__(self, name: str, workload: Calls) -> None:
        super().__init__(name)
        self._workload = workload
        self.process: ParticipantProcess

    @handler
    async def on_draw(self, ctx: Context, draw: Draw) -> int:
        """Wait briefly, then issue a number."""
        await asyncio.sleep(ctx.message_id[1] % 4 * 0.03)
        if draw.refused:
            raise ValueError(_REFUSED)
        run = self.process.now
        for number in range(_PIECES if draw.name.endswith(_STREAMED) else 0):
            ctx.stream([run, number])
            await asyncio.sleep(0.05)
        self.given[draw.name] = [*self.given.get(draw.name, ()), self.process.now]
        return self.given[draw.name][-1]

    @handler(read_only=True)
    def on_peek(self, ctx: Context, peek: Peek) -> list[int]:
        """Answer without a turn."""
        return list(self.given.get(peek.name, ()))


class Client(Counter, kind="client"):
    """Requests numbers in periodic rounds."""

    got = keyed(str, int)

    async def on_start(self, ctx: Context) -> None:
        """Start the timer."""
        ctx.after(self._workload.tick, Round())

    @handler
    async def on_round(self, ctx: Context, due: Round) -> None:
        """Call two counters concurrently, and sometimes another client."""
        entropy = ctx.message_id
        # A turn can leave a cycle only if its call is the first thing that it does.
        if entropy[4] % 3:
            await self._draw(ctx, 2, "client")
        await asyncio.gather(
            self._draw(ctx, 0, "counter", refused=entropy[3] % 6 == 0), self._draw(ctx, 1, "counter", seconds=0.08)
        )
        if entropy[5] % 4 == 0 and ctx.attempt == 1:
            raise ConnectionError("the turn fails after its calls")
        if self._workload.switch.on:
            ctx.after(self._workload.tick, due)

    async def _draw(
        self, ctx: Context, n: int, kind: str, *, refused: bool = False, seconds: float | None = None
    ) -> None:
        workload = self._workload
        hit = self.process.cluster.probes.hit
        name = f"{ctx.message_id.hex()[:12]}.{n}"
        participants = names_of(workload.options)
        first_name = f"{kind}/{participants[ctx.message_id[n] % len(participants)]}"
        target = workload.names.name_in(int(self.process.machine.incarnation), first_name)
        if target == self.id:
            return
        call = asyncio.ensure_future(ctx.call(target, Draw(name, refused), timeout=seconds))
        try:
            # A timeout would hide lost replies, so abandon a call only if its target is permanently gone.
            while not (await asyncio.wait([call], timeout=1))[0]:
                if not workload.switch.on and self._is_gone(target):
                    return
            self.got[name] = call.result()
        except CallTimeout:
            hit("call.timed_out")
        except CallDeadlock as error:
            hit("call.circle")
            workload.oracle.expect(kind == "client", f"false deadlock on a counter, which makes no calls: {error}")
        except CallFailed as error:
            hit("call.failed")
            workload.oracle.expect(refused, f"a call fails without cause: {error}")
        finally:
            call.cancel()

    def _is_gone(self, agent: str) -> bool:
        """Whether an agent is unroutable or was abandoned. Abandoning drops its mailbox, even if the name is reused."""
        rollbacks = self.process.cluster.placements.begun.values()
        return agent not in self.process.machine.router.routes or any(
            agent in rollback.dropped for rollback in rollbacks
        )


class Calls(WorkloadWithoutTotal):
    """The workload: a client and a counter on each participant, and the callers outside."""

    messages: ClassVar[tuple[type, ...]] = (Draw, Round)
    has_external_effects: ClassVar[bool] = True
    may_differ_in_replay = True  # a client may be gone, or be switched off
    kinds: ClassVar[tuple[type[Agent], ...]] = (Client, Counter)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.tick = max(options.tick_ns, 400 * MS) / SECOND
        self.oracle = CallOracle(agents=2 * options.nodes, logged=options.turns)
        self._random = stream(options.seed, "calls")

    def agents(self, participant: str) -> list[Agent]:
        return [self.take(self.names.declared(f"{kind.kind}/{participant}")) for kind in self.kinds]

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return (Client if kind == Client.kind else Counter)(name, self)

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        for agent in process.agents:
            self.taken(process, agent)

    def taken(self, process: ParticipantProcess, agent: Agent) -> None:
        cast("Counter", agent).process = process

    # --- external callers ---------------------------------------------------------------------------------------------

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.users_started = True
            process.later(self._random.below(SECOND // 2), self._visit, process)

    def _visit(self, process: ParticipantProcess) -> None:
        if process.now >= self.options.faults_ns:
            return
        if process.member and process.hosts and process.driver is not None:
            agent = self._random.pick([host.id for host in process.hosts])
            # Include the cluster name: a fork inherits its origin's state, but not its idempotency keys.
            token = f"{process.cluster.name} {agent} {self._random.below(3)}"
            first = self.names.first_in(int(process.machine.incarnation), agent)
            if first != first_of(agent):
                token += f" of {first}"  # a swap gives the name to another agent, which needs its own idempotency key
            process.run(self._call(process, process.driver, agent, token), name="caller")
        process.later(1 + self._random.below(2 * SECOND), self._visit, process)

    async def _call(self, process: ParticipantProcess, driver: Driver, agent: str, token: str) -> None:
        """Submit a call and wait for its reply, as the HTTP API does."""
        try:
            taken = await driver.input.take(agent, Draw(token), token, call=True)
            outcome = await driver.replies.wait(agent, taken.id, 3)
        except SnapshotError:
            return  # the participant is shutting down; a later caller reuses the idempotency key
        if outcome.answer is not None:
            process.cluster.probes.hit("call.replied_again" if taken.duplicate else "call.replied")
        elif self.names.was_renamed(agent):
            return  # the name may now belong to a different agent
        self.oracle.replied(process.truth.incarnation, token, outcome)

    # --- over the HTTP API --------------------------------------------------------------------------------------------

    def use_api(self, api: ApiWorld) -> None:
        """Start more callers, which use a `Client` or a participant that may not host the agent."""

        async def call_once() -> None:
            processes = [
                process
                for process in api.clients.cluster.processes.values()
                if process.alive and process.member and not process.host
            ]
            if processes and api.clients.random.chance(1, 4):
                process = api.clients.random.pick(processes)
                process.enter(lambda: process.run(self._call_anywhere(api, process.participant), name="caller"))
            else:
                await self._call_anywhere(api, api.clients.any())

        api.clients.repeat(call_once, 400 * MS)

    async def _call_anywhere(self, api: ApiWorld, caller: participant.Client | participant.Participant) -> None:
        clients = api.clients
        random = api.clients.random
        first_name = f"counter/{random.pick(names_of(self.options))}"
        agent = self.names.now(first_name)
        incarnation = clients.incarnation()
        mode = random.pick(("again", "once", _STREAMED, _STREAMED))
        name = f"{first_name} {random.below(2) if mode == 'again' else clients.cluster.world.now} {mode}"
        try:
            if mode == _STREAMED:
                number = await self._listen(api, caller, agent, name)
            else:
                number = await caller.call(agent, Draw(name), token=name if mode == "again" else "", timeout=4)
            # A rollback may undo a reply, if an operator goes further back or a log is lost.
            if incarnation != clients.incarnation():
                incarnation = 0
            self.oracle.replied_with(incarnation, name, number)
            given = await caller.call(agent, Peek(name), timeout=1)
            if incarnation and incarnation == clients.incarnation():
                self.oracle.expect(
                    given == [number], f"the reply to {name} is {number}, and a read finds {given}", "I45"
                )
        except CallFailed as error:
            self.oracle.expect(not incarnation or incarnation != clients.incarnation(), f"call {name}: {error}", "I45")
        except SnapshotError, CallTimeout:
            return

    async def _listen(
        self, api: ApiWorld, caller: participant.Client | participant.Participant, agent: str, name: str
    ) -> int:
        """Read a call's stream and return its reply. Sometimes disconnect and resume from the last item."""
        received = StreamOracle(name)
        after = ""
        hit = api.clients.cluster.probes.hit
        for disconnects in (api.clients.random.chance(1, 2), False):
            listening = caller.stream(agent, Draw(name), token=name, after=after, timeout=4)
            async with aclosing(aiter(listening)) as items:
                async for item in items:
                    hit("stream.read_on" if after else "stream.item")
                    received.got(item)
                    if disconnects and api.clients.random.chance(1, 2):
                        break
                else:
                    return int(listening.reply)
            after = listening.last_id
        raise AssertionError("the second listener reads to the end")

    # --- checks -------------------------------------------------------------------------------------------------------

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Check that only deliberately refused requests become dead letters.

        Raises:
            Violation: I44.
        """
        if not isinstance(letter, DeadLettered) or _REFUSED not in letter.reason:
            raise Violation("I44", f"unexpected dead letter or stopped agent on {process.name}: {letter.reason}")

    def replay_held(self, process: ParticipantProcess, host: AgentHost) -> None:
        """A rename edits the callers, which name their targets. An operator accepts the turns that this holds.

        Raises:
            Violation: I103, if no agent was renamed.
        """
        if not self.names.has_renames:
            super().replay_held(process, host)
        # A task that began here would belong to the held turn, and end with it.
        process.later(MS, lambda: process.run(self._accept(process, host), name="operator"))

    async def _accept(self, process: ParticipantProcess, host: AgentHost) -> None:
        while host.hold_reason and host in process.hosts:
            page = await request(process, ListTurns(kind=Client.kind, causes=("held",), limit=self.options.nodes))
            if held := {turn["agent"]: turn["id"] for turn in page.get("turns", ())}:
                await request(process, DecideTurns(action="accept", turns=held, why="renamed", by="operator"))
            await asyncio.sleep(_OPERATOR_SECONDS)

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self.oracle.check_epoch(cluster, reader)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self.switch.on = False
        self.oracle.require_answered(cluster)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        self.oracle.raise_deferred()
