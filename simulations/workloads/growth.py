"""Workload `growth`: keyed state that grows, changes and evicts old entries, to exercise incremental snapshots.

Each archive agent adds, replaces and deletes entries, rewrites some with identical bytes, and sends new ones to others.
The seed picks segment and pack sizes, from a few entries up to the production sizes. An epoch therefore writes several
chunks and packs, and refers to many more from older epochs.

Each archive counts the bytes that it writes, and `simulations.oracles.stored.growth` compares each epoch's new bytes
with that count. `instance` numbers an archive's processes, so that a restarted one generates different data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec
from blake3 import blake3

from participant import Agent, Context, handler, keyed, value
from protocol.limits import SEGMENT_TARGET_BYTES
from simulations.oracles.stored.chunks import ChunkLedger
from simulations.oracles.stored.growth import GrowthLedger
from simulations.workloads.base import Switch, Workload

if TYPE_CHECKING:
    from collections.abc import Mapping

    from protocol.envelope import Envelope
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options

ENTRY_OVERHEAD: Final = 24
"""Upper bound on an entry's size in addition to its key and value."""
SHARED: Final = 3
"""One in this many new entries is also sent to another archive."""
LINE: Final = 40
IMAGE: Final = 6_000


class Share(msgspec.Struct, frozen=True):
    """An entry for another archive."""

    key: str
    data: bytes


class Grow(msgspec.Struct, frozen=True):
    """An archive's own timer."""


class Archive(Agent, kind="archive"):
    """An agent that keeps its newest entries."""

    entries = keyed(str, bytes)
    journal = value(list[bytes])
    image = value(bytes, default=b"")
    """A large value. Each change affects only a part."""
    written = value(int, default=0)
    """Number of bytes written or deleted in all fields so far."""
    touched = value(int, default=0)
    """Number of entries written or deleted so far."""
    number = value(int, default=0)
    given = value(int, default=0)
    taken = value(int, default=0)

    def __init__(
        self,
        name: str,
        *,
        instance: int,
        others: tuple[str, ...],
        entry_bytes: int,
        most: int,
        tick: float,
        burst: int,
        switch: Switch,
    ) -> None:
        super().__init__(name)
        self._instance = instance
        self._others = others
        self._entry_bytes = entry_bytes
        self._most = most
        self._tick = tick
        self._burst = burst
        self._switch = switch

    async def on_start(self, ctx: Context) -> None:
        """Begin with some entries."""
        self.journal = []
        self.image = self._bytes("image", IMAGE)
        self.written += IMAGE
        for _ in range(self._most // 2):
            self._add()
        ctx.after(self._tick, Grow())

    @handler
    def on_grow(self, ctx: Context, due: Grow) -> None:
        """Add an entry, and now and then change or delete some."""
        if not self._switch.on:
            return
        for _ in range(self._burst):
            key, data = self._add()
            if self._others and self.number % SHARED == 0:
                self.given -= 1
                ctx.send(f"archive/{self._others[self.number // SHARED % len(self._others)]}", Share(key, data))
        step = self.number // self._burst
        keys = list(self.entries)
        old = keys[step * 7 % len(keys)]
        if step % 2:
            self._put(old, self._bytes(f"{old} {step}", self._entry_bytes))
        if step % 3 == 0:
            self._put(old, self.entries[old])  # the same bytes again
        if step % 5 == 0:
            self._delete(keys[step * 11 % len(keys)])
        if step % 4 == 0:
            self.journal.append(self._bytes(f"line {step}", LINE))
            self.written += LINE + ENTRY_OVERHEAD
        if step % 6 == 0:
            at = step * 97 % (IMAGE - LINE)
            self.image = self.image[:at] + self._bytes(f"image {step}", LINE) + self.image[at + LINE :]
            self.written += LINE
        ctx.after(self._tick, Grow())

    @handler
    def on_share(self, ctx: Context, share: Share) -> None:
        """Keep an entry from another archive."""
        self.taken += 1
        self._put(share.key, share.data)

    def _add(self) -> tuple[str, bytes]:
        self.number += 1
        key = f"{self.id[8:]}.{self._instance}.{self.number}"
        data = self._bytes(key, self._entry_bytes // 2 + self.number * 37 % self._entry_bytes)
        self._put(key, data)
        return key, data

    def _put(self, key: str, data: bytes) -> None:
        self.entries[key] = data
        self.written += len(key) + len(data) + ENTRY_OVERHEAD
        self.touched += 1
        if len(self.entries) > self._most:
            self._delete(next(iter(self.entries)))

    def _delete(self, key: str) -> None:
        if self.entries.pop(key, None) is not None:
            self.written += len(key) + ENTRY_OVERHEAD
            self.touched += 1

    def _bytes(self, name: str, size: int) -> bytes:
        """Incompressible bytes that depend only on the name."""
        return blake3(f"{self.id} {self._instance} {name}".encode()).digest(length=size)


class Growth(Workload):
    """The workload: an archive on each participant."""

    messages: ClassVar[tuple[type, ...]] = (Share, Grow)
    item_bytes: ClassVar[int] = 3200

    @classmethod
    def messages_per_tick(cls, options: Options, targets: Mapping[str, tuple[str, ...]]) -> float:
        """An archive sends one in `SHARED` of its new entries, to one target after the other."""
        return max((options.burst / SHARED / len(others) for others in targets.values() if others), default=0)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self._starts = 0
        self._large = options.segment_bytes == SEGMENT_TARGET_BYTES
        """Whether entries are as large as production's segments and packs expect."""
        self.chunks = ChunkLedger()
        self.growth = GrowthLedger()

    def agents(self, participant: str) -> list[Agent]:
        """An archive, with the archives of the targets as partners."""
        self._starts += 1
        return [
            Archive(
                participant,
                instance=self._starts,
                others=self.targets[participant],
                entry_bytes=2000 if self._large else 200,
                most=80 if self._large else 160,
                tick=self.options.tick_ns / 1e9,
                burst=self.options.burst,
                switch=self.switch,
            )
        ]

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check the objects that an epoch names, and its new bytes.

        Raises:
            Violation: I12, L6.
        """
        self.chunks.named(cluster, reader)
        for member in reader.manifest.members:
            for agent in member.agents:
                self.growth.check(cluster, reader, agent)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        """Check that all objects which any epoch names are there, bit for bit.

        Raises:
            Violation: I12.
        """
        self.chunks.require_intact(cluster.store.as_written)

    def share(self, participant: str) -> int:
        """Return 0: a sent entry counts negatively for its sender, so the total starts and stays at zero."""
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        """Entries received minus entries sent."""
        return int(fields.get("given", 0)) + int(fields.get("taken", 0))

    def carried(self, envelope: Envelope) -> int:
        """An entry counts one."""
        return int(envelope.type == "Share")
