"""Workload `calls`: clients draw numbers from counters, and from each other. Callers outside draw numbers, too.

Calls run side by side, time out, become dead letters, and close circles. Some turns fail after their calls, and run
again. `simulations.oracles.delivery.calls` judges it.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, ClassVar, Final, cast

import msgspec

from participant import Agent, Backoff, CallDeadlock, CallFailed, CallTimeout, Context, Retry, handler, keyed
from participant.agents.failures.policies import DeadLettered
from protocol.errors import SnapshotError
from simulations.oracles.delivery.calls import CallJudge
from simulations.oracles.delivery.streams import Heard
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.world.event_queue import MS, SECOND
from simulations.world.names import first_of
from simulations.world.prng import stream
from simulations.world.topologies import names_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    import participant
    from participant.agents.failures.policies import Stopped
    from participant.machine.events import DeadLetter
    from participant.runtime.lifecycle.driver import Driver
    from participant.sinks.base import Sink
    from protocol.offline.reader import EpochReader
    from simulations.cluster.api.world import ApiWorld
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantLife
    from simulations.options import Options

_REFUSED: Final = "this draw is refused"
_ALOUD: Final = "aloud"
"""A draw whose name ends so is counted out in a stream."""
_PIECES: Final = 6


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
    """Gives numbers. A turn that runs again gives another one."""

    failure = Retry(attempts=2, backoff=Backoff(first=0.05), order="sender")
    given = keyed(str, list[int])

    def __init__(self, name: str, workload: Calls) -> None:
        super().__init__(name)
        self._workload = workload
        self.life: ParticipantLife

    @handler
    async def on_draw(self, ctx: Context, draw: Draw) -> int:
        """Think for a moment, and answer."""
        await asyncio.sleep(ctx.message_id[1] % 4 * 0.03)
        if draw.refused:
            raise ValueError(_REFUSED)
        run = self.life.now
        for number in range(_PIECES if draw.name.endswith(_ALOUD) else 0):
            ctx.stream([run, number])
            await asyncio.sleep(0.05)
        self.given[draw.name] = [*self.given.get(draw.name, ()), self.life.now]
        return self.given[draw.name][-1]

    @handler(read_only=True)
    def on_peek(self, ctx: Context, peek: Peek) -> list[int]:
        """Answer without a turn."""
        return list(self.given.get(peek.name, ()))


class Client(Counter, kind="client"):
    """Draws numbers in rounds."""

    got = keyed(str, int)

    async def on_start(self, ctx: Context) -> None:
        """Start the timer."""
        ctx.after(self._workload.tick, Round())

    @handler
    async def on_round(self, ctx: Context, due: Round) -> None:
        """Two calls side by side, then perhaps one of another client."""
        dice = ctx.message_id
        await asyncio.gather(
            self._draw(ctx, 0, "counter", refused=dice[3] % 6 == 0), self._draw(ctx, 1, "counter", seconds=0.08)
        )
        if dice[4] % 3:
            await self._draw(ctx, 2, "client")
        if dice[5] % 4 == 0 and ctx.attempt == 1:
            raise ConnectionError("the turn fails after its calls")
        if self._workload.switch.on:
            ctx.after(self._workload.tick, due)

    async def _draw(
        self, ctx: Context, n: int, kind: str, *, refused: bool = False, seconds: float | None = None
    ) -> None:
        workload, hit = self._workload, self.life.cluster.probes.hit
        name, homes = f"{ctx.message_id.hex()[:12]}.{n}", names_of(workload.options)
        first_name = f"{kind}/{homes[ctx.message_id[n] % len(homes)]}"
        target = workload.names.called_in(int(self.life.machine.incarnation), first_name)
        if target == self.id:
            return
        call = asyncio.ensure_future(ctx.call(target, Draw(name, refused), timeout=seconds))
        try:
            # A timeout would hide lost answers. Only calls of agents that are gone for good are given up.
            while not (await asyncio.wait([call], timeout=1))[0]:
                if not workload.switch.on and self._is_gone(target):
                    return
            self.got[name] = call.result()
        except CallTimeout:
            hit("call.timed_out")
        except CallDeadlock as error:
            hit("call.circle")
            workload.judged.expect(kind == "client", f"a counter waits for nobody, and yet {error}")
        except CallFailed as error:
            hit("call.failed")
            workload.judged.expect(refused, f"a call fails without cause: {error}")
        finally:
            call.cancel()

    def _is_gone(self, agent: str) -> bool:
        """An agent that was given up takes its mailbox along, also if a new one has its name by now."""
        rollbacks = self.life.cluster.placements.begun.values()
        return agent not in self.life.machine.router.routes or any(agent in each.dropped for each in rollbacks)


class Calls(WorkloadWithoutTotal):
    """The workload: a client and a counter on each participant, and the callers outside."""

    messages: ClassVar[tuple[type, ...]] = (Draw, Round)
    outside_world: ClassVar[bool] = True
    kinds: ClassVar[tuple[type[Agent], ...]] = (Client, Counter)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.tick = max(options.tick_ns, 400 * MS) / SECOND
        self.judged = CallJudge(agents=2 * options.nodes, logged=options.turns)
        self._random = stream(options.seed, "calls")

    def agents(self, participant: str) -> list[Agent]:
        return [self.take(self.names.declared(f"{kind.kind}/{participant}")) for kind in self.kinds]

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        return (Client if kind == Client.kind else Counter)(name, self)

    def connect(self, life: ParticipantLife, sinks: list[Sink]) -> None:
        for agent in life.agents:
            self.taken(life, agent)

    def taken(self, life: ParticipantLife, agent: Agent) -> None:
        cast("Counter", agent).life = life

    # --- callers outside ----------------------------------------------------------------------------------------------

    def begin(self, life: ParticipantLife) -> None:
        if not life.visited:
            life.visited = True
            life.later(self._random.below(SECOND // 2), self._visit, life)

    def _visit(self, life: ParticipantLife) -> None:
        if life.now >= self.options.faults_ns:
            return
        if life.member and life.hosts and life.driver is not None:
            agent = self._random.pick([host.id for host in life.hosts])
            # A fork has the state of its origin, and does not know its tokens.
            token = f"{life.cluster.name} {agent} {self._random.below(3)}"
            first = self.names.first_in(int(life.machine.incarnation), agent)
            if first != first_of(agent):
                token += f" of {first}"  # after a swap the name is another agent's, and a token is for one agent
            life.run(self._call(life, life.driver, agent, token), name="caller")
        life.later(1 + self._random.below(2 * SECOND), self._visit, life)

    async def _call(self, life: ParticipantLife, driver: Driver, agent: str, token: str) -> None:
        """What the coordinators' API does at a participant."""
        try:
            taken = await driver.input.take(agent, Draw(token), token, call=True)
            outcome = await driver.replies.wait(agent, taken.id, 3)
        except SnapshotError:
            return  # the participant leaves or ends; a later caller has the same token
        if outcome.answer is not None:
            life.cluster.probes.hit("call.replied_again" if taken.duplicate else "call.replied")
        elif self.names.was_renamed(agent):
            return  # the name may be that of another agent than the one that was called
        self.judged.replied(life.ghost.incarnation, token, outcome)

    # --- over the HTTP API --------------------------------------------------------------------------------------------

    def use_api(self, api: ApiWorld) -> None:
        """More callers use a `Client`, or a participant that need not have the agent."""

        async def come() -> None:
            lives = [
                life for life in api.clients.cluster.lives.values() if life.alive and life.member and not life.host
            ]
            if lives and api.clients.random.chance(1, 4):
                life = api.clients.random.pick(lives)
                life.enter(lambda: life.run(self._call_anywhere(api, life.participant), name="caller"))
            else:
                await self._call_anywhere(api, api.clients.any())

        api.clients.again_and_again(come, 400 * MS)

    async def _call_anywhere(self, api: ApiWorld, caller: participant.Client | participant.Participant) -> None:
        clients, random = api.clients, api.clients.random
        first_name = f"counter/{random.pick(names_of(self.options))}"
        agent, incarnation = self.names.now(first_name), clients.incarnation()
        how = random.pick(("again", "once", _ALOUD, _ALOUD))
        name = f"{first_name} {random.below(2) if how == 'again' else clients.cluster.world.now} {how}"
        try:
            if how == _ALOUD:
                number = await self._listen(api, caller, agent, name)
            else:
                number = await caller.call(agent, Draw(name), token=name if how == "again" else "", timeout=4)
            # A rollback may undo a reply, if an operator goes further back or a log is lost.
            incarnation *= incarnation == clients.incarnation()
            self.judged.replied_with(incarnation, name, number)
            given = await caller.call(agent, Peek(name), timeout=1)
            if incarnation and incarnation == clients.incarnation():
                self.judged.expect(
                    given == [number], f"the reply to {name} is {number}, and a read finds {given}", "I45"
                )
        except CallFailed as error:
            self.judged.expect(not incarnation or incarnation != clients.incarnation(), f"call {name}: {error}", "I45")
        except (SnapshotError, CallTimeout):
            return

    async def _listen(
        self, api: ApiWorld, caller: participant.Client | participant.Participant, agent: str, name: str
    ) -> int:
        """Read a call's stream, and return its reply. Now and then hang up, and go on from the last item."""
        heard, after, hit = Heard(name), "", api.clients.cluster.probes.hit
        for leaves in (api.clients.random.chance(1, 2), False):
            listening = caller.stream(agent, Draw(name), token=name, after=after, timeout=4)
            async with aclosing(aiter(listening)) as items:
                async for item in items:
                    hit("stream.read_on" if after else "stream.item")
                    heard.got(item)
                    if leaves and api.clients.random.chance(1, 2):
                        break
                else:
                    return int(listening.reply)
            after = listening.last_id
        raise AssertionError("the second listener reads to the end")

    # --- judging ------------------------------------------------------------------------------------------------------

    def put_aside(self, life: ParticipantLife, letter: DeadLettered | Stopped | DeadLetter) -> None:
        """Only refused draws are given up.

        Raises:
            Violation: I44.
        """
        if not isinstance(letter, DeadLettered) or _REFUSED not in letter.reason:
            raise Violation("I44", f"{life.name} gives a message up: {letter.reason}")

    def judge(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self.judged.check_epoch(cluster, reader)

    def demand(self, cluster: SimulatedCluster) -> None:
        self.switch.on = False
        self.judged.demand_answered(cluster)

    def judge_end(self, cluster: SimulatedCluster) -> None:
        self.judged.raise_noted()
