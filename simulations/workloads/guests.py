"""Workload `guests`: extends `customers` with a short idle timeout, and agents that are deleted and recreated.

A porter agent invites guests. A guest deletes itself with ``ctx.forget()`` after its last stay, and the next message
recreates it. An operator also deletes the `STRANGERS` at random times. Nothing of a deleted guest may survive, and no
message queued for a self-deleted one may be lost. `simulations.oracles.recovery.sleep` checks the results.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, Context, Restoration, handler, keyed, value
from protocol.control.operator_requests import ForgetAgent
from protocol.offline.reader import EpochReader
from simulations.oracles.cuts.channel_states import cuts_of
from simulations.oracles.delivery.calls import messages_in
from simulations.workloads.customers import TELLERS, Customers, Door, Once, Teller, Visit
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

GUESTS: Final = tuple(f"guest/{number}" for number in range(4))
STRANGERS: Final = tuple(f"guest/stranger{number}" for number in range(3))
PORTER: Final = "guest/porter"


class Stay(msgspec.Struct, frozen=True):
    """An invitation. Whichever instance of the guest receives it reports it to a teller."""

    name: str
    last: bool


class Reminder(msgspec.Struct, frozen=True):
    """A guest's message to itself, tagged with the id of the instance that sent it."""

    start: str


class Bell(Door, kind="door"):
    """A door that also calls the porter."""

    @handler
    def on_visit(self, ctx: Context, visit: Visit) -> None:
        super().on_visit(ctx, visit)
        if ctx.message_id[2] % 2:
            ctx.send(PORTER, visit)


class Guest(Teller, kind="guest"):
    """Stays until it is told to leave."""

    start = value(str, default="")
    left = value(bool, default=False)
    invited = keyed(str, int)
    """The stays sent so far. Only the porter uses this."""
    _ready = False

    async def on_start(self, ctx: Context) -> None:
        """Register this instance's id with a teller, which detects duplicates."""
        self.start = ctx.message_id.hex()
        self._ready = True
        ctx.send(TELLERS[0], Once(f"start {self.start}"))

    async def on_restored(self, ctx: Context, what: Restoration) -> None:
        """Rebuild the transient state."""
        self._ready = True

    @handler
    def on_visit(self, ctx: Context, visit: Visit) -> None:
        """As the porter, send a guest one or two stays. The second may arrive just after the guest deletes itself."""
        entropy = ctx.message_id
        guests = (*GUESTS, *STRANGERS)
        target = guests[entropy[0] % len(guests)]
        for number in range(1 + entropy[1] % 2):
            name = f"{'stay' if target in GUESTS else 'pass'} {entropy.hex()[:12]}.{number}"
            self.invited[name] = 1
            ctx.send(target, Stay(name, last=entropy[2 + number] % 3 == 0))

    @handler
    async def on_stay(self, ctx: Context, stay: Stay) -> None:
        """Create a message, a timer and sometimes an output, so that a deletion has each of them to deal with."""
        self._check(self.start)
        entropy = ctx.message_id
        if self.id in STRANGERS:
            await ctx.call(TELLERS[1], Once(stay.name), timeout=None)
        else:
            ctx.send(TELLERS[0], Once(stay.name))
        ctx.after(entropy[0] / 64, Reminder(self.start))
        ctx.send(self.id, Reminder(self.start))
        if entropy[1] % 2:
            ctx.emit("receipts", entropy.hex())
        if stay.last:
            self.left = True
            ctx.forget()

    @handler
    def on_reminder(self, ctx: Context, reminder: Reminder) -> None:
        """Check that the reminder comes from this instance, not from a deleted one."""
        self._check(reminder.start)

    def _check(self, start: str) -> None:
        expect = self._workload.oracle.expect
        expect(start == self.start and not self.left, f"{self.id} has data from a forgotten instance", "I51")
        expect(self._ready, f"{self.id} handles a message before on_start or on_restored", "I51")


class Guests(Customers):
    """The `customers` workload, plus guests and an operator who deletes some of them."""

    messages: ClassVar[tuple[type, ...]] = (*Customers.messages, Stay, Reminder)
    kinds: ClassVar[tuple[type[Agent], ...]] = (Bell,)
    hosted: ClassVar[tuple[type[Agent], ...]] = (*Customers.hosted, Guest)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.idle_after = log_uniform(self._random, 100 * MS, SECOND) / SECOND

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        agent_class = next((cls for cls in (Bell, Guest) if cls.kind == kind), None)
        return super().take(agent) if agent_class is None else agent_class(name, self)

    def _post(self, process: ParticipantProcess) -> None:
        super()._post(process)
        if process.member and process.now < self.options.faults_ns:
            process.run(self._forget(process, self._random.pick(STRANGERS)), name="operator")

    async def _forget(self, process: ParticipantProcess, agent: str) -> None:
        await process.consult(ForgetAgent(agent=agent))

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check that the epoch has no deleted guest, and has lost no message that was queued for one."""
        epoch = reader.manifest.epoch
        intact = EpochReader.open(cluster.store.as_written, epoch)
        for name, cut in cuts_of(cluster.truth, reader.manifest).items():
            unexpected = [
                stored.id
                for stored in intact.snapshot(name).agents
                if stored.id not in cut.states and (stored.fields or not stored.outputs)
            ]
            self.oracle.expect(
                not unexpected, f"epoch {epoch} has {unexpected} at {name}, which were not there at its cut", "I51"
            )
        open_stays: Counter[str] = Counter()
        for agent in intact.agents():
            state = intact.state(agent).fields
            self.oracle.expect(not state.get("left"), f"epoch {epoch} has {agent}, which is forgotten", "I51")
            open_stays.update(state.get("invited"))
            open_stays.subtract(state.get("handled"))
        waiting = (message for message in messages_in(intact) if message.type in {"Stay", "Once"})
        open_stays.subtract(msgspec.msgpack.decode(message.body)["name"] for message in waiting)
        wrong = {name: count for name, count in open_stays.items() if count and name.startswith("stay")}
        self.oracle.expect(not wrong, f"epoch {epoch} lacks {wrong}", "I51")
        super().check_epoch(cluster, reader)
