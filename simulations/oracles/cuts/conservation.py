"""Checks that a conserved total, such as the money in a bank, adds up in every epoch (invariant I5).

Each process starts with its initial share of the total, or with what it restored from an epoch. Dead processes are not
in the cut, so transfers to and from them are taken from the simulator's own record of all messages. The sum over
states, mailboxes, channel states and unrouted messages must equal the members' shares, plus what they received from
non-members, minus what they sent to non-members.

A correct sum does not prove that a cut is consistent, but this check interprets the stored values instead of only
comparing bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.oracles.cuts.channel_states import cuts_of
from simulations.oracles.cuts.reachability import opening_share
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster


def check_conservation(cluster: SimulatedCluster, reader: EpochReader) -> None:
    """Check one manifest.

    Raises:
        Violation: I5.
    """
    workload = cluster.workload
    truth = cluster.truth
    manifest = reader.manifest
    # Streams name their ends by lineage: the first of the sessions that continue from one turn log.
    lineages = {truth.turns.line(member.session, manifest.incarnation) for member in manifest.members}
    total = 0
    for agent in reader.agents():
        total += workload.held(reader.state(agent).fields)
        total += sum(map(workload.carried, reader.mailbox(agent)))
    for channel in manifest.channels:
        total += sum(map(workload.carried, reader.channel(channel.source, channel.target)))
    expected = 0
    for member in manifest.members:
        total += sum(map(workload.carried, reader.unrouted(member.participant)))
        expected += opening_share(cluster, truth.processes[member.session])
    for cut in cuts_of(truth, manifest).values():
        for stream, count in cut.sent.items():
            if stream.target_session not in lineages:
                expected -= sum(workload.carried_bytes(data) for data in stream.sent[:count])
        for stream, count in cut.received.items():
            if stream.source_session not in lineages:
                expected += sum(workload.carried_bytes(data) for data in stream.sent[:count])
    if total != expected:
        raise Violation("I5", f"epoch {manifest.epoch} holds {total} of {expected}")
    truth.rollbacks.totals[manifest.epoch] = total
