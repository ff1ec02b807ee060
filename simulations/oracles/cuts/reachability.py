"""Checks that a snapshot is reachable from the initial state and can reach the final one (invariant I4).

This executes the proof of the theorem in Chandy & Lamport 1985, section 3.4. Take the real event history and move all
pre-cut events ahead of all post-cut events, keeping the order within each group. If the cut is consistent, the result
is a valid history: each receive takes the first message of its channel, and after the first group the states and
channels are exactly the recorded ones.

The history starts with the incarnation, that is, at cluster start or at the last rollback.

A participant's state is reduced to its share of the workload's conserved total, including its mailboxes and unrouted
messages. A send subtracts the message's amount and a receive adds it. Non-members have no cut, so all their events are
pre-cut. Participants are identified by lineage: the first of the sessions that continue from one turn log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.ground_truth import ProcessRecord, Stream


def check_reachable(cluster: SimulatedCluster, reader: EpochReader) -> None:
    """Check one manifest.

    Raises:
        Violation: I4.
    """
    manifest = reader.manifest
    workload = cluster.workload
    epoch = manifest.epoch
    lineage_of = {
        member.session: cluster.truth.turns.line(member.session, manifest.incarnation) for member in manifest.members
    }
    members = {lineage_of[member.session]: member.participant for member in manifest.members}
    sent: dict[Stream, int] = {}
    received: dict[Stream, int] = {}
    processes = cluster.truth.processes
    balances = {
        lineage_of[member.session]: opening_share(cluster, processes[member.session]) for member in manifest.members
    }
    cut: set[int] = set()
    post_cut_events: list[tuple[str, Stream, int, int]] = []
    for kind, lineage, stream, first, count in cluster.truth.history:
        if kind == "cut":
            if first == epoch:
                cut.add(lineage)
            continue
        assert stream is not None, "a message without a stream"
        if stream.incarnation != manifest.incarnation:
            continue  # events of an older incarnation were undone, except for what the epoch holds
        if lineage in cut:
            post_cut_events.append((kind, stream, first, count))
            continue
        _apply(epoch, kind, stream, first, count, sent, received, "before the cut")
        if lineage in balances:
            amount = sum(map(workload.carried_bytes, stream.sent[first : first + count]))
            balances[lineage] += amount if kind == "recv" else -amount
    _compare(cluster, reader, members, balances, sent, received)
    for kind, stream, first, count in post_cut_events:
        _apply(epoch, kind, stream, first, count, sent, received, "after the cut")


def opening_share(cluster: SimulatedCluster, process: ProcessRecord) -> int:
    """Return a process's opening share of the conserved total, plus that of agents handed over to it since."""
    return (
        cluster.workload.share(process.name)
        if process.opening_share is None
        else process.opening_share + process.arrived
    )


def _apply(
    epoch: int,
    kind: str,
    stream: Stream,
    first: int,
    count: int,
    sent: dict[Stream, int],
    received: dict[Stream, int],
    where: str,
) -> None:
    if kind == "send":
        sent[stream] = sent.get(stream, 0) + count
        return
    if received.get(stream, 0) != first or first + count > sent.get(stream, 0):
        raise Violation(
            "I4",
            f"epoch {epoch}, {stream}: message {first} is received {where}, {sent.get(stream, 0)} are sent and "
            f"{received.get(stream, 0)} taken there",
        )
    received[stream] = first + count


def _compare(
    cluster: SimulatedCluster,
    reader: EpochReader,
    members: dict[int, str],
    balances: dict[int, int],
    sent: dict[Stream, int],
    received: dict[Stream, int],
) -> None:
    manifest = reader.manifest
    workload = cluster.workload
    lineages = {participant: lineage for lineage, participant in members.items()}
    for channel in manifest.channels:
        stream = cluster.truth.stream(
            channel.source,
            lineages[channel.source],
            channel.target,
            lineages[channel.target],
            manifest.incarnation,
        )
        between = stream.sent[received.get(stream, 0) : sent.get(stream, 0)]
        recorded = reader.channel(channel.source, channel.target)
        if len(between) != len(recorded) or sum(map(workload.carried_bytes, between)) != sum(
            map(workload.carried, recorded)
        ):
            raise Violation(
                "I4",
                f"epoch {manifest.epoch}, {stream}: {len(recorded)} recorded, {len(between)} in the sorted history",
            )
    for member in manifest.members:
        total = sum(map(workload.carried, reader.unrouted(member.participant)))
        for agent in member.agents:
            total += workload.held(reader.state(agent).fields)
            total += sum(map(workload.carried, reader.mailbox(agent)))
        if total != balances[lineages[member.participant]]:
            raise Violation(
                "I4",
                f"epoch {manifest.epoch}, {member.participant}: {total} recorded, "
                f"{balances[lineages[member.participant]]} in the sorted history",
            )
