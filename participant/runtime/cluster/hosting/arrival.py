"""The receiving side of a handover: loads suspended agents, as directed by `participant.machine.arrivals`.

The coordinators assign the agents here before the turn log records them, and a crash in between would roll back the
whole cluster. So the `Resume` command is saved beside that log before it is acknowledged, and the next process loads
its agents again.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.admission.backlog import Backlog
from participant.machine.events import AnnounceEarly, LoadSuspended, ResumeAgents, SuspendedLoaded
from participant.runtime.base.part import Part
from participant.runtime.cluster.hosting.admission import Declined
from participant.runtime.persistence.epochs.loader import failure_kind
from participant.snapshots.filed import SleeperIndex
from protocol.channels.resumption import UnfitLog
from protocol.control.alerts import one_line
from protocol.control.messages import Resume
from protocol.errors import SnapshotError
from protocol.limits import REASON_CHARS_MAX
from protocol.system.uptime import Clocks, read_clocks

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.cluster.hosting.restorer import Restorer
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.scheduling.shared_suspects import SharedSuspects
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.shared.core import Core
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.shards import Shards

log = logging.getLogger("cleancut.participant")

ORDER_NAME: Final = "arriving"


class _SavedCommand(msgspec.Struct):
    """The last acknowledged `Resume` command (`order`) and when it arrived (`came`)."""

    order: Resume
    came: Clocks
    after: str
    """The ticket of the last arrival in the turn log at that time."""


class Arrival(Part):
    """The agents that are on their way to one participant."""

    def __init__(
        self,
        core: Core,
        *,
        restorer: Restorer,
        sleepers: Sleepers,
        output_delivery: OutputDelivery,
        steps: StepRunner | None,
        turn_log: TurnLog | None,
        folder: LocalFolder | None,
        suspects: SharedSuspects | None,
    ) -> None:
        self._folder = folder
        """Where the command is saved. None if there is no other participant whose answers a rollback could undo."""
        self._core = core
        self._restorer = restorer
        self._sleepers = sleepers
        self._output_delivery = output_delivery
        self._steps = steps
        self._turn_log = turn_log
        self._loading: asyncio.Task[None] | None = None
        self._failure = ""
        self._suspects = suspects
        """Set if suspected poison messages are tracked across hosts."""
        self._notes: dict[str, Shards] = {}
        self.asleep: dict[str, AgentSnapshot] = {}
        self.filed = SleeperIndex()
        self.backlog = Backlog()
        self.loaded: list[AgentHost] = []
        """Agents that wait for the topology that places them here."""

    def load(self, effect: LoadSuspended) -> None:
        """Load the agents in the background, then notify the state machine."""
        self.halt()
        if self._turn_log is not None:
            self._turn_log.resume_ordered()
        self._loading = self._core.tasks.spawn(self._load(effect.order), name="load suspended agents")

    def halt(self) -> None:
        """Abandon the current arrival."""
        self.loaded = []
        self.asleep = {}
        self.filed = SleeperIndex()
        if self._loading is not None:
            self._loading.cancel()

    async def recover(self) -> None:
        """Repeat the previous process's last arrival, unless the log has it. Call this before registering.

        If the code cannot load them, they wait for other code, as those of the log itself would.

        Raises:
            StoreError: The store does not work.
        """
        machine = self._core.machine
        turn_log = self._turn_log
        if self._folder is None or turn_log is None or machine.resumption is None:
            return
        if self._suspects is not None:
            await self._suspects.recover()
        data = await asyncio.to_thread(self._folder.get, ORDER_NAME)
        try:
            saved = msgspec.msgpack.decode(data or b"", type=_SavedCommand)
        except msgspec.MsgspecError:
            return
        command = saved.order
        log_ends = machine.resumption
        follows_log = (command.incarnation, saved.after) == (log_ends.incarnation, log_ends.resumed)
        if follows_log and command.session >= log_ends.line:
            elapsed_ns = command.elapsed_ns + read_clocks().since(saved.came)
            # The previous process accepted the command, so this one cannot decline it.
            command = msgspec.structs.replace(command, elapsed_ns=elapsed_ns, last_resort=True)
            turn_log.resume_ordered()
            try:
                machine.resume_arrival(command, await self._loaded(command))
            except Exception as error:  # an agent's own restore() may raise anything
                if (kind := failure_kind(error)) == "store":
                    raise
                failure = self._log_failure(command, error)
                if kind == "unfit":
                    turn_log.incompatible = UnfitLog(log_ends, one_line(failure, REASON_CHARS_MAX))

    async def _load(self, command: Resume) -> None:
        received_at = read_clocks()
        try:
            event = await self._loaded(command)
        except Declined as error:
            log.warning(
                "%s declined shards; they will go to another host, if one can run them: %s", self._core.id, error
            )
            event = SuspendedLoaded(ticket=command.ticket, failure=str(error), declined=True)
        except Exception as error:  # noqa: BLE001 - an agent's own restore() may raise anything
            event = SuspendedLoaded(ticket=command.ticket, failure=self._log_failure(command, error))
        if self._folder is not None and self._turn_log is not None and not event.failure:
            try:
                saved = _SavedCommand(command, received_at, await self._turn_log.arrived_durably())
                await asyncio.to_thread(self._folder.replace, ORDER_NAME, msgspec.msgpack.encode(saved))
            except SnapshotError as error:
                self._core.end(error)
        self._core.feed(event)

    async def _loaded(self, command: Resume) -> SuspendedLoaded:
        loaded = await self._restorer.load_suspended(command)
        if self._suspects is not None:
            await self._suspects.arrive(command)
        self.loaded = loaded.hosts
        self._notes = loaded.notes.all
        self.asleep = loaded.asleep
        self.filed = loaded.filed
        self.backlog = loaded.backlog
        return SuspendedLoaded(ticket=command.ticket, unrouted=loaded.unrouted, inputs=loaded.keys)

    def _log_failure(self, command: Resume, error: Exception) -> str:
        """Log and return why the agents cannot be loaded."""
        ours = isinstance(error, SnapshotError)
        failure = str(error) if ours else f"{type(error).__name__}: {error}"
        log.log(
            logging.INFO if failure == self._failure else logging.ERROR,
            "%s cannot load the agents handed over by %s. No data was changed, and loading will be retried: %s",
            self._core.id,
            command.part.participant or "a participant that never came",
            failure,
            exc_info=None if ours else error,
        )
        self._failure = failure
        return failure

    def resume(self, effect: ResumeAgents) -> None:
        """Let the loaded agents run."""
        core = self._core
        command = effect.order
        hosts = self.loaded
        self.loaded = []
        if self._turn_log is not None:
            self._turn_log.resumed(command, hosts)
        if self._steps is not None:
            self._steps.rollbacks.resumed(
                hosts,
                command.ancestry,
                logged=self._turn_log is not None,
                shards=command.shards,
            )
        core.roster.notes.extend(self._notes)
        core.roster.add(hosts)
        self._output_delivery.release(hosts, epoch=command.part.epoch)
        count = len(hosts) + len(self.asleep) + len(self.filed)
        self._sleepers.adopt(self.asleep.values(), self.filed, self.backlog)
        self.asleep = {}
        self.filed = SleeperIndex()
        if not command.part.snapshot:
            why = "no participant declares it, and this one accepts its kind. Use hosts= to create agents immediately"
            log.warning("%s is creating the agents %s: %s", core.id, ", ".join(command.agents), why)
            return
        log.info("%s resumes %d agents handed over by %s", core.id, count, command.part.participant)

    def early(self, effect: AnnounceEarly) -> None:
        """A message has come before its agent."""
        log.debug("a message of %s waits until %s is here", effect.source, effect.message[0].target)
