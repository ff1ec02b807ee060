"""The records of all agents in one epoch, as a stack of layers (`protocol.epochs.layers`).

Tables are immutable. The next epoch's table shares the existing layers and adds one with the changed records, so
overlapping epochs need no copies. Compaction bounds the stack, as in an LSM tree:

* `MERGED_AT` layers of similar size are merged into one.
* All layers are merged when they take twice the size of the live records.
* All layers are merged some time after an agent is removed, to erase its name from the store (a *purge*).
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from protocol.epochs.layers import LAYERS_MAX, Step, holds_keys, make_patch, step_bytes
from protocol.limits import KIB

MERGED_AT: Final = 16
ALONE_BYTES: Final = KIB
"""A table up to this size is written in full, so its snapshot depends on no earlier one."""
PATCHED_FROM_BYTES: Final = 400
"""Minimum record size for delta encoding. A shorter record has at most two chunk references."""
PURGED_PER_EPOCH: Final = 100
"""A purge is delayed by one epoch per this many agents, which amortizes rewriting all records."""
_ENTRIES_PER_STEP: Final = 256


class Record(NamedTuple):
    """An agent in one epoch."""

    data: bytes = b""
    """Empty: there is no such agent."""
    state_bytes: int = 0
    timed: bool = False
    """Whether the agent has timers or questions, which depend on elapsed time."""

    def names(self, packs: Iterable[str]) -> bool:
        """Whether it has a reference to one of these packs."""
        return any(pack.encode() in self.data for pack in packs)


GONE: Final = Record()


class Layer:
    """Records by agent."""

    __slots__ = ("name", "patched", "records", "size")

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.patched: dict[str, tuple[Step, ...]] = {}
        """Patches by which a record is stored. The others are stored whole."""
        self.size = 0
        """Bytes before compression."""
        self.name = ""
        """Digest of the object that holds it; "": none does."""

    def add(self, agent: str, record: Record, patches: tuple[Step, ...] = ()) -> None:
        """Add a record, stored as patches if these are much smaller."""
        size = sum(map(step_bytes, patches))
        self.records[agent] = record
        if patches and 3 * size < 2 * len(record.data):
            self.patched[agent] = patches
        else:
            size = len(record.data)
        self.size += size or len(agent)

    @property
    def level(self) -> int:
        """The size tier, which increases by one for each factor of 16."""
        return (self.size >> 8).bit_length() // 4


class Table(NamedTuple):
    """A stack of layers, with totals over the live records."""

    layers: tuple[Layer, ...] = ()
    """The oldest first."""
    agents: int = 0
    size: int = 0
    """Bytes of all records."""
    state_bytes: int = 0
    timed: int = 0
    """Number of records with `Record.timed` set."""
    purge_at: int = 0
    """The epoch that writes all records, because an agent was removed; 0: none was."""

    def get(self, agent: str) -> Record:
        """An agent's record, or `GONE`."""
        for layer in reversed(self.layers):
            if agent in layer.records:
                return layer.records[agent]
        return GONE

    def flat(self) -> Generator[None, None, Layer]:
        """All records in one layer. Yields after each small step."""
        return (yield from _merged(self.layers, bottom=True))

    def changed(self, changes: Mapping[str, Record], epoch: int, *, doubted: str = "") -> Generator[None, None, Table]:
        """The table of a later epoch. At most its top layer has to be stored. Yields after each small step.

        Args:
            changes: Records that differ from those here.
            epoch: The epoch number.
            doubted: An object that may be damaged. Its layer and those above it are written again.
        """
        top = Layer()
        below, agents, size, state_bytes, timed, purge_at = self
        stored = all(layer.name for layer in below)
        for number, (agent, new) in enumerate(changes.items(), 1):
            old = self.get(agent)
            if stored and min(len(old.data), len(new.data)) >= PATCHED_FROM_BYTES:
                top.add(agent, new, ((yield from make_patch(old.data, new.data)),))
            else:
                top.add(agent, new)
            agents += bool(new.data) - bool(old.data)
            size += len(new.data) - len(old.data)
            state_bytes += new.state_bytes - old.state_bytes
            timed += new.timed - old.timed
            if not new.data and not purge_at and not holds_keys(agent):
                purge_at = epoch + self.agents // PURGED_PER_EPOCH
            if number % _ENTRIES_PER_STEP == 0:
                yield
        intact_layers = next((number for number, layer in enumerate(below) if layer.name == doubted), len(below))
        if stored and not (changes or intact_layers < len(below) or 0 < purge_at <= epoch):
            return self
        rewrite_all = not stored or 0 < purge_at <= epoch or min(size, self.size) <= ALONE_BYTES
        keep = 0 if rewrite_all else min(_kept(below, top, size), intact_layers)
        if keep < len(below):
            top = yield from _merged((*below[keep:], top), bottom=not keep)
        return Table((*below[:keep], top), agents, size, state_bytes, timed, purge_at if keep else 0)


def _kept(below: Sequence[Layer], top: Layer, size: int) -> int:
    """How many layers stay as they are. The others are merged with the new one. `size` is that of all records."""
    keep = len(below)
    # A layer whose records are all replaced costs nothing to merge.
    while keep and not top.patched and below[keep - 1].records.keys() <= top.records.keys():
        keep -= 1
    if top.size + sum(layer.size for layer in below[:keep]) > 2 * size or keep >= LAYERS_MAX - 2:
        return 0
    levels = [layer.level for layer in reversed(below[1:keep])]
    for level in sorted(set(levels)):
        alike = list(takewhile(level.__ge__, levels))
        if alike.count(level) >= MERGED_AT - 1:
            return keep - len(alike)
    return keep


def _merged(layers: Sequence[Layer], *, bottom: bool) -> Generator[None, None, Layer]:
    """Merge layers into one. A bottom layer needs neither patches nor tombstones."""
    merged = Layer()
    gone: set[str] = set()
    for layer in reversed(layers):
        for number, (agent, record) in enumerate(layer.records.items(), 1):
            if number % _ENTRIES_PER_STEP == 0:
                yield
            if agent in merged.records or agent in gone:
                continue
            if bottom and not record.data:
                gone.add(agent)
            elif bottom or agent not in layer.patched:
                merged.add(agent, record)
            else:
                steps = [source.patched.get(agent, ()) for source in layers if agent in source.records]
                merged.add(agent, record, tuple(step for patches in steps for step in patches) if all(steps) else ())
    return merged
