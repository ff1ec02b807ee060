"""Chandy-Lamport snapshots. The real `SnapshotMachine` makes every decision; this adapts its events and effects.

As in production, a marker takes effect on arrival, and messages waiting in the mailbox are part of the local state.

Source: see `protocol.snapshot.chandy_lamport`.
Differences from the product: epochs do not overlap, and an epoch counts when all parts are stored, without a ledger.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

import msgspec

from protocol.ids import ChannelId, Epoch, Instant, ParticipantId
from protocol.snapshot import chandy_lamport as product
from simulations.components.strategies.machines.base import (
    OUTSIDE,
    Arrived,
    Checkpoint,
    Cut,
    Due,
    Effect,
    Effects,
    Event,
    Handled,
    Marker,
    Message,
    Send,
    Store,
    Topology,
    send,
)
from simulations.components.strategies.machines.coordinated import Coordinated

_DECODER: Final = msgspec.msgpack.Decoder(Message)


class ChandyLamport(Coordinated):
    """Drives one `SnapshotMachine`."""

    def __init__(self, me: int, topology: Topology, start: Checkpoint) -> None:
        super().__init__(me, topology, start)
        name = ParticipantId(str(me))
        self._incoming = {source: ChannelId(ParticipantId(str(source)), name) for source in self.sources}
        self._outgoing = tuple(ChannelId(name, ParticipantId(str(target))) for target in self.targets)
        self._machine = product.SnapshotMachine(name, ended_through=start.number)
        self._received: Counter[int] = Counter()
        self._mailbox: dict[tuple[int, int], Message] = {}
        self._recorded: list[Message] = []
        self._dispatch(product.TopologySet(incoming=tuple(self._incoming.values()), outgoing=self._outgoing), 0)

    def step(self, event: Event, now: float) -> Effects:
        match event:
            case Handled(message, sends):
                if message.source != OUTSIDE:
                    del self._mailbox[message.source, message.number]
                return send(sends)
            case Arrived(item):
                return self._arrived(item, now)
            case Due(epoch):
                incoming = tuple(self._incoming.values())
                return self._dispatch(
                    product.EpochStarted(epoch=Epoch(epoch), incoming=incoming, outgoing=self._outgoing), now
                )
            case _:
                return ()

    def _arrived(self, item: Message | Marker, now: float) -> Effects:
        self._received[item.source] += 1
        channel = self._incoming[item.source]
        number = self._received[item.source]
        if isinstance(item, Marker):
            return self._dispatch(product.MarkerReceived(channel=channel, epoch=Epoch(item.epoch), number=number), now)
        self._mailbox[item.source, item.number] = item
        if not self._machine.recording:
            return ()
        return self._dispatch(
            product.ItemsReceived(channel=channel, first=number, items=[msgspec.msgpack.encode(item)]), now
        )

    def _dispatch(self, event: product.Event, now: float) -> Effects:
        effects: list[Effect] = []
        for effect in self._machine.step(event, Instant(round(now * 1e9))):
            match effect:
                case product.RecordState():
                    self._recorded = list(self._mailbox.values())
                    effects.append(Cut())
                case product.SendMarkers():
                    effects += (Send(Marker(self.me, int(channel.target), effect.epoch)) for channel in effect.channels)
                case product.ChannelClosed():
                    self._recorded += map(_DECODER.decode, effect.items)
                case product.LocalPartComplete():
                    effects.append(Store(effect.epoch, tuple(self._recorded)))
                case _:
                    raise AssertionError(f"unexpected effect, since epochs never abort in this simulation: {effect}")
        return tuple(effects)
