"""Lets a participant leave in order: brings its agents to rest, then has the machine hand them over.

Work that is not finished in time is not lost. The last epoch holds it, and it goes on where the agents do.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.effects.reach import is_shared
from participant.machine.events import EpochWanted, LeaveRequested, SuspendRequested
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.machine.events import EndSuspended
    from participant.runtime.outputs import OutputDelivery
    from participant.runtime.outside.input_gate import InputGate
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from participant.runtime.sleep.sleepers import Sleepers
    from participant.runtime.steps.runner import StepRunner
    from participant.runtime.turn_log.log import TurnLog
    from participant.runtime.turns.scheduler import TurnScheduler

log = logging.getLogger("cleancut.participant")

# Shares of the caller's time after which each wait ends. The rest is for the last epoch.
_MESSAGES_UNTIL: Final = 1 / 3
_TURNS_UNTIL: Final = 2 / 3
_OUTPUTS_UNTIL: Final = 5 / 6
_FOLLOW_UP_SECONDS: Final = 1.0
"""Messages that come after the call are handled for so long. Under load they never end."""
_PASS_ON_SECONDS: Final = 20.0
"""A stand-in takes at most so long to put many agents to sleep."""
_ALONE_NS: Final = 5 * 10**9
"""A process that ends waits so long for coordinators that do not answer. An election or a restart takes less."""
_LOOK_SECONDS: Final = 0.1
"""A turn that begins to wait for an answer wakes nobody, so conditions are also looked at this often."""


class Departure:
    """The orderly end of one participant."""

    def __init__(
        self,
        core: Core,
        *,
        program: Program,
        scheduler: TurnScheduler,
        sleepers: Sleepers,
        gate: InputGate,
        output_delivery: OutputDelivery,
        steps: StepRunner | None,
        turn_log: TurnLog | None,
        drained: Callable[[], Awaitable[None]],
        left: Callable[[], Awaitable[None]],
    ) -> None:
        self._core = core
        self._program = program
        self._scheduler = scheduler
        self._sleepers = sleepers
        self._gate = gate
        self._output_delivery = output_delivery
        self._steps = steps
        self._turn_log = turn_log
        self._drained = drained
        """Waits until no message is left to handle, and all outputs have reached their sinks."""
        self._left = left
        self._news = asyncio.Event()
        self._one_caller = asyncio.Lock()
        self.waits = False
        """Whether `look` is of use."""
        self.alone_since: int | None = None
        """When the connection to the coordinators was lost; None: there is one."""
        self._last = False
        self.over = False
        """The coordinators have let the participant go."""

    def look(self) -> None:
        """Something has happened that the departure may wait for."""
        self._news.set()

    async def discard(self, *, seconds: float, drain: bool) -> None:
        """Leave, and take the agents out of the cluster. See `Participant.leave`."""
        core = self._core
        async with asyncio.timeout(seconds), self._one_caller:
            if not core.machine.suspending:
                if drain:
                    await self._drained()
                core.feed(LeaveRequested())
            await core.lifetime.wait(core.lifetime.ended)

    async def hand_over(self, *, seconds: float, drain: bool, last: bool = False) -> None:
        """Leave, and have the agents kept. See `Participant.leave`.

        With `last` the process ends afterwards in any case. It does not wait for coordinators that have gone.
        """
        self._last = last
        began = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(seconds), self._one_caller:
                await self._hand_over(lambda share: began + share * seconds, drain=drain)
        except TimeoutError:
            missing = "it is no member" if self._core.machine.topology is None else "no epoch has taken its agents"
            why = f" within {seconds:g} s: {missing}; `cleancut doctor` says why"
            if self._in_vain():
                self._scheduler.halt()
                why = ", since no coordinator answers: end them after the participants, or at the same moment"
            raise TimeoutError(
                f"{self._core.id} has not left{why}. If it ends now, it is recovered as after a crash"
            ) from None
        self._core.lifetime.check()

    async def _hand_over(self, after: Callable[[float], float], *, drain: bool) -> None:
        machine = self._core.machine
        self._gate.closed = self.waits = True
        try:
            # A rollback starts the agents again. Then they are brought to rest once more.
            while await self._until(lambda: self._settled() and not machine.suspending):
                incarnation = machine.incarnation
                if drain and not self._scheduler.paused:
                    await self._drain(after(_MESSAGES_UNTIL))
                self._scheduler.paused = True
                await self._until(lambda: not self._scheduler.active, after(_TURNS_UNTIL))
                await self._file_agents(after(_TURNS_UNTIL))
                await self._release_outputs(after(_OUTPUTS_UNTIL))
                need_ledger = await self._need_ledger(after(_OUTPUTS_UNTIL))
                if machine.incarnation == incarnation and not self._core.lifetime.ended.is_set():
                    self._suspend(need_ledger)
        finally:
            # Once the agents are suspended, the halted scheduler and the machine keep them so.
            self._gate.closed = self._scheduler.paused = self.waits = False
            self._core.wake()

    async def pass_on(self) -> None:
        """Leave as soon as this is a member, without a turn or an output (`participant.runtime.stand_in`)."""
        machine, loop = self._core.machine, asyncio.get_running_loop()
        self._gate.closed = self._scheduler.paused = self.waits = True
        while await self._until(lambda: self._settled() and not machine.suspending):
            incarnation, end = machine.incarnation, loop.time() + _PASS_ON_SECONDS
            # The next host must find in the effect ledger which turns the log has lost.
            await self._until(lambda: self._steps is None or not self._steps.busy)
            await self._file_agents(end)
            need_ledger = await self._need_ledger(end)
            if machine.incarnation == incarnation and not self._core.lifetime.ended.is_set():
                self._suspend(need_ledger)

    def _in_vain(self) -> bool:
        """Whether the process is to end, its turns have ended, and no epoch can be expected."""
        since = self.alone_since
        alone = since is not None and self._core.clock.now() - since >= _ALONE_NS
        return self._last and alone and not self._scheduler.active

    def _settled(self) -> bool:
        """Whether this is a member, and all input that it has accepted has entered."""
        gate = self._gate
        return self._core.machine.topology is not None and not gate.taking and not (gate.log and gate.log.busy)

    async def _drain(self, end: float) -> None:
        scheduler = self._scheduler
        goal = scheduler.turns + sum(len(host.mailbox) for host in self._core.roster.hosts)
        soon = asyncio.get_running_loop().time() + _FOLLOW_UP_SECONDS
        await self._until(lambda: not scheduler.active or scheduler.turns >= goal, end)
        await self._until(lambda: not scheduler.active, min(soon, end))

    async def _file_agents(self, end: float) -> None:
        if self._sleepers.crowded:
            filing = self._core.tasks.spawn(self._sleepers.file_all(), name="put idle agents to sleep")
            filing.add_done_callback(lambda _: self.look())
            try:
                await self._until(filing.done, end)
            finally:
                filing.cancel()

    async def _release_outputs(self, end: float) -> None:
        """Outputs would otherwise wait until their agents have a host again."""
        outputs = self._output_delivery
        if outputs.waiting and self._turn_log is None:
            self._core.feed(
                EpochWanted(reason=f"{self._core.id} leaves, and {outputs.waiting} outputs are to be released")
            )
        await self._until(lambda: not outputs.waiting or outputs.withheld, end)

    async def _need_ledger(self, end: float) -> tuple[str, ...] | None:
        """See `SuspendedPart.need_ledger`. Without it, each step at a host with another ledger would be in doubt."""
        steps, ancestry = self._steps, self._core.machine.ancestry
        if steps is None or is_shared(steps.extras.ledger_name) or ancestry is None or ancestry.named:
            return None
        if not await self._until(lambda: not steps.busy, end):
            return None
        return await self.agents_in_ledger()

    @property
    def has_own_ledger(self) -> bool:
        """Whether the steps here are in an effect ledger that other participants cannot ask."""
        name = "" if self._steps is None else self._steps.extras.ledger_name
        return bool(name) and not is_shared(name)

    async def agents_in_ledger(self) -> tuple[str, ...]:
        """Agents that may still ask the effect ledger here for a step, if they begin no further turn."""
        steps = self._steps
        assert steps is not None, "there is an effect ledger"
        agents = await steps.agents_with_undone()
        # Only turns that run now can add entries while the ledger is read.
        agents.update(host.id for host in self._core.roster.hosts if host.turn is not None or host.letters)
        agents.update(await steps.search(lambda view: view.unspent_agents()))
        return tuple(sorted(agents))

    def _suspend(self, need_ledger: tuple[str, ...] | None) -> None:
        if self._scheduler.active:
            running = [host.id for host in self._core.roster.hosts if host.turn is not None]
            log.warning(
                "%s leaves, and %d turns have not ended (%s). They run again from their start; a longer timeout lets them end",
                self._core.id,
                len(running),
                ", ".join(running[:5]),
            )
        self._scheduler.halt()
        if self._steps is not None:
            self._steps.stay(())
        bound = Shards.all_of(self._program.hosted) if self.has_own_ledger else NO_SHARDS
        if bound and need_ledger is not None:
            bound &= Shards.around(need_ledger)
        self._core.feed(SuspendRequested(need_ledger=need_ledger, bound=bound))

    async def _until(self, condition: Callable[[], bool], end: float = float("inf")) -> bool:
        """Wait for a condition. Returns False if the loop's time has reached `end` before, or the participant has ended.

        Raises:
            TimeoutError: All waiting is in vain.
        """
        loop = asyncio.get_running_loop()
        while not self._core.lifetime.ended.is_set():
            if condition():
                return True
            if self._in_vain():
                raise TimeoutError
            if loop.time() >= end:
                break
            self._news.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_LOOK_SECONDS):
                    await self._news.wait()
        return False

    def end(self, _effect: EndSuspended) -> None:
        """The coordinators have answered, so the participant ends."""
        self.over = True
        self._core.tasks.spawn(self._end(), name="end in order")

    async def _end(self) -> None:
        if self._turn_log is not None:
            await self._turn_log.left()
        # The log of a participant without agents may have input that no host has taken yet.
        if not self._program.agentless:
            await self._left()
        self._core.end(None)
