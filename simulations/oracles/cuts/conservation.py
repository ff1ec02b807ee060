"""I5: a total that the workload never changes, such as money, adds up in each cut.

A process (*life*) begins with its share of the total, or with what an epoch gave it. What all processes of an incarnation were given is what
that epoch held (`simulations.oracles.recovery.rollbacks`). Processes that have died are not in the cut. What was sent to them is missing in
it, and what came from them has been added; the ghost log knows both. So::

    states + mailboxes + channel states + unrouted  =  shares of the members
                                                     + taken from strangers - sent to strangers

A sum does not prove that a cut is right. But this judge alone reads the stored values by their meaning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.oracles.cuts.channel_states import cuts_of
from simulations.oracles.cuts.reachability import beginning
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster


def check_conservation(cluster: SimulatedCluster, reader: EpochReader) -> None:
    """Judge one manifest.

    Raises:
        Violation: I5.
    """
    workload, ghost, manifest = cluster.workload, cluster.ghost, reader.manifest
    lines = {ghost.turns.line(member.session, manifest.incarnation) for member in manifest.members}
    found = 0
    for agent in reader.agents():
        found += workload.held(reader.state(agent).fields)
        found += sum(map(workload.carried, reader.mailbox(agent)))
    for channel in manifest.channels:
        found += sum(map(workload.carried, reader.channel(channel.source, channel.target)))
    expected = 0
    for member in manifest.members:
        found += sum(map(workload.carried, reader.unrouted(member.participant)))
        expected += beginning(cluster, ghost.lives[member.session])
    for cut in cuts_of(ghost, manifest).values():
        for stream, count in cut.sent.items():
            if stream.target_session not in lines:
                expected -= sum(workload.carried_bytes(data) for data in stream.sent[:count])
        for stream, count in cut.received.items():
            if stream.source_session not in lines:
                expected += sum(workload.carried_bytes(data) for data in stream.sent[:count])
    if found != expected:
        raise Violation("I5", f"epoch {manifest.epoch} holds {found} of {expected}")
    ghost.rollbacks.totals[manifest.epoch] = found
