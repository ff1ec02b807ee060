"""The cut, and the check that it is consistent (promise P1), from what the participants reported.

For a channel with ``sent`` items before the sender's cut and ``received`` before the receiver's, the cut is consistent
when ``received <= sent``, and complete when exactly the items ``received + 1 .. sent`` are recorded, in order, bit for
bit. The check goes channel by channel by numbers, and by the running digest of both ends, because sums are no proof: a
message that is lost and one that is counted twice can cancel out.

Kinds of violation; of several on one channel, the first of this order is named first:

=================  =================================================================================================
incomplete         a participant did not report, or a channel was never closed
foreign            a report of another cluster, epoch, incarnation, session or topology; a channel that is not there
orphan             received > sent: a receive in the cut without its send
orphan-in-channel  a recorded item with number > sent: sent after the sender's cut
counted-twice      a recorded item with number <= received: it is in the receiver's state already
duplicate          an item recorded twice
lost               an item of received + 1 .. sent that is not recorded
order              the right items in a wrong order
digest             the right numbers of other bytes
=================  =================================================================================================

A participant at which nothing has changed reports its snapshot of an earlier epoch again. If the two ends of a channel
are of two epochs, only markers may have passed between them. The digests were compared in the earlier one.

Invariants: I1, I2, I7. Source: Chandy & Lamport 1985, section 2.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from msgspec import UNSET

from protocol.epochs.manifest import LAYERED, IncomingCut, LocalSnapshot, OutgoingCut
from protocol.ids import ChannelId, ParticipantId

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from protocol.members import Member
    from protocol.snapshot.topology import Topology

Kind: TypeAlias = Literal[
    "incomplete",
    "foreign",
    "orphan",
    "orphan-in-channel",
    "counted-twice",
    "duplicate",
    "lost",
    "order",
    "digest",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Violation:
    """The first thing that is wrong with a cut. `str()` makes a sentence of it."""

    kind: Kind
    channel: ChannelId | None = None
    """None: a whole participant's report is wrong, or the channel has no name here."""
    participant: ParticipantId | None = None
    """Whose report is wrong or missing; None: two reports are inconsistent with each other."""
    sent: int | None = None
    received: int | None = None
    number: int | None = None
    """The first item that is wrong, if it is known."""
    detail: str = ""

    def __str__(self) -> str:
        """Kind, place, counts, and the detail."""
        place = str(self.channel) if self.channel is not None else f"participant {self.participant}"
        if self.channel is None and self.participant is None:
            place = "a channel"
        facts = [
            f"{name} {value}"
            for name, value in (("sent", self.sent), ("received", self.received), ("item", self.number))
            if value is not None
        ]
        counts = f" ({', '.join(facts)})" if facts else ""
        return f"{self.kind} at {place}{counts}: {self.detail}"


def check_channel(channel: ChannelId, outgoing: OutgoingCut | None, incoming: IncomingCut | None) -> Violation | None:
    """Check one channel by what its two ends reported.

    Args:
        channel: Whose ends these are.
        outgoing: From the source's report; None: it says nothing of this channel.
        incoming: From the target's report; None: the channel was never closed.

    Returns:
        The first violation, or None. The numbers prove that no item is missing and none is too many. The digests prove
        that the receiver has received and recorded the sender's bytes, in the sender's order.
    """
    if outgoing is not None and incoming is not None and _fits(outgoing, incoming):
        return None
    sent = None if outgoing is None else outgoing.sent
    received = None if incoming is None else incoming.received

    def violation(kind: Kind, number: int | None, detail: str) -> Violation:
        return Violation(kind=kind, channel=channel, sent=sent, received=received, number=number, detail=detail)

    if outgoing is None or incoming is None or sent is None or received is None:
        missing = f"{channel.source} did not report it" if outgoing is None else f"{channel.target} never closed it"
        return violation("incomplete", None, missing)
    closed_at = incoming.closed_at
    items = incoming.items
    if min(sent, received, closed_at, items, incoming.messages) < 0 or incoming.messages > items:
        return violation("incomplete", None, "the reported counts are invalid")
    if received > sent:
        return violation("orphan", sent + 1, "received before the cut, sent after it")
    if closed_at > sent:
        return violation("orphan-in-channel", sent + 1, f"recorded through item {closed_at}, sent after the cut")
    if received > closed_at:
        return violation(
            "counted-twice",
            closed_at + 1,
            f"received before the cut, after item {closed_at}, the last before the marker",
        )
    if items > closed_at - received:
        return violation("duplicate", None, f"{items} items recorded where {closed_at - received} were in flight")
    if closed_at < sent:
        return violation("lost", closed_at + 1, f"recorded through item {closed_at} only")
    if items < closed_at - received:
        return violation("lost", None, f"{items} items recorded where {closed_at - received} were in flight")
    assert incoming.digest != outgoing.digest, "all that _fits asks for has been asked"
    return violation("digest", None, "what was received and recorded are not the bytes that were sent")


def _fits(outgoing: OutgoingCut, incoming: IncomingCut) -> bool:
    """Whether both ends agree. A fast path: a full mesh can have a million channels, nearly all consistent."""
    received = incoming.received
    closed_at = incoming.closed_at
    items = incoming.items
    return (
        0 <= received <= closed_at == outgoing.sent
        and items == closed_at - received
        and 0 <= incoming.messages <= items
        and incoming.digest == outgoing.digest
    )


def _is_idle(outgoing: OutgoingCut, incoming: IncomingCut) -> bool:
    """Whether both ends agree with nothing in flight, in which case they may be from different epochs."""
    last = outgoing.last
    return (
        last is not UNSET
        and last == incoming.last
        and 0 <= last <= outgoing.sent == incoming.received == incoming.closed_at
        and incoming.items == incoming.messages == 0
        and incoming.digest == outgoing.digest
    )


def check_quiet(channel: ChannelId, outgoing: OutgoingCut, incoming: IncomingCut) -> Violation | None:
    """Check a channel whose ends were recorded in two epochs: neither may know a message that the other does not."""

    def violation(kind: Kind, number: int | None, detail: str) -> Violation:
        sent = outgoing.sent
        received = incoming.received
        return Violation(kind=kind, channel=channel, sent=sent, received=received, number=number, detail=detail)

    if outgoing.last is UNSET or incoming.last is UNSET:
        return violation("foreign", None, "its ends are of two epochs, and one does not name its last message")
    if incoming.last > outgoing.sent:
        return violation("orphan", incoming.last, "received, but sent after the snapshot that its sender reported")
    if outgoing.last > incoming.closed_at:
        return violation("lost", outgoing.last, "sent, but not in the snapshot that its receiver reported")
    if incoming.items != incoming.closed_at - incoming.received:
        return violation("lost", None, f"{incoming.items} items recorded through item {incoming.closed_at}")
    return None


def check_cut(topology: Topology, snapshots: Mapping[ParticipantId, LocalSnapshot]) -> Violation | None:
    """Check a whole cut: consistency of every channel of the topology, and that the reports are exactly the members'.

    Args:
        topology: The members and channels that the ledger froze when the epoch started.
        snapshots: Report of each participant, by the id under which it came.

    Returns:
        The first violation, or None for a consistent, complete cut. The order is fixed: members by id, then
        non-members, then channels by source and target; so each replica names the same one, whatever order the reports
        came in.
    """
    return next(violations(topology, snapshots), None)


def violations(topology: Topology, snapshots: Mapping[ParticipantId, LocalSnapshot]) -> Iterator[Violation]:
    """All violations of a cut, in the order of `check_cut`; at most one for each participant and each channel."""
    members = topology.participants()
    ends = {participant: _Ends(snapshots[participant]) for participant in members if participant in snapshots}
    reference = next((snapshots[participant] for participant in members if participant in snapshots), None)
    for participant in members:
        snapshot = snapshots.get(participant)
        if snapshot is None or reference is None:
            yield Violation(kind="incomplete", participant=participant, detail="no report")
            continue
        foreign = _foreign(topology, participant, snapshot, reference) or _foreign_channel(
            topology, participant, snapshot, ends[participant]
        )
        if foreign is not None:
            yield foreign
    for participant in sorted(set(snapshots).difference(members)):
        yield Violation(kind="foreign", participant=participant, detail="not a member of the epoch")

    nothing: dict[str, OutgoingCut] = {}
    incoming = {target: ends[target].incoming if target in ends else {} for target in members}
    for source in members:
        outgoing = ends[source].outgoing if source in ends else nothing
        for target in topology.targets_of(source):
            sent = outgoing.get(target)
            received = incoming[target].get(source)
            if sent and received and _is_idle(sent, received):
                continue
            if sent and received and _of_two_epochs(snapshots[source], snapshots[target]):
                if violation := check_quiet(ChannelId(source, target), sent, received):
                    yield violation
            elif sent is None or received is None or not _fits(sent, received):
                violation = check_channel(ChannelId(source, target), sent, received)
                assert violation is not None, "what does not fit has a name"
                yield violation


def _of_two_epochs(one: LocalSnapshot, other: LocalSnapshot) -> bool:
    """Whether the earlier of two snapshots is reported again."""
    return one.epoch != other.epoch and (one if one.epoch < other.epoch else other).format == LAYERED


_SAME: Final = ("cluster", "epoch", "incarnation")
"""What all reports of one epoch have in common."""


def _foreign(
    topology: Topology, participant: ParticipantId, snapshot: LocalSnapshot, reference: LocalSnapshot
) -> Violation | None:
    """Why a member's report does not belong to this cut, or None."""

    def violation(detail: str) -> Violation:
        return Violation(kind="foreign", participant=participant, detail=detail)

    member: Member | None = topology.member(participant)
    assert member is not None
    if snapshot.participant != participant:
        return violation(f"the report is of participant {snapshot.participant!a}")
    if snapshot.session != member.session:
        return violation(f"the report is of session {snapshot.session}, the epoch's is {member.session}")
    if snapshot.topology != topology.version:
        return violation(f"the report is of topology {snapshot.topology}, the epoch's is {topology.version}")
    for name in _SAME:
        mine = getattr(snapshot, name)
        others = getattr(reference, name)
        if mine != others and not (name == "epoch" and _of_two_epochs(snapshot, reference)):
            return violation(f"the report is of {name} {mine!a}, that of {reference.participant} of {others!a}")
    return None


def _foreign_channel(
    topology: Topology, participant: ParticipantId, snapshot: LocalSnapshot, ends: _Ends
) -> Violation | None:
    """The first channel in a member's report that is not in the topology, or that is reported twice."""
    outgoing = ends.outgoing.keys()
    incoming = ends.incoming.keys()
    if (
        len(outgoing) == len(snapshot.outgoing)
        and len(incoming) == len(snapshot.incoming)
        and outgoing <= set(topology.targets_of(participant))
        and incoming <= set(topology.sources_of(participant))
    ):
        return None
    channels = [ChannelId(participant, ParticipantId(end.target)) for end in snapshot.outgoing]
    channels += [ChannelId(ParticipantId(end.source), participant) for end in snapshot.incoming]
    surplus = next((channel for channel in channels if not topology.has_channel(channel)), None)
    detail = "the topology has no such channel"
    if surplus is None:
        surplus = next(channel for channel, times in Counter(channels).items() if times > 1)
        detail = "the channel is reported twice"
    return Violation(kind="foreign", participant=participant, channel=surplus, detail=detail)


class _Ends:
    """A report's channels by the participant at their other end."""

    __slots__ = ("incoming", "outgoing")

    def __init__(self, snapshot: LocalSnapshot) -> None:
        self.outgoing: dict[str, OutgoingCut] = {end.target: end for end in snapshot.outgoing}
        self.incoming: dict[str, IncomingCut] = {end.source: end for end in snapshot.incoming}
