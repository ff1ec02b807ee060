"""Rebalancing: drains the shards above this participant's fair share, and asks the state machine to hand them over.

Idle shards move first. If those are not enough, busy ones are drained (`participant.agents.steps.drain`), and each
moves once its steps have finished. Rebalancing never interrupts a step: a shard stays if a step outlasts the grace
period, or if it is *bound*, meaning that it needs this participant's local effect ledger. So does one whose
workspaces have outside edits that cannot be saved. They are tried again later.

A shard with a *carried* agent, whose state this code cannot decode, is also released once another member can run it.
If the state version does not show who can, the shard is offered once after each change of hosts.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from participant.agents.steps.drain import deadlines
from participant.machine.events import EnterTopology, EpochWanted, ReleaseRequested
from participant.runtime.base.part import Part
from participant.runtime.execution.steps.gate import Drain
from protocol.control.alerts import TIED_AGENT, Alert
from protocol.errors import SnapshotError
from protocol.limits import ALERTS_LISTED_MAX, LEAVE_SECONDS
from protocol.shards import NO_SHARDS, EvenShares, Shards

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.cluster.hosting.departure import Departure
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program

log = logging.getLogger("cleancut.participant")

_ROUND_SECONDS: Final = 2.0
"""The length of one round of a drain. Shards that are ready wait at most this long for the others."""
_POLL_SECONDS: Final = 0.02
_FIRST_PAUSE_SECONDS: Final = 0.25
_PAUSE_SECONDS_MAX: Final = 60.0
_AGAIN_SECONDS_MAX: Final = 3600.0


def next_pause(pause: float, *, released: bool) -> float:
    """Return the next backoff. Its cap is higher after a release: shards that nobody can load stall, then return."""
    return min(2 * pause or _FIRST_PAUSE_SECONDS, _AGAIN_SECONDS_MAX if released else _PAUSE_SECONDS_MAX)


def _delivers(host: AgentHost) -> bool:
    """Whether an agent has outputs that are delivered here. If a sink is missing, they all move with the agent."""
    return bool(host.outputs) and all(output.sink in host.sinks for output in host.outputs.values())


class ShardRelease(Part):
    """Gives shards of one participant to the hosts that should have them (`EvenShares`)."""

    def __init__(
        self,
        core: Core,
        *,
        program: Program,
        scheduler: TurnScheduler,
        departure: Departure,
        steps: StepRunner | None,
        turn_log: TurnLog | None,
    ) -> None:
        self._core = core
        self._program = program
        self._scheduler = scheduler
        self._departure = departure
        self._steps = steps
        self._turn_log = turn_log
        self._task: asyncio.Task[None] | None = None
        self._gone = asyncio.Event()
        self._hosts: tuple[int, ...] = ()
        """Sessions of the members that take shards."""
        self._promised = NO_SHARDS
        """The shards here that are reserved for other hosts."""
        self._pause = 0.0
        """The backoff before the next attempt. It is reset when the set of hosts changes, or more is promised."""
        self._offered: set[str] = set()
        """Carried agents whose shards were offered to these members."""
        self._warned = False
        self._ties: dict[str, str] = {}
        """Some agents that kept their shards here at the last attempt, each with the reason and the remedy."""
        self._unsaved: dict[str, str] = {}
        """Those whose outside edits could not be saved, each with the cause."""

    def entered(self, effect: EnterTopology) -> None:
        del effect
        topology = self._core.machine.topology
        if not self._program.hosted or topology is None:
            return
        hosts = tuple(member.session for member in topology.members if member.hosts and not member.cordoned)
        if hosts != self._hosts:
            self._hosts = hosts
            self._offered = set()
            self._end_pause()
        reserved = Shards.union(member.reserved for member in topology.members if member.reserved)
        promised = reserved & self._core.machine.router.shards
        if promised - self._promised:
            self._end_pause()
        self._promised = promised
        self._start()

    def woken(self, agent: str) -> None:
        """An agent has woken. Only now is it known whether the code here can run it."""
        host = self._core.roster.get(agent)
        if host is not None and self._runs_elsewhere(host):
            self._end_pause()
            self._start()

    def _runs_elsewhere(self, host: AgentHost) -> bool:
        """Whether an on-demand agent is carried here, although another member may be able to run it."""
        if host.carried_state is None or not host.on_demand:
            return False
        machine = self._core.machine
        if not host.carried_state.problem:
            return machine.router.has_code_for(host.id, host.carried_state.version)
        if host.id in self._offered or machine.topology is None:
            return False
        kind = host.id.partition("/")[0]
        return sum(kind in member.hosts and not member.leaving for member in machine.topology.members) > 1

    def _end_pause(self) -> None:
        self._pause = 0.0
        if not self._scheduler.blocker.held:
            self._cancel()

    def _start(self) -> None:
        if (self._task is None or self._task.done()) and self._surplus(self._core.machine.router.shards):
            self._task = self._core.tasks.spawn(self._run(), name="release shards")

    def done(self) -> None:
        """The released shards have left."""
        self._scheduler.hold(NO_SHARDS)
        self._gone.set()

    def halt(self) -> None:
        self._cancel()
        self._scheduler.blocker.held = NO_SHARDS
        self._pause = 0.0

    def stop(self) -> None:
        self._cancel()

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _surplus(self, among: Shards) -> Shards:
        """Choose shards to release: those that need another member's code, or else the excess over the fair share."""
        machine = self._core.machine
        mine = self._core.machine.router.shards
        if machine.topology is None or machine.leaving or machine.suspending or self._departure.in_progress:
            return NO_SHARDS
        misplaced = among & Shards.around(host.id for host in self._core.roster.hosts if self._runs_elsewhere(host))
        if misplaced and mine - misplaced:
            return misplaced
        staying = {member.id: member for member in machine.topology.members if not member.leaving}
        if self._core.id not in staying:
            return NO_SHARDS
        me = staying[self._core.id]
        has_only_last_shards = all(count == 1 for count in mine.counts().values())
        if has_only_last_shards and not me.cordoned and not self._promised:
            return NO_SHARDS
        return EvenShares(staying.values()).surplus(me, among)

    async def _run(self) -> None:
        try:
            while self._surplus(self._core.machine.router.shards):
                await asyncio.sleep(self._pause)
                await self._attempt()
        except SnapshotError as error:
            log.info(
                "cannot hand shards over to other hosts: %s", error
            )  # the effect ledger has failed, which ends the participant

    async def _attempt(self) -> None:
        scheduler = self._scheduler
        pause = self._pause
        self._pause = next_pause(pause, released=False)
        bound = await self._bound()
        movable = self._core.machine.router.shards - bound
        chosen = self._surplus(movable - self._busy(movable)) or self._surplus(movable)
        if not chosen:
            await self._report_ties()
            return
        loop = asyncio.get_running_loop()
        until = deadlines(loop.time(), LEAVE_SECONDS)
        drain = Drain(chosen, until, scheduler.calls.callees)
        with self._departure.draining(drain):
            while chosen and loop.time() < until.steps:
                await self._release_ready(chosen - Shards.around(drain.awaited), pause)
                chosen = self._surplus(chosen & self._core.machine.router.shards & self._still_draining())
                drain.agents = chosen
                if chosen:
                    await asyncio.sleep(_POLL_SECONDS)

    def _still_draining(self) -> Shards:
        """Shards with a turn that works or is suspended. Others gain nothing from a longer drain."""
        if self._steps is None:
            return NO_SHARDS
        return Shards.around(self._scheduler.working_agents() | self._steps.gate.agents_suspended())

    async def _release_ready(self, chosen: Shards, pause: float) -> None:
        """Hand over those of the chosen shards that become ready within one round."""
        scheduler = self._scheduler
        scheduler.hold(chosen)
        await self._wait_queues_closed(chosen)
        await self._wait_idle(chosen)
        chosen -= await self._with_unsaved_edits(chosen)
        chosen -= self._busy(chosen)
        scheduler.hold(chosen)
        scheduler.abandon_held()
        # Turns that have ended meanwhile may have made steps.
        chosen = self._surplus(chosen - await self._bound())
        scheduler.hold(chosen)
        if chosen:
            log.info("%s hands %s over to other hosts", self._core.id, chosen)
            self._pause = self._pause and next_pause(pause, released=True)  # 0: the hosts have changed meanwhile
            self._offered.update(
                host.id for host in self._core.roster.hosts if host.carried_state and host.id in chosen
            )
            self._gone.clear()
            self._core.feed(ReleaseRequested(shards=chosen, shared_ledger=not self._departure.has_own_ledger))
            await self._gone.wait()

    async def _with_unsaved_edits(self, shards: Shards) -> Shards:
        """Save the outside edits of these shards, and return those whose next host would lack some."""
        try:
            async with asyncio.timeout(LEAVE_SECONDS):
                self._unsaved = await self._departure.save_outside_edits(shards)
        except TimeoutError:
            return shards  # the next attempt continues with the rest
        return Shards.around(self._unsaved)

    async def _wait_queues_closed(self, shards: Shards) -> None:
        """The next host would get the unacknowledged records again, and count those without a key twice."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LEAVE_SECONDS
        while self._departure.has_open_queue(shards) and loop.time() < deadline:  # noqa: ASYNC110 - as `_wait_idle`
            await asyncio.sleep(_POLL_SECONDS)

    async def _wait_idle(self, shards: Shards) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _ROUND_SECONDS
        while self._busy(shards) and loop.time() < deadline:
            waiting = self._turn_log is None and any(
                _delivers(host) and host.id in shards for host in self._core.roster.hosts
            )
            if waiting and not self._core.machine.open_epochs:
                self._core.feed(EpochWanted(reason="outputs are to be released before their shards move"))
            await asyncio.sleep(_POLL_SECONDS)

    def _busy(self, among: Shards) -> Shards:
        """Shards with a turn that does more than wait for an answer, or with outputs that no sink has yet."""
        return among & Shards.around(
            (*self._scheduler.working_agents(), *(host.id for host in self._core.roster.hosts if _delivers(host)))
        )

    async def _bound(self) -> Shards:
        departure = self._departure
        return Shards.around(await departure.agents_in_ledger({})) if departure.has_own_ledger else NO_SHARDS

    async def _report_ties(self) -> None:
        departure = self._departure
        if not (departure.has_own_ledger and self._surplus(self._core.machine.router.shards)):
            return
        here = [agent for agent in await departure.agents_in_ledger({}) if agent in self._core.machine.router.shards]
        self._ties = await departure.explain_ties(here[:ALERTS_LISTED_MAX])
        if self._ties and not self._warned:
            self._warned = True
            log.warning(
                "%s keeps more than its share: %s need its own effect ledger. One agent is %s, because %s. "
                "With effects=redis://... from the start, all shards can move",
                self._core.id,
                Shards.around(here),
                here[0],
                self._ties[here[0]],
            )

    def alerts(self) -> list[Alert]:
        """Name the agents that hold up a drain. An uneven share alone needs no operator."""
        machine = self._core.machine
        ties = self._ties | self._unsaved
        if not ties or machine.topology is None:
            return []
        if not any(member.id == self._core.id and member.cordoned for member in machine.topology.members):
            return []
        here = machine.router.shards
        return [Alert(kind=TIED_AGENT, agent=agent, detail=why) for agent, why in ties.items() if agent in here]
