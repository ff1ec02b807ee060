"""A fake participant for the retention simulation: a few changing values, written as real packs and local snapshots.

A pack is a file of content-addressed chunks. A layered snapshot stores its table of agents as incremental layers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, cast

import msgspec
from blake3 import blake3

from participant.snapshots.objects import write_objects
from participant.snapshots.table import Record, Table
from protocol.epochs.digests import digest, pack_key, snapshot_key
from protocol.epochs.documents import encode_local_snapshot
from protocol.epochs.layers import Head, names_digest
from protocol.epochs.manifest import LAYERED, AgentSnapshot, ChunkRef, LocalSnapshot
from protocol.epochs.packs import PackBuilder

if TYPE_CHECKING:
    from collections.abc import Generator

    from simulations.world.prng import Prng

_PER_AGENT = 5
"""Values per agent: enough that its record is stored as a patch. Two agents give a table with several layers."""


class Part(NamedTuple):
    """A writer's part of one epoch."""

    snapshot: str
    values: tuple[bytes, ...]
    refs: tuple[ChunkRef, ...]
    table: Table = Table()
    """Empty in format 1."""

    @property
    def objects(self) -> set[str]:
        """Digests of the objects of its local snapshot."""
        return {self.snapshot, *(layer.name for layer in self.table.layers)}


class Writer:
    """Writes incremental snapshots based on the last commit that it was notified of. Old values often recur."""

    def __init__(self, name: str, session: int, random: Prng) -> None:
        self.name = name
        self.session = session
        self.open: dict[int, int] = {}
        """Open epoch -> the one that it builds on."""
        self._random = random
        self._values = [self._random_value(index) for index in range(random.pick((5, 9, 9)))]
        self._last_committed = 0
        self._part = Part("", (), ())

    @property
    def base(self) -> int:
        return min([self._last_committed, *self.open.values()])

    def _random_value(self, index: int) -> bytes:
        return blake3(f"{self.name} {index} {self._random.below(2)}".encode()).digest(60)

    def cut(self, epoch: int, *, layered: bool, idle: bool) -> tuple[Part, dict[str, bytes]]:
        """Change some values. Returns the part, and its new objects."""
        for _ in range(0 if idle else self._random.pick((0, 2, 2, 15))):
            index = self._random.below(1 + self._random.below(len(self._values)))
            self._values[index] = self._random_value(index)
        self.open[epoch] = self._last_committed
        if self._part.table.layers and self._part.values == tuple(self._values):
            return self._part, {}
        known = {ref.digest: ref for ref in self._part.refs}
        builder = PackBuilder(epoch)
        objects = {}
        names = [digest(value) for value in self._values]
        for name, value in zip(names, self._values, strict=True):
            if name not in known:
                builder.add(value, name)
        if len(builder):
            data, pack, entries = builder.finish()
            objects[pack_key(pack)] = data
            known.update((entry.digest, ChunkRef(entry.digest, pack, entry.bytes)) for entry in entries)
        refs = tuple(known[name] for name in names)
        agents = tuple(
            AgentSnapshot(id=f"a/{self.name}-{start}", mailbox=refs[start : start + _PER_AGENT])
            for start in range(0, len(refs), _PER_AGENT)
        )
        snapshot = LocalSnapshot(
            cluster="sim",
            participant=self.name,
            incarnation=1,
            session=self.session,
            epoch=epoch,
            topology=1,
            agents=agents,
            outgoing=(),
            incoming=(),
        )
        if not layered:
            data = encode_local_snapshot(snapshot)
            return Part(digest(data), tuple(self._values), refs), objects | {snapshot_key(digest(data)): data}
        records = {agent.id: Record(msgspec.msgpack.encode(agent)) for agent in agents}
        table = self._part.table
        table = _run_to_completion(
            table.changed({agent: new for agent, new in records.items() if new != table.get(agent)}, epoch)
        )
        head = Head(msgspec.structs.replace(snapshot, agents=(), format=LAYERED), names_digest(records))
        written = _run_to_completion(write_objects(head, table))
        objects.update((snapshot_key(name), data) for name, data in written.new.items())
        return Part(written.name, tuple(self._values), refs, table), objects

    def ended(self, epoch: int, committed: Part | None) -> None:
        """Handle the end of an epoch. `committed` is None if it aborted or the notification was lost."""
        if self.open.pop(epoch, None) is not None and committed and epoch > self._last_committed:
            self._last_committed = epoch
            self._part = committed

    def restore(self, epoch: int, part: Part) -> None:
        """Roll back to an epoch. Later epochs reference its chunks, as they would for sleeping agents."""
        self.open.clear()
        self._last_committed, self._part, self._values = epoch, part._replace(table=Table()), list(part.values)


def _run_to_completion[T](steps: Generator[None, None, T]) -> T:
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return cast("T", end.value)
