"""A test cluster for the snapshot algorithm, with the real state machines, channels and cut checker.

Each channel is a queue whose items the test delivers one at a time, so the test chooses the interleaving.

Each participant has a balance, and a message transfers an amount. Every send, receive and state recording is also
appended to a log without markers. From that log, `expected_cut` computes what an epoch must contain, independently of
the algorithm under test. A typical test::

    world = World({"a": 10, "b": 0}, [channel("a", "b")])
    world.send("a", "b", b"transfer", amount=3)
    world.start("b", epoch=1)
    world.start("a", epoch=1)
    world.deliver(channel("a", "b"), amount=3)  # the message
    world.deliver(channel("a", "b"))  # the marker
    assert (world.states(1), world.in_flight(1)) == world.expected_cut(1)
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from protocol.channels.fifo import CutPosition, OutFrame, ReceivingEnd, SendingEnd, continued_digest
from protocol.channels.items import (
    END_ITEM,
    KIND_END,
    KIND_MARKER,
    KIND_MESSAGE,
    encode_marker_item,
    encode_message_item,
    item_kind,
    marker_epoch,
    message_count,
    message_payload,
    split_items,
)
from protocol.epochs.manifest import IncomingCut, LocalSnapshot, OutgoingCut
from protocol.ids import ChannelId, Epoch, Instant, ParticipantId, TopologyVersion
from protocol.members import Member
from protocol.snapshot.chandy_lamport import (
    ChannelClosed,
    ChannelEnded,
    Effect,
    EpochDropped,
    EpochStarted,
    Event,
    ItemsReceived,
    LocalPartComplete,
    MarkerReceived,
    RecordingOverflow,
    RecordState,
    SendMarkers,
    SnapshotMachine,
    TopologySet,
)
from protocol.snapshot.cut import Violation, check_cut
from protocol.snapshot.topology import Topology

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from blake3 import blake3

NOW = Instant(0)


def channel(source: str, target: str) -> ChannelId:
    return ChannelId(ParticipantId(source), ParticipantId(target))


def make_topology(participants: Iterable[str], channels: Iterable[ChannelId]) -> Topology:
    targets: dict[str, list[str]] = {participant: [] for participant in participants}
    for source, target in channels:
        targets[source].append(target)
    return Topology(
        TopologyVersion(1),
        tuple(
            Member(id=participant, session=100 + index, targets=tuple(names))
            for index, (participant, names) in enumerate(targets.items())
        ),
    )


@dataclass
class LocalCut:
    """One participant's part of an epoch, collected between `RecordState` and `LocalPartComplete`."""

    state: int
    outgoing: dict[ChannelId, CutPosition]
    incoming: dict[ChannelId, tuple[CutPosition, blake3]]
    closed: dict[ChannelId, ChannelClosed] = field(default_factory=dict)
    complete: bool = False


class Process:
    """One participant: its snapshot state machine, its balance (`state`) and its channel ends."""

    def __init__(self, name: str, machine: SnapshotMachine, state: int) -> None:
        self.name = name
        self.machine = machine
        self.state = state
        self.sending: dict[ChannelId, SendingEnd] = {}
        self.receiving: dict[ChannelId, ReceivingEnd] = {}
        self.cuts: dict[Epoch, LocalCut] = {}
        self.dropped: dict[Epoch, EpochDropped] = {}


class World:
    """The participants and their channels. `states` has the initial balances, and `machine` may be a mutant."""

    def __init__(
        self,
        states: Mapping[str, int],
        channels: Iterable[ChannelId],
        *,
        machine: Callable[..., SnapshotMachine] = SnapshotMachine,
    ) -> None:
        self.channels = sorted(channels)
        self.topology = make_topology(states, self.channels)
        self.total = sum(states.values())
        self.initial = dict(states)
        self.queues: dict[ChannelId, deque[OutFrame]] = {c: deque() for c in self.channels}
        self.log: list[tuple[object, ...]] = []
        """Entries are ("send" or "receive", channel, payload, amount) and ("record", participant, epoch)."""
        self.processes = {name: Process(name, machine(ParticipantId(name)), state) for name, state in states.items()}
        for name, process in self.processes.items():
            participant = ParticipantId(name)
            process.sending = {c: SendingEnd(c) for c in self.topology.outgoing(participant)}
            process.receiving = {c: ReceivingEnd(c) for c in self.topology.incoming(participant)}
            self.step(
                name,
                TopologySet(incoming=self.topology.incoming(participant), outgoing=self.topology.outgoing(participant)),
            )

    # --- test actions ---

    def send(self, source: str, target: str, payload: bytes, amount: int = 0) -> None:
        """Debit `amount` from the sender and queue a message. Pass the same amount to `deliver`."""
        self.processes[source].state -= amount
        self.log.append(("send", channel(source, target), payload, amount))
        self.put(channel(source, target), encode_message_item(payload))

    def start(self, name: str, epoch: int) -> tuple[Effect, ...]:
        """Tell a participant to start an epoch, as the coordinator does."""
        participant = ParticipantId(name)
        return self.step(
            name,
            EpochStarted(
                epoch=Epoch(epoch),
                incoming=self.topology.incoming(participant),
                outgoing=self.topology.outgoing(participant),
            ),
        )

    def end(self, c: ChannelId) -> None:
        """Close a channel at its sender."""
        self.put(c, END_ITEM)
        self.step(c.source, ChannelEnded(channel=c, number=self.processes[c.source].sending[c].sent))

    def deliver(self, c: ChannelId, *, amount: int = 0) -> tuple[str, bytes | int]:
        """Deliver the next item of a channel. If it is a message, credit `amount` to the receiver.

        Returns:
            ``("message", payload)``, ``("marker", epoch)`` or ``("end", 0)``.
        """
        frame = self.queues[c].popleft()
        sender = self.processes[c.source]
        receiver = self.processes[c.target]
        end = receiver.receiving[c]
        delivered: tuple[str, bytes | int] = ("nothing", 0)
        for first, items in end.accept(frame.first_seq, split_items(frame.body, frame.count)):
            assert len(items) == 1
            item = items[0]
            match item_kind(item):
                case kind if kind == KIND_MESSAGE:
                    if receiver.machine.recording:
                        self.step(c.target, ItemsReceived(channel=c, first=first, items=items))
                    end.advance(items)
                    payload = message_payload(item)
                    receiver.state += amount
                    self.log.append(("receive", c, payload, amount))
                    delivered = ("message", payload)
                case kind if kind == KIND_MARKER:
                    self.step(c.target, MarkerReceived(channel=c, epoch=marker_epoch(item), number=first))
                    end.advance(items)
                    delivered = ("marker", marker_epoch(item))
                case kind if kind == KIND_END:
                    self.step(c.target, ChannelEnded(channel=c, number=first))
                    end.advance(items)
                    delivered = ("end", 0)
        sender.sending[c].acknowledged(end.ack(), NOW)
        return delivered

    # --- the driver, which executes the state machines' effects ---

    def put(self, c: ChannelId, item: bytes) -> None:
        end = self.processes[c.source].sending[c]
        end.put([item])
        for frame in end.frames(NOW):
            self.queues[c].append(frame)
            self.left(c)

    def left(self, c: ChannelId) -> None:
        """Called after an item is queued on a channel. Subclasses override it to schedule the delivery."""

    def step(self, name: str, event: Event) -> tuple[Effect, ...]:
        effects = self.processes[name].machine.step(event, NOW)
        for effect in effects:
            self.carry_out(self.processes[name], effect)
        return effects

    def carry_out(self, process: Process, effect: Effect) -> None:
        match effect:
            case RecordState(epoch=epoch):
                assert epoch not in process.cuts, "recorded twice"
                self.log.append(("record", process.name, epoch))
                process.cuts[epoch] = LocalCut(
                    state=process.state,
                    outgoing={c: end.cut_position for c, end in process.sending.items()},
                    incoming={c: (end.cut_position, end.hasher()) for c, end in process.receiving.items()},
                )
            case SendMarkers(epoch=epoch, channels=channels):
                for c in channels:
                    self.put(c, encode_marker_item(epoch))
            case ChannelClosed(epoch=epoch, channel=c):
                assert c not in process.cuts[epoch].closed, "closed twice"
                process.cuts[epoch].closed[c] = effect
            case LocalPartComplete(epoch=epoch):
                process.cuts[epoch].complete = True
            case EpochDropped(epoch=epoch):
                process.cuts.pop(epoch, None)
                process.dropped[epoch] = effect
            case RecordingOverflow():
                pass

    # --- results ---

    def complete(self, epoch: int) -> bool:
        cuts = [process.cuts.get(Epoch(epoch)) for process in self.processes.values()]
        return all(cut is not None and cut.complete for cut in cuts)

    def states(self, epoch: int) -> dict[str, int]:
        return {name: process.cuts[Epoch(epoch)].state for name, process in self.processes.items()}

    def in_flight(self, epoch: int) -> dict[ChannelId, list[bytes]]:
        """Recorded messages of each channel, other epochs' markers left out."""
        return {
            c: [
                message_payload(item)
                for item in self.processes[c.target].cuts[Epoch(epoch)].closed[c].items
                if item_kind(item) == KIND_MESSAGE
            ]
            for c in self.channels
        }

    def snapshots(self, epoch: int) -> dict[ParticipantId, LocalSnapshot]:
        return {
            ParticipantId(name): self.local_snapshot(process, Epoch(epoch)) for name, process in self.processes.items()
        }

    def local_snapshot(self, process: Process, epoch: Epoch) -> LocalSnapshot:
        cut = process.cuts[epoch]
        incoming = []
        for c, closed in sorted(cut.closed.items()):
            position, hasher = cut.incoming[c]
            incoming.append(
                IncomingCut(
                    source=c.source,
                    received=position.number,
                    closed_at=closed.closed_at,
                    digest=continued_digest(hasher, closed.items),
                    items=len(closed.items),
                    messages=message_count(closed.items),
                )
            )
        member = self.topology.member(ParticipantId(process.name))
        assert member is not None
        return LocalSnapshot(
            cluster="test",
            participant=process.name,
            incarnation=1,
            session=member.session,
            epoch=epoch,
            topology=self.topology.version,
            agents=(),
            outgoing=tuple(
                OutgoingCut(target=c.target, sent=position.number, digest=position.digest, ended=position.ended)
                for c, position in sorted(cut.outgoing.items())
            ),
            incoming=tuple(incoming),
        )

    def violation(self, epoch: int) -> Violation | None:
        """The violation that the product's cut checker finds, if any."""
        return check_cut(self.topology, self.snapshots(epoch))

    def expected_cut(self, epoch: int) -> tuple[dict[str, int], dict[ChannelId, list[bytes]]]:
        """The cut by its definition, from the log alone, without markers or numbers.

        The state of a participant is the result of everything that happened there before it recorded. The state of a
        channel is what was sent before the sender recorded, without what was received before the receiver recorded.
        """
        cut_at = {
            entry[1]: position for position, entry in enumerate(self.log) if entry[0] == "record" and entry[2] == epoch
        }
        states = dict(self.initial)
        sent: dict[ChannelId, list[bytes]] = {c: [] for c in self.channels}
        received: dict[ChannelId, list[bytes]] = {c: [] for c in self.channels}
        for position, entry in enumerate(self.log):
            if entry[0] == "record":
                continue
            kind, c, payload, amount = entry
            assert isinstance(c, ChannelId)
            assert isinstance(payload, bytes)
            assert isinstance(amount, int)
            if kind == "send" and position < cut_at[c.source]:
                states[c.source] -= amount
                sent[c].append(payload)
            if kind == "receive" and position < cut_at[c.target]:
                states[c.target] += amount
                received[c].append(payload)
        for c in self.channels:
            assert sent[c][: len(received[c])] == received[c], f"orphan on {c}"
        return states, {c: sent[c][len(received[c]) :] for c in self.channels}


def unreachable_from(topology: Topology, starters: list[str]) -> tuple[ParticipantId, ...]:
    """Members that would never take part if only these got the start command, sorted."""
    reached = set(topology.participants()).intersection(starters)
    frontier = sorted(reached)
    while frontier:
        for _source, target in topology.outgoing(frontier.pop()):
            if target not in reached:
                reached.add(target)
                frontier.append(target)
    return tuple(participant for participant in topology.participants() if participant not in reached)
