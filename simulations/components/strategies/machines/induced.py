"""Communication-induced checkpointing: local timers, plus forced checkpoints that keep every checkpoint useful.

A checkpoint is useful if it belongs to some consistent recovery line.

Sources: BCS is the rule of Briatico, Ciuffoletti and Simoncini. HMNR is that of Hélary, Mostefaoui, Netzer and Raynal,
also called "fully informed" (arXiv 1702.06167). Its conditions are those used by CheckMate's testbed.
Differences: recovery searches for the newest line, like `Uncoordinated`; it is never older than the line of equal
indexes. A forced checkpoint is captured before the message is handled, but written in the background.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from simulations.components.strategies.machines.base import (
    OUTSIDE,
    Checkpoint,
    Delivering,
    Due,
    Effects,
    Event,
    Handled,
    Topology,
)
from simulations.components.strategies.machines.uncoordinated import Uncoordinated

_COUNTER_BYTES: Final = 4


class Bcs(Uncoordinated):
    """Messages carry the sender's index. A higher one than the receiver's forces a checkpoint."""

    all_useful = True

    def __init__(self, me: int, topology: Topology, start: Checkpoint) -> None:
        super().__init__(me, topology, start)
        self._index: int = start.clock or 0

    def step(self, event: Event, now: float) -> Effects:
        match event:
            case Delivering(message) if message.source != OUTSIDE and message.piggyback > self._index:
                self._index = message.piggyback
                return self._checkpoint(self._index, forced=True)
            case Handled(_, sends) if sends is not None:
                return self._send(replace(sends, piggyback=self._index), _COUNTER_BYTES)
            case Due():
                self._index += 1
                return self._checkpoint(self._index)
            case _:
                return ()


class Knowledge(NamedTuple):
    """What HMNR puts on each message. Sets of participants are bit masks."""

    clock: int
    checkpoints: tuple[int, ...]
    """How many checkpoints each participant is known to have taken."""
    taken: int
    """Participants from whose last known checkpoint a causal path leads here through another checkpoint."""
    greater: int
    """Participants whose clock is behind this one, as far as is known."""


class Hmnr(Uncoordinated):
    """Forces a checkpoint only if the message could make some checkpoint useless."""

    all_useful = True

    def __init__(self, me: int, topology: Topology, start: Checkpoint) -> None:
        super().__init__(me, topology, start)
        count = len(topology.targets)
        self._others = (1 << count) - 1 - (1 << me)
        self._bytes = _COUNTER_BYTES * (count + 1) + (2 * count + 7) // 8
        self._sent_to = 0
        self._known: Knowledge = start.clock or self._advanced(Knowledge(0, (0,) * count, 0, 0))

    def step(self, event: Event, now: float) -> Effects:
        match event:
            case Delivering(message) if message.source != OUTSIDE:
                piggyback = message.piggyback
                effects = (
                    self._take(forced=True) if self._lowers_clock(piggyback) or self._closes_cycle(piggyback) else ()
                )
                self._learn(piggyback)
                return effects
            case Handled(_, sends) if sends is not None:
                self._sent_to |= 1 << sends.target
                return self._send(replace(sends, piggyback=self._known), self._bytes)
            case Due():
                return self._take(forced=False)
            case _:
                return ()

    def _lowers_clock(self, piggyback: Knowledge) -> bool:
        """Whether this message and one that was sent in this interval form a path to a lower clock."""
        return piggyback.clock > self._known.clock and bool(self._sent_to & piggyback.greater)

    def _closes_cycle(self, piggyback: Knowledge) -> bool:
        """Whether a chain of messages left in this interval, passed a checkpoint, and now comes back."""
        return piggyback.checkpoints[self.me] == self._known.checkpoints[self.me] and bool(
            piggyback.taken >> self.me & 1
        )

    def _take(self, *, forced: bool) -> Effects:
        self._sent_to = 0
        self._known = self._advanced(self._known)
        return self._checkpoint(self._known, forced=forced)

    def _advanced(self, known: Knowledge) -> Knowledge:
        counts = tuple(count + (who == self.me) for who, count in enumerate(known.checkpoints))
        return Knowledge(known.clock + 1, counts, self._others, self._others)

    def _learn(self, piggyback: Knowledge) -> None:
        clock, counts, taken, greater = self._known
        if piggyback.clock > clock:
            clock = piggyback.clock
            greater = piggyback.greater
        elif piggyback.clock == clock:
            greater &= piggyback.greater
        for who, (mine, theirs) in enumerate(zip(counts, piggyback.checkpoints, strict=True)):
            if theirs > mine:
                taken &= ~(1 << who)
            if theirs >= mine:
                taken |= piggyback.taken & 1 << who
        counts = tuple(map(max, counts, piggyback.checkpoints, strict=False))
        self._known = Knowledge(clock, counts, taken & self._others, greater & self._others)
