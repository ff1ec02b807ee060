"""Brings shards to rest that are more than this participant's fair share, and has the machine hand them over.

Nothing forces such a move, so it must cost nothing. A shard stays while one of its agents is in the middle of work, or
needs an effect ledger that only this participant has. Other shards are tried then, after growing pauses.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from participant.machine.events import EpochWanted, ReleaseRequested
from participant.runtime.base.part import Part
from protocol.errors import SnapshotError
from protocol.shards import NO_SHARDS, Shards, fair_share

if TYPE_CHECKING:
    from participant.runtime.driver import Driver

log = logging.getLogger("cleancut.participant")

_REST_SECONDS: Final = 2.0
"""Running turns and their outputs get so long to end. All agents of the chosen shards wait meanwhile."""
_LOOK_SECONDS: Final = 0.02
_FIRST_PAUSE_SECONDS: Final = 0.25
_PAUSE_SECONDS_MAX: Final = 60.0


class ShardRelease(Part):
    """Gives shards of one participant to hosts that have joined."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._task: asyncio.Task[None] | None = None
        self._gone = asyncio.Event()
        self._hosts: tuple[int, ...] = ()
        """Sessions of the members that host agents on demand."""
        self._pause = 0.0
        """Before the next attempt. It grows until these members change, since shards come back if nobody can load them."""
        self._warned = False

    def holds(self, agent: str) -> bool:
        """Whether an agent is stopped for a move. Nothing may change it then."""
        return agent in self._driver.scheduler.held

    def enter(self) -> None:
        """A topology begins."""
        driver, topology = self._driver, self._driver.machine.topology
        if not driver.program.hosted or topology is None:
            return
        hosts = tuple(member.session for member in topology.members if member.hosts)
        if hosts != self._hosts:
            self._hosts, self._pause = hosts, 0.0
            if not driver.scheduler.held:
                self._cancel()
        if (self._task is None or self._task.done()) and self._surplus(driver.on_demand.shards):
            self._task = driver.tasks.spawn(self._run(), name="release shards")

    def done(self) -> None:
        """The released shards have left."""
        self._driver.scheduler.hold(NO_SHARDS)
        self._gone.set()

    def halt(self) -> None:
        """See `Part`."""
        self._cancel()
        self._driver.scheduler.held, self._pause = NO_SHARDS, 0.0

    def stop(self) -> None:
        """See `Part`."""
        self._cancel()

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _surplus(self, among: Shards) -> Shards:
        """As many of these shards as this participant has too many."""
        machine, mine = self._driver.machine, self._driver.on_demand.shards
        if machine.topology is None or machine.leaving or machine.suspending or self._driver.departure.waits:
            return NO_SHARDS
        hosted = [kind for member in machine.topology.members if not member.leaving for kind in member.hosts]
        return Shards.union(among.first(kind, mine.count(kind) - fair_share(hosted.count(kind))) for kind in mine.kinds)

    async def _run(self) -> None:
        on_demand = self._driver.on_demand
        try:
            while self._surplus(on_demand.shards):
                await asyncio.sleep(self._pause)
                self._pause = min(2 * self._pause or _FIRST_PAUSE_SECONDS, _PAUSE_SECONDS_MAX)
                await self._attempt()
        except SnapshotError as error:
            log.info("no shards are released: %s", error)  # the effect ledger has failed, which ends the participant

    async def _attempt(self) -> None:
        driver, scheduler = self._driver, self._driver.scheduler
        bound = await self._bound()
        movable = driver.on_demand.shards - bound
        chosen = self._surplus(movable - self._busy(movable)) or self._surplus(movable)
        if not chosen:
            self._warn(bound)
            return
        scheduler.hold(chosen)
        await self._rest(chosen)
        chosen -= self._busy(chosen)
        scheduler.hold(chosen)
        scheduler.abandon_held()
        # Turns that have ended meanwhile may have made steps.
        chosen = self._surplus(chosen - await self._bound())
        scheduler.hold(chosen)
        if chosen:
            log.info("%s hands %s over to other hosts", driver.id, chosen)
            self._gone.clear()
            driver.feed(ReleaseRequested(shards=chosen, shared_ledger=not driver.departure.has_own_ledger))
            await self._gone.wait()

    async def _rest(self, shards: Shards) -> None:
        driver, loop = self._driver, asyncio.get_running_loop()
        end = loop.time() + _REST_SECONDS
        while self._busy(shards) and loop.time() < end:
            waiting = driver.turn_log is None and any(host.outputs and host.id in shards for host in driver.hosts)
            if waiting and not driver.machine.open_epochs:
                driver.feed(EpochWanted(reason="outputs are to be released before their shards move"))
            await asyncio.sleep(_LOOK_SECONDS)

    def _busy(self, among: Shards) -> Shards:
        """Shards with a turn that does more than wait for an answer, or with outputs that no sink has yet."""
        driver = self._driver
        return among & Shards.around((*driver.scheduler.at_work(), *(host.id for host in driver.hosts if host.outputs)))

    async def _bound(self) -> Shards:
        departure = self._driver.departure
        return Shards.around(await departure.agents_in_ledger()) if departure.has_own_ledger else NO_SHARDS

    def _warn(self, bound: Shards) -> None:
        driver = self._driver
        if not self._warned and self._surplus(driver.on_demand.shards):
            self._warned = True
            log.warning(
                "%s keeps more than its share: %s have steps with keys, open questions or dead letters in its own effect "
                "ledger. With effects=redis://... from the start, all shards can move",
                driver.id,
                driver.on_demand.shards & bound,
            )
