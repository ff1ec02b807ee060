"""Checks that an epoch holds exactly the messages and states of its cut (invariants I1, I2 and I26).

For each channel p->q of the manifest, *sent* is the list of messages that p's turns had sent when p recorded, and
*received* the list that was in q's mailboxes when q recorded. *received* must be a part of *sent* (I2), and the stored
channel state must be exactly the messages between (I1). Agents' fields, mailboxes and unrouted messages must be as they
were at the same moment.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from simulations.oracles.delivery.dead_letters import FailureState
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.envelope import Envelope
    from protocol.epochs.manifest import Manifest
    from protocol.offline.reader import EpochReader
    from simulations.oracles.ground_truth import GroundTruth, RecordedCut
    from simulations.world.state_forms import StateForms

_encode = msgspec.msgpack.encode


def cuts_of(truth: GroundTruth, manifest: Manifest) -> dict[str, RecordedCut]:
    """Participant -> its cut of the manifest's epoch, from the ground truth.

    Raises:
        Violation: A member named there never recorded.
    """
    cuts: dict[str, RecordedCut] = {}
    for member in manifest.members:
        cut = truth.cuts.get((member.session, manifest.epoch))
        if cut is None:
            raise Violation(
                "I7",
                f"epoch {manifest.epoch} names session {member.session} of {member.participant}, which never recorded",
            )
        cuts[member.participant] = cut
    return cuts


def check_channel_states(truth: GroundTruth, reader: EpochReader, forms: StateForms) -> int:
    """Check one manifest.

    Returns:
        Messages in flight.

    Raises:
        Violation: I1, I2, or a local state that is not the one of the cut (I26).
    """
    manifest = reader.manifest
    epoch = manifest.epoch
    cuts = cuts_of(truth, manifest)
    sessions = {member.participant: member.session for member in manifest.members}
    in_flight = 0
    for channel in manifest.channels:
        stream = truth.stream(
            channel.source,
            sessions[channel.source],
            channel.target,
            sessions[channel.target],
            manifest.incarnation,
        )
        sent = cuts[channel.source].sent.get(stream, 0)
        received = cuts[channel.target].received.get(stream, 0)
        if received > sent:
            raise Violation("I2", f"epoch {epoch}, {stream}: {received} received and {sent} sent at the cut")
        expected = stream.sent[received:sent]
        recorded = _bytes(reader.channel(channel.source, channel.target))
        if recorded != expected:
            raise Violation(
                "I1",
                f"epoch {epoch}, {stream}: {len(recorded)} messages recorded, {len(expected)} in flight "
                f"(sent {sent}, received {received}); first difference at {_first_difference(recorded, expected)}",
            )
        in_flight += len(recorded)
    for participant, cut in cuts.items():
        unrouted = _bytes(reader.unrouted(participant))
        backlog: dict[str, tuple[bytes, ...]] = {}
        for message in reader.backlog(participant) if unrouted else ():
            backlog[message.target] = (*backlog.get(message.target, ()), _encode(message))
            unrouted.pop()  # the reader lists the backlog last
        if {agent: held for agent, held in backlog.items() if agent not in cut.states} != cut.uncreated:
            raise Violation("I26", f"epoch {epoch}, {participant}: the stored backlog is not the one of the cut")
        if unrouted != cut.unrouted:
            raise Violation(
                "I1", f"epoch {epoch}, {participant}: {len(unrouted)} unrouted, {len(cut.unrouted)} at the cut"
            )
        for agent, expected_state in cut.states.items():
            state = reader.state(agent)
            if expected_state and forms.stored(state.fields) != expected_state:
                raise Violation(
                    "I26",
                    f"epoch {epoch}, {agent}: {state.fields} stored, "
                    f"{msgspec.msgpack.decode(expected_state)} at the cut",
                )
            cut.failed[agent].check(
                f"epoch {epoch}, {agent}", FailureState(tuple(reader.dead_letters(agent)), state.dead)
            )
            if [*_bytes(reader.mailbox(agent)), *backlog.get(agent, ())] != cut.mailboxes[agent]:
                raise Violation("I26", f"epoch {epoch}, {agent}: the stored mailbox is not the one of the cut")
            if len(reader.timers(agent)) != len(cut.timers[agent]):
                raise Violation("I26", f"epoch {epoch}, {agent}: the stored timers are not those of the cut")
    return in_flight


def _bytes(envelopes: Iterable[Envelope]) -> list[bytes]:
    return [_encode(envelope) for envelope in envelopes]


def _first_difference(one: list[bytes], other: list[bytes]) -> int:
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (left, right) in pairs if left != right), min(len(one), len(other)))
