"""Workload `pipeline`: sources send numbers, and sinks check that each arrives once, in order and unchanged.

Every participant has a source and a sink. A source sends to the sinks of its participant's targets. A sink identifies a
source by its instance number (the serialized field `life`). It is chosen at random, so a source that restarts with
fresh state counts as new.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

import msgspec
from blake3 import blake3

from participant import Agent, Context, handler, keyed, value
from simulations.oracles.delivery.arrival import arrived, check_arrival
from simulations.workloads.base import Switch, Workload
from simulations.world.names import Names, first_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from protocol.envelope import Envelope
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options

MAGIC = 0x434C4541


class Parcel(msgspec.Struct, frozen=True):
    """One number of one source, for one sink."""

    magic: int
    life: int
    number: int
    padding: bytes


class Emit(msgspec.Struct, frozen=True):
    """A source's own timer."""


class Source(Agent, kind="source"):
    """A source. It counts separately for each of its sinks."""

    made = value(int, default=0)
    life = value(int, default=0)
    """Chosen when the source starts with fresh state. A restored source keeps it, and continues its sequence."""
    next = keyed(str, int)

    def __init__(
        self, name: str, *, sinks: tuple[str, ...], tick: float, burst: int, switch: Switch, names: Names
    ) -> None:
        super().__init__(name)
        self._sinks = sinks
        self._names = names
        self._tick = tick
        self._burst = burst
        self._switch = switch

    async def on_start(self, ctx: Context) -> None:
        """Start the timer."""
        self.life = int.from_bytes(ctx.message_id[:6], "big")
        ctx.after(self._tick, Emit())

    @handler
    def on_emit(self, ctx: Context, due: Emit) -> None:
        """Send the next numbers to every sink."""
        if not self._switch.on:
            return
        for sink in self._sinks:
            number = self.next.get(sink, 0)
            for offset in range(self._burst):
                padding = padding_of(self.life, number + offset)
                ctx.send(self._names.now(sink), Parcel(MAGIC, self.life, number + offset, padding))
            self.next[sink] = number + self._burst
            self.made -= self._burst
        ctx.after(self._tick, Emit())


class Sink(Agent, kind="sink"):
    """A sink. It checks that each source's numbers arrive once, in order, with their header and their own bytes."""

    seen = keyed(int, int)
    """Instance number of a source -> its next number."""
    gaps = keyed(str, int)
    taken = value(int, default=0)
    late = value(int, default=0)
    twice = value(int, default=0)
    spoiled = value(int, default=0)

    @handler
    def on_parcel(self, ctx: Context, parcel: Parcel) -> None:
        """Check a parcel, and count errors."""
        self.taken += 1
        if parcel.magic != MAGIC or parcel.padding != padding_of(parcel.life, parcel.number):
            self.spoiled += 1
        wrong = arrived(self.seen, self.gaps, parcel.life, parcel.number)
        self.late += wrong == "late"
        self.twice += wrong == "twice"


def padding_of(instance: int, number: int) -> bytes:
    """The contents of a parcel, different for each one and of many lengths."""
    return blake3(b"%d %d" % (instance, number)).digest(length=1 + number % 300)


class Pipeline(Workload):
    """The workload: a source and a sink on each participant."""

    messages: ClassVar[tuple[type, ...]] = (Parcel, Emit)

    kinds: ClassVar[tuple[type[Agent], ...]] = (Source, Sink)
    item_bytes: ClassVar[int] = 450

    @classmethod
    def messages_per_tick(cls, options: Options, targets: Mapping[str, tuple[str, ...]]) -> float:
        """Each source sends `Options.burst` parcels per tick to each of its sinks."""
        return options.burst

    def agents(self, participant: str) -> list[Agent]:
        """A source, and a sink."""
        firsts = (f"source/{participant}", f"sink/{participant}")
        return [self._made(first, self.names.declared(first)) for first in firsts]

    def take(self, agent: str) -> Agent:
        return self._made(first_of(agent), agent)

    def _made(self, first: str, agent: str) -> Agent:
        kind, _, participant = first.partition("/")
        name = agent.partition("/")[2]
        if kind == "sink":
            return Sink(name)
        return Source(
            name,
            sinks=tuple(f"sink/{target}" for target in self.targets[participant]),
            tick=self.options.tick_ns / 1e9,
            burst=self.options.burst,
            switch=self.switch,
            names=self.names,
        )

    def initial_amount(self, agent: str) -> int:
        """A fresh agent adds nothing, as in `share`."""
        return 0

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check the errors that sinks have counted.

        Raises:
            Violation: I6.
        """
        for agent in reader.agents():
            if agent.startswith("sink/"):
                check_arrival(f"epoch {reader.manifest.epoch}, {agent}", reader.state(agent).fields)

    def share(self, participant: str) -> int:
        """Return 0: a sent parcel counts negatively for its source, so the total starts and stays at zero."""
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        """Return the parcels received minus those sent (`made` counts down)."""
        return int(fields.get("made", 0)) + int(fields.get("taken", 0))

    def carried(self, envelope: Envelope) -> int:
        """A parcel counts one."""
        return int(envelope.type == "Parcel")
