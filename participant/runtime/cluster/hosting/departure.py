"""Graceful shutdown: drains a participant's agents, then asks the state machine to hand them over.

Work that does not finish in time is saved in a final epoch and continues on the agents' next host.

A *sleeper* is an agent that was evicted from memory. Waking it loads its state from the store.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Final

from participant.agents.steps.drain import Deadlines, deadlines
from participant.effects.coverage import is_shared
from participant.effects.entries import State
from participant.machine.events import EndSuspended, EpochWanted, LeaveRequested, SuspendRequested
from participant.runtime.execution.steps.gate import Drain
from protocol.errors import Refused
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping

    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program

log = logging.getLogger("cleancut.participant")

_FOLLOW_UP_SECONDS: Final = 1.0
"""How long to keep handling messages that arrive after shutdown starts. Under load they never stop."""
_PASS_ON_SECONDS: Final = 20.0
"""The time limit for a recovery worker to prepare its agents for the handover."""
_ALONE_NS: Final = 5 * 10**9
"""How long an exiting process waits for unreachable coordinators. An election or a restart takes less."""
_POLL_SECONDS: Final = 0.1
"""Conditions are also polled, because there is no notification when a turn starts waiting for an answer."""


class Departure:
    """The graceful shutdown of one participant."""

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
        self._changed = asyncio.Event()
        self._one_caller = asyncio.Lock()
        self.in_progress = False
        """Whether a handover is in progress, so that the driver must call `notify`."""
        self.disconnected_since: int | None = None
        """When the connection to the coordinators was lost; None: there is one."""
        self._drain: Drain | None = None
        """The drain of the handover in progress."""
        self._last = False
        self._exits = False
        self._then: Callable[[], None] | None = None
        """See `hand_over`."""
        self._warns_of_suspended = False
        """A program that leaves without a signal may be a script that has no next process."""
        self._portable: dict[str, list[str]] = {}
        """See `EntryCloser.portable_entries`."""
        self.over = False
        """The coordinators have let the participant go."""

    def notify(self) -> None:
        """Recheck the condition that the shutdown is waiting for."""
        self._changed.set()

    async def discard(self, *, seconds: float, drain: bool) -> None:
        """Leave, and take the agents out of the cluster. See `Participant.leave`."""
        core = self._core
        self._then = None
        async with asyncio.timeout(seconds), self._one_caller:
            if not core.machine.suspending:
                if drain:
                    await self._drained()
                core.feed(LeaveRequested())
            await core.lifetime.wait(core.lifetime.ended)

    async def hand_over(
        self,
        *,
        seconds: float,
        drain: bool,
        exits: bool = False,
        last: bool = False,
        lead_in: bool = True,
        then: Callable[[], None] | None = None,
    ) -> None:
        """Leave, and keep the agents for their next host. See `Participant.leave`.

        `exits` means that the participant ends regardless, so keeping an agent with unsaved edits would save nothing.
        `last` means that it also gives up early if no coordinator is reachable.
        `lead_in` is False after a signal, so that no further step starts.
        `then` is called in place of ending the participant. Since that one stays, it keeps its agents rather than
        interrupt a step or part them from their effect ledger.
        """
        self._then = then
        self._exits = exits
        self._last = last
        self._warns_of_suspended = lead_in
        until = deadlines(asyncio.get_running_loop().time(), seconds, lead_in=lead_in)
        if self._drain is not None:
            # A signal during a long `leave` must stop new steps, or the end of the process would interrupt one.
            self._drain.until = Deadlines(*map(min, self._drain.until, until, strict=False))
        step_drain = Drain(None, until, self._scheduler.calls.callees)
        try:
            async with asyncio.timeout(seconds), self._one_caller:
                with self.draining(step_drain):
                    await self._hand_over(step_drain, handle_messages=drain)
        except TimeoutError:
            missing = "it is not a member" if self._core.machine.topology is None else "no epoch has saved its agents"
            why = f" within {seconds:g} s: {missing}; `cleancut doctor` says why"
            if self._should_give_up():
                self._scheduler.halt()
                why = ", since no coordinator answers: stop them after the participants, or at the same moment"
            raise TimeoutError(
                f"{self._core.id} has not left{why}. If it ends now, it is recovered as after a crash"
            ) from None
        self._core.lifetime.check()

    def draining(self, drain: Drain) -> AbstractContextManager[None]:
        """Apply a drain to the steps of this participant, if it can take any."""
        return nullcontext() if self._steps is None else self._steps.gate.draining(drain)

    async def _hand_over(self, drain: Drain, *, handle_messages: bool) -> None:
        self._drain = drain
        until = drain.until
        machine = self._core.machine
        self._gate.closed = self.in_progress = True
        try:
            # A rollback restarts the agents, so they must then be drained again.
            while await self._until(lambda: self._settled() and not machine.suspending):
                incarnation = machine.incarnation
                with self._saving_outside_edits():
                    if handle_messages and not self._scheduler.paused:
                        await self._handle_messages(until.messages)
                    await self._finish_steps(drain, until.steps)
                await self._until(lambda: not self._gate.open_queues, until.steps)
                await self._until(self._strands_no_messages, until.steps)
                await self._save_last_edits(until.outputs)
                await self._file_agents(until.steps)
                await self._release_outputs(until.outputs)
                need_ledger = await self._need_ledger(until.outputs)
                if self._then is not None and (obstacle := self._obstacle(need_ledger)):
                    log.warning("%s is drained, but keeps its named agents: %s", self._core.id, obstacle)
                    return
                if machine.incarnation == incarnation and not self._core.lifetime.ended.is_set():
                    self._suspend(need_ledger)
        finally:
            self._drain = None
            # Once the agents are suspended, the halted scheduler and the machine keep them so.
            self._gate.closed = self._scheduler.paused = self.in_progress = False
            self._core.wake()

    def _obstacle(self, need_ledger: tuple[str, ...] | None) -> str:
        """Say what a handover would harm now, or return ""."""
        at_risk = set() if self._steps is None else self._steps.gate.agents_at_risk()
        if at_risk or self._scheduler.active:
            return "a step or a turn has not finished. Drain it again later"
        if self.has_own_ledger and need_ledger != ():
            return "they have steps with keys, open questions or dead letters in its own effect ledger"
        return ""

    async def hand_over_without_running(self) -> None:
        """Hand over as soon as this is a member, without running a turn. Used after recovering a lost process's log."""
        machine = self._core.machine
        loop = asyncio.get_running_loop()
        self._gate.closed = self._scheduler.paused = self.in_progress = True
        while await self._until(lambda: self._settled() and not machine.suspending):
            incarnation = machine.incarnation
            end = loop.time() + _PASS_ON_SECONDS
            # The next host must find in the effect ledger which turns the log has lost.
            await self._until(lambda: self._steps is None or not self._steps.busy)
            # An epoch collects the workspace files beside this log only for agents that are awake.
            await self._until(self._agents_with_files_are_awake, end)
            await self._until(self._strands_no_messages, end)
            await self._file_agents(end)
            need_ledger = await self._need_ledger(end)
            if machine.incarnation == incarnation and not self._core.lifetime.ended.is_set():
                self._suspend(need_ledger)

    def _strands_no_messages(self) -> bool:
        """Whether leaving now would keep no message from a kind that the other members host.

        A message for a shard that is between two hosts waits here, and is suspended along with the shards here. If
        nobody else has their code, as after a canary, it would wait for that code too.
        """
        machine = self._core.machine
        if machine.topology is None or not machine.router.unrouted:
            return True
        staying = [member for member in machine.topology.members if member.id != self._core.id and not member.leaving]
        hosted = {kind for member in staying for kind in member.hosts}
        if hosted.issuperset(machine.router.shards.kinds):
            return True
        return hosted.isdisjoint(message.target.partition("/")[0] for message, _ in machine.router.unrouted)

    def _agents_with_files_are_awake(self) -> bool:
        # If the class here declares no workspace, only the saved record shows that a waking agent has one.
        return not any(
            host.stored_snapshot and (host.files or host.stored_snapshot.files) for host in self._core.roster.hosts
        )

    def _should_give_up(self) -> bool:
        """Whether to give up: the process is exiting, its turns are done, and no coordinator is reachable."""
        since = self.disconnected_since
        alone = since is not None and self._core.clock.now() - since >= _ALONE_NS
        return self._last and alone and self._is_quiet()

    def _settled(self) -> bool:
        """Whether this is a member, and all input that it has accepted has entered."""
        gate = self._gate
        return self._core.machine.topology is not None and not gate.taking and not (gate.log and gate.log.busy)

    def _is_quiet(self) -> bool:
        """Whether all turns are suspended or only wait, and no step is worth waiting for."""
        if self._scheduler.active:
            return False
        if self._steps is None:
            return True
        at_risk = self._steps.gate.agents_at_risk()
        # A step that waits for a person is unlikely to finish within the grace period.
        return at_risk <= self._steps.agents_asking_in_steps()

    async def _finish_steps(self, drain: Drain, deadline: float) -> None:
        scheduler = self._scheduler

        def has_finished() -> bool:
            # A running step may call an agent here, which needs a turn to reply.
            if scheduler.paused and drain.awaited:
                self._core.wake()
            scheduler.paused = not drain.awaited
            return self._is_quiet()

        await self._until(has_finished, deadline)
        scheduler.paused = True
        drain.sealed = True
        suspended = set() if self._steps is None else self._steps.gate.agents_suspended()
        if suspended and self._warns_of_suspended:
            log.warning(
                "%s is shutting down with unfinished turns, which will continue in the next process "
                "(%d, such as that of %s). To finish them here, await wait_idle() first",
                self._core.id,
                len(suspended),
                min(suspended),
            )

    async def _handle_messages(self, deadline: float) -> None:
        scheduler = self._scheduler
        goal = scheduler.executor.turns + sum(len(host.mailbox) for host in self._core.roster.hosts)
        backlog = self._core.roster.backlog
        goal += len(backlog) + len(backlog.by_agent)  # each of its agents may need a turn for `on_start`
        soon = asyncio.get_running_loop().time() + _FOLLOW_UP_SECONDS
        await self._until(lambda: not scheduler.active or scheduler.executor.turns >= goal, deadline)
        await self._until(lambda: not scheduler.active, min(soon, deadline))

    def has_open_queue(self, shards: Shards) -> bool:
        """Whether a source's reader in these shards still has acknowledgements to finish."""
        return any(reader in shards for reader in self._gate.open_queues)

    async def save_outside_edits(self, shards: Shards | None = None) -> dict[str, str]:
        """Save external edits to the workspaces of these shards (None: all). Returns the failures by agent."""
        save = self._core.roster.save_outside_edits
        return {} if save is None else await save(shards)

    @contextmanager
    def _saving_outside_edits(self) -> Iterator[None]:
        """Save edits while the turns are drained, since a slow step would leave only a second for that."""
        if self._core.roster.save_outside_edits is None:
            yield
            return
        saving = self._core.tasks.spawn(self.save_outside_edits(), name="save outside edits")
        try:
            yield
        finally:
            saving.cancel()

    async def _save_last_edits(self, deadline: float) -> None:
        """Save the remaining outside edits. Only a participant that exits gives its agents up without them."""
        try:
            async with asyncio.timeout_at(deadline if self._exits else None):
                failures = await self.save_outside_edits()
            problem = next(iter(failures.values()), "")
        except TimeoutError:
            problem = "there was no time to save all outside edits"
        if not problem:
            return
        if not self._exits:
            raise Refused("unsaved-edits", f"{self._core.id} keeps its agents: {problem}. Fix that, and try again")
        log.error("%s: %s. Keep its workspace folders, which have the only copy", self._core.id, problem)

    async def _file_agents(self, deadline: float) -> None:
        if self._sleepers.crowded:
            filing = self._core.tasks.spawn(self._sleepers.file_all(), name="put idle agents to sleep")
            filing.add_done_callback(lambda _: self.notify())
            try:
                await self._until(filing.done, deadline)
            finally:
                filing.cancel()

    async def _release_outputs(self, deadline: float) -> None:
        """Outputs would otherwise wait until their agents have a host again."""
        outputs = self._output_delivery
        if outputs.waiting and self._turn_log is None:
            self._core.feed(
                EpochWanted(reason=f"{self._core.id} leaves, and {outputs.waiting} outputs are to be released")
            )
        await self._until(lambda: not outputs.waiting or outputs.withheld, deadline)

    async def _need_ledger(self, deadline: float) -> tuple[str, ...] | None:
        """List the agents that still need the local effect ledger, or None if that is unknown or does not apply.

        Without this list, every step on a host with another ledger would be in doubt.
        """
        self._portable = {}
        steps = self._steps
        ancestry = self._core.machine.ancestry
        if steps is None or is_shared(steps.extras.ledger_name) or ancestry is None or ancestry.named:
            return None
        if not await self._until(lambda: not steps.busy, deadline):
            return None
        portable = await steps.closer.portable_entries()
        needing = await self.agents_in_ledger(portable)
        self._portable = {agent: portable[agent] for agent in sorted(portable.keys() - needing)}
        return needing

    @property
    def has_own_ledger(self) -> bool:
        """Whether the steps here are in an effect ledger that other participants cannot ask."""
        name = "" if self._steps is None else self._steps.extras.ledger_name
        return bool(name) and not is_shared(name)

    async def agents_in_ledger(self, portable: Mapping[str, list[str]]) -> tuple[str, ...]:
        """Agents that may still ask the effect ledger here for a step, if they begin no further turn.

        Args:
            portable: For agents that can start no further step, see `EntryCloser.portable_entries`.
        """
        steps = self._steps
        assert steps is not None, "there is an effect ledger"
        hosts = self._core.roster.hosts
        ignored = await self._leftovers(steps)
        agents = await steps.tokens.agents_with_undone(ignored)
        # Only turns that run now can add entries while the ledger is read.
        agents.update(host.id for host in hosts if host.turn is not None)
        agents.difference_update(portable)
        ignored.update(token for tokens in portable.values() for token in tokens)
        agents.update(await steps.search(lambda view: view.unspent_agents(ignored)))
        agents.update(host.id for host in hosts if host.dead_letters or (host.id in portable and host.questions))
        return tuple(sorted(agents))

    async def _leftovers(self, steps: StepRunner) -> set[str]:
        """The ids of the entries that no turn needs, although a crash or rollback has kept them from being closed."""
        released = await steps.search(
            lambda view: [entry for entry in view.not_closed_before(None) if entry.state is State.RELEASED]
        )
        never_made = (entry for entry in released if not (entry.key or entry.settled))
        ids = {entry.token for entry in never_made if entry.message_id not in self._open_turns(entry.agent)}
        return ids | await steps.tokens.leftovers(self._open_turns)

    def _open_turns(self, agent: str) -> set[bytes]:
        """The ids of the turns that an agent here has begun or may begin, whether it is awake or not."""
        turns = {message.turn_id for message in self._sleepers.messages_of(agent)}
        if (host := self._core.roster.get(agent)) is not None:
            turns.update(host.journals, (message.turn_id for message, _ in host.unhandled()))
        return turns

    async def explain_ties(self, agents: Iterable[str]) -> dict[str, str]:
        """Say for some of `agents_in_ledger` why each needs the ledger, and what would free it."""
        steps = self._steps
        assert steps is not None, "there is an effect ledger"
        ignored = await self._leftovers(steps)
        with_undone = await steps.tokens.agents_with_undone(ignored)
        with_open_entries = await steps.search(
            lambda view: {entry.agent for entry in view.not_closed_before(None) if entry.token not in ignored}
        )

        def explain(agent: str) -> str:
            host = self._core.roster.get(agent)
            if host is not None and host.dead_letters:
                return "it has dead letters: `cleancut dead-letters retry` handles them again, and `drop` deletes them"
            if self._open_turns(agent) and (agent in with_open_entries or (host is not None and host.turn is not None)):
                return "it has an unfinished turn: let that end or sleep. `cleancut agent show` says what it waits for"
            if agent in with_undone:
                return "it has steps that a rollback has undone: it moves once their input has been handled again"
            if agent in with_open_entries:
                return "it has a step without an outcome: decide it with `cleancut steps settle`"
            return (
                "it has steps with key=, which only this host knows: restart the host under its id, and keep its folder"
            )

        return {agent: explain(agent) for agent in agents}

    def _suspend(self, need_ledger: tuple[str, ...] | None) -> None:
        if self._scheduler.active:
            running = [host.id for host in self._core.roster.hosts if host.turn is not None]
            log.warning(
                "%s is shutting down, and %d turns have not ended (%s). They will run again from their start; "
                "use a longer timeout to let them finish",
                self._core.id,
                len(running),
                ", ".join(running[:5]),
            )
        self._scheduler.halt()
        if self._steps is not None:
            self._steps.stay(())
            self._steps.closer.close_entries(self._portable)
        bound = Shards.all_of(self._program.hosted) if self.has_own_ledger else NO_SHARDS
        if bound and need_ledger is not None:
            bound &= Shards.around(need_ledger)
        self._core.feed(SuspendRequested(need_ledger=need_ledger, bound=bound))

    async def _until(self, condition: Callable[[], bool], deadline: float = float("inf")) -> bool:
        """Wait for a condition. Returns False at the deadline (in event loop time), or if the participant ends.

        Raises:
            TimeoutError: No coordinator is reachable and the process must exit.
        """
        loop = asyncio.get_running_loop()
        while not self._core.lifetime.ended.is_set():
            if condition():
                return True
            if self._should_give_up():
                raise TimeoutError
            if loop.time() >= deadline:
                break
            self._changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_SECONDS):
                    await self._changed.wait()
        return False

    def end(self, _effect: EndSuspended) -> None:
        """The coordinators have answered, so the participant ends."""
        self.over = True
        self._core.tasks.spawn(self._end(), name="graceful shutdown")

    async def _end(self) -> None:
        if self._turn_log is not None:
            await self._turn_log.left()
        # A participant without agents needs its log for input that no host has taken yet.
        if not (self._program.agentless and self._core.machine.router.unrouted):
            await self._left()
        if self._then is None:
            self._core.end(None)
        else:
            self._then()
