"""Loads suspended agents into a running participant, as `participant.machine.arrivals` orders.

The coordinators place them here before the log of turns has them. If the process died in between, everybody would go back.
So with a shared log the order is written down before it is answered, and the next process loads its agents again.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

import msgspec

from participant.machine.events import SuspendedLoaded
from participant.runtime.base.part import Part
from participant.runtime.cluster.hosting.admission import Declined
from participant.runtime.persistence.epochs.loader import failure_kind
from participant.snapshots.filed import Filed
from protocol.channels.resumption import UnfitLog
from protocol.control.alerts import one_line
from protocol.control.messages import Resume
from protocol.errors import SnapshotError
from protocol.limits import REASON_CHARS_MAX
from protocol.system.uptime import Clocks, read_clocks

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import AnnounceEarly, LoadSuspended, ResumeAgents
    from participant.runtime.cluster.hosting.restorer import Restorer
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.execution.turns.shared_suspects import SharedSuspects
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.shared.core import Core
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.shards import Shards

log = logging.getLogger("cleancut.participant")

ORDER_NAME: Final = "arriving"


class _Noted(msgspec.Struct):
    """The order that was answered last."""

    order: Resume
    came: Clocks
    after: str
    """Ticket of the last agents that the log had by then."""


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
        shared_log: LocalFolder | None,
    ) -> None:
        self._shared_log = shared_log
        self._core = core
        self._restorer = restorer
        self._sleepers = sleepers
        self._output_delivery = output_delivery
        self._steps = steps
        self._turn_log = turn_log
        self._loading: asyncio.Task[None] | None = None
        self._failure = ""
        self.suspects: SharedSuspects | None = None
        """Set if they go along with their agents."""
        self._notes: dict[str, Shards] = {}
        self.asleep: dict[str, AgentSnapshot] = {}
        self.filed = Filed()
        self.loaded: list[AgentHost] = []
        """Agents that wait for the topology that places them here."""

    def load(self, effect: LoadSuspended) -> None:
        """Load the agents of an order, then tell the machine."""
        self.halt()
        if self._turn_log is not None:
            self._turn_log.resume_ordered()
        self._loading = self._core.tasks.spawn(self._load(effect.order), name="load suspended agents")

    def halt(self) -> None:
        """Give up the last order."""
        self.loaded, self.asleep, self.filed = [], {}, Filed()
        if self._loading is not None:
            self._loading.cancel()

    async def recover(self) -> None:
        """Load the agents of the last process's order, unless its log has them. Call this before the participant registers.

        If the code cannot load them, they wait for other code, as those of the log itself would.

        Raises:
            StoreError: The store does not work.
        """
        machine, turn_log = self._core.machine, self._turn_log
        if self._shared_log is None or turn_log is None or machine.resumption is None:
            return
        if self.suspects is not None:
            await self.suspects.recover()
        data = await asyncio.to_thread(self._shared_log.get, ORDER_NAME)
        try:
            noted = msgspec.msgpack.decode(data or b"", type=_Noted)
        except msgspec.MsgspecError:
            return
        order, log_ends = noted.order, machine.resumption
        if (order.incarnation, noted.after) == (
            log_ends.incarnation,
            log_ends.resumed,
        ) and order.session >= log_ends.line:
            elapsed_ns = order.elapsed_ns + read_clocks().since(noted.came)
            # The last process has accepted the order, so this one cannot decline it.
            order = msgspec.structs.replace(order, elapsed_ns=elapsed_ns, last_resort=True)
            turn_log.resume_ordered()
            try:
                machine.resume_arrival(order, await self._loaded(order))
            except Exception as error:  # an agent's own restore() may raise anything
                if (kind := failure_kind(error)) == "store":
                    raise
                failure = self._tell(order, error)
                if kind == "unfit":
                    turn_log.unfit = UnfitLog(log_ends, one_line(failure, REASON_CHARS_MAX))

    async def _load(self, order: Resume) -> None:
        came = read_clocks()
        try:
            event = await self._loaded(order)
        except Declined as error:
            log.warning("%s leaves shards to other hosts, if any can run them: %s", self._core.id, error)
            event = SuspendedLoaded(ticket=order.ticket, failure=str(error), declined=True)
        except Exception as error:  # noqa: BLE001 - an agent's own restore() may raise anything
            event = SuspendedLoaded(ticket=order.ticket, failure=self._tell(order, error))
        if self._shared_log is not None and self._turn_log is not None and not event.failure:
            try:
                noted = _Noted(order, came, await self._turn_log.arrived_durably())
                await asyncio.to_thread(self._shared_log.replace, ORDER_NAME, msgspec.msgpack.encode(noted))
            except SnapshotError as error:
                self._core.end(error)
        self._core.feed(event)

    async def _loaded(self, order: Resume) -> SuspendedLoaded:
        loaded = await self._restorer.load_suspended(order)
        if self.suspects is not None:
            await self.suspects.arrive(order)
        self.loaded, self._notes, self.asleep = loaded.hosts, loaded.notes.all, loaded.asleep
        self.filed = loaded.filed
        return SuspendedLoaded(ticket=order.ticket, unrouted=loaded.unrouted, inputs=loaded.input_tokens)

    def _tell(self, order: Resume, error: Exception) -> str:
        """Log why the agents of an order cannot be loaded, and return that."""
        ours = isinstance(error, SnapshotError)
        failure = str(error) if ours else f"{type(error).__name__}: {error}"
        log.log(
            logging.INFO if failure == self._failure else logging.ERROR,
            "%s cannot load the agents that %s has left. They are kept, and it is tried again: %s",
            self._core.id,
            order.part.participant or "a participant that never came",
            failure,
            exc_info=None if ours else error,
        )
        self._failure = failure
        return failure

    def resume(self, effect: ResumeAgents) -> None:
        """Let the loaded agents run."""
        core = self._core
        order = effect.order
        hosts, self.loaded = self.loaded, []
        if self._turn_log is not None:
            self._turn_log.resumed(order, hosts)
        if self._steps is not None:
            self._steps.resumed(hosts, order.ancestry, logged=self._turn_log is not None, shards=order.shards)
        core.roster.notes.extend(self._notes)
        core.roster.add(hosts)
        self._output_delivery.release(hosts, epoch=order.part.epoch)
        count = len(hosts) + len(self.asleep) + len(self.filed)
        self._sleepers.adopt(self.asleep.values(), self.filed)
        self.asleep, self.filed = {}, Filed()
        if not order.part.snapshot:
            why = "it takes the kind, and nobody declares it. With hosts= agents begin at once"
            log.warning("%s begins %s: %s", core.id, ", ".join(order.agents), why)
            return
        log.info("%s goes on with %d agents that %s has left", core.id, count, order.part.participant)

    def early(self, effect: AnnounceEarly) -> None:
        """A message has come before its agent."""
        log.debug("a message of %s waits until %s is here", effect.source, effect.message[0].target)
