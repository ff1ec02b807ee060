"""Checks the channels that the leader declares idle, which need no marker (invariant I60).

A channel is idle only if its sender has taken its cut and everything sent before that cut has arrived. The check runs
when the leader's `AwaitMarkers` arrives, so it also covers epochs that never commit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.control.messages import AwaitMarkers
    from simulations.cluster.participant import ParticipantProcess


def check_idle(process: ParticipantProcess, message: AwaitMarkers) -> None:
    """Check each incoming channel that the leader's message omits and thereby declares idle."""
    cuts = process.cluster.truth.cuts
    topology = process.machine.topology
    own_cut = cuts.get((message.session, message.epoch))
    if own_cut is None or topology is None or own_cut.topology != topology.version or process.truth.superseded:
        return
    for member in topology.members:
        stream = process.truth.incoming.get(member.id)
        if stream is None or member.id in message.sources:
            continue
        cut = cuts.get((member.session, message.epoch))
        if cut is None:
            raise Violation("I60", f"epoch {message.epoch}, {stream}: called idle before its sender has recorded")
        sent = cut.sent.get(stream, 0)
        if stream.delivered < sent:
            raise Violation(
                "I60", f"epoch {message.epoch}, {stream}: called idle, {stream.delivered} of {sent} arrived"
            )
        process.cluster.probes.hit(
            "cut.idle_not_empty" if own_cut.received.get(stream, 0) < sent else "cut.idle_channel"
        )
