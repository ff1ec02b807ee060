"""Workload `guests`: that of `customers`, whose agents now fall asleep soon, and guests who are forgotten and begin again.

Guests forget themselves. Strangers are also forgotten by an operator, at any moment. `simulations.oracles.recovery.sleep` judges it.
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
    from simulations.cluster.participant import ParticipantLife
    from simulations.options import Options

GUESTS: Final = tuple(f"guest/{number}" for number in range(4))
STRANGERS: Final = tuple(f"guest/stranger{number}" for number in range(3))
PORTER: Final = "guest/porter"


class Stay(msgspec.Struct, frozen=True):
    """A guest tells a teller of it, whichever of its lives gets it."""

    name: str
    last: bool


class Reminder(msgspec.Struct, frozen=True):
    """From a guest to itself."""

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
    """Of the porter."""
    _ready = False

    async def on_start(self, ctx: Context) -> None:
        """Register this life. The teller notices an id that it has had before."""
        self.start, self._ready = ctx.message_id.hex(), True
        ctx.send(TELLERS[0], Once(f"start {self.start}"))

    async def on_restored(self, ctx: Context, what: Restoration) -> None:
        """Make what is not saved."""
        self._ready = True

    @handler
    def on_visit(self, ctx: Context, visit: Visit) -> None:
        """As the porter, write to a guest. The second message may come right behind its end."""
        dice, everybody = ctx.message_id, (*GUESTS, *STRANGERS)
        target = everybody[dice[0] % len(everybody)]
        for number in range(1 + dice[1] % 2):
            name = f"{'stay' if target in GUESTS else 'pass'} {dice.hex()[:12]}.{number}"
            self.invited[name] = 1
            ctx.send(target, Stay(name, last=dice[2 + number] % 3 == 0))

    @handler
    async def on_stay(self, ctx: Context, stay: Stay) -> None:
        """Leave something behind of each kind."""
        self._check(self.start)
        dice = ctx.message_id
        if self.id in STRANGERS:
            await ctx.call(TELLERS[1], Once(stay.name), timeout=None)
        else:
            ctx.send(TELLERS[0], Once(stay.name))
        ctx.after(dice[0] / 64, Reminder(self.start))
        ctx.send(self.id, Reminder(self.start))
        if dice[1] % 2:
            ctx.emit("receipts", dice.hex())
        if stay.last:
            self.left = True
            ctx.forget()

    @handler
    def on_reminder(self, ctx: Context, reminder: Reminder) -> None:
        """It must be of this life."""
        self._check(reminder.start)

    def _check(self, start: str) -> None:
        expect = self._workload.judged.expect
        expect(start == self.start and not self.left, f"{self.id} has something of a life that is forgotten", "I51")
        expect(self._ready, f"{self.id} handles a message before on_start or on_restored", "I51")


class Guests(Customers):
    """The workload."""

    messages: ClassVar[tuple[type, ...]] = (*Customers.messages, Stay, Reminder)
    kinds: ClassVar[tuple[type[Agent], ...]] = (Bell,)
    hosted: ClassVar[tuple[type[Agent], ...]] = (*Customers.hosted, Guest)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.idle_after = log_uniform(self._random, 100 * MS, SECOND) / SECOND

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        own = next((cls for cls in (Bell, Guest) if cls.kind == kind), None)
        return super().take(agent) if own is None else own(name, self)

    def _post(self, life: ParticipantLife) -> None:
        super()._post(life)
        if life.member and life.now < self.options.faults_ns:
            life.run(self._forget(life, self._random.pick(STRANGERS)), name="operator")

    async def _forget(self, life: ParticipantLife, agent: str) -> None:
        await life.consult(ForgetAgent(agent=agent))

    def judge(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """No message is lost with the guest that it was behind, and no epoch has the state of one that has left."""
        epoch = reader.manifest.epoch
        whole = EpochReader.open(cluster.store.meant, epoch)
        for name, cut in cuts_of(cluster.ghost, reader.manifest).items():
            more = [
                each.id
                for each in whole.snapshot(name).agents
                if each.id not in cut.states and (each.fields or not each.outputs)
            ]
            self.judged.expect(not more, f"epoch {epoch} has {more} at {name}, which were not there at its cut", "I51")
        open_stays: Counter[str] = Counter()
        for agent in whole.agents():
            state = whole.state(agent).fields
            self.judged.expect(not state.get("left"), f"epoch {epoch} has {agent}, which is forgotten", "I51")
            open_stays.update(state.get("invited"))
            open_stays.subtract(state.get("handled"))
        waiting = (message for message in messages_in(whole) if message.type in {"Stay", "Once"})
        open_stays.subtract(msgspec.msgpack.decode(message.body)["name"] for message in waiting)
        wrong = {name: count for name, count in open_stays.items() if count and name.startswith("stay")}
        self.judged.expect(not wrong, f"epoch {epoch} lacks {wrong}", "I51")
        super().judge(cluster, reader)
