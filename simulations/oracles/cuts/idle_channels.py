"""I60: the leader calls a channel idle only if its sender has recorded, and all that was sent before has arrived.

This is judged when the word arrives, so also in epochs that never commit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.control.messages import AwaitMarkers
    from simulations.cluster.participant import ParticipantLife


def check_idle(life: ParticipantLife, word: AwaitMarkers) -> None:
    """Judge what a participant is told."""
    cuts, topology = life.cluster.ghost.cuts, life.machine.topology
    own = cuts.get((word.session, word.epoch))
    if own is None or topology is None or own.topology != topology.version or life.ghost.superseded:
        return
    for member in topology.members:
        stream = life.ghost.incoming.get(member.id)
        if stream is None or member.id in word.sources:
            continue
        cut = cuts.get((member.session, word.epoch))
        if cut is None:
            raise Violation("I60", f"epoch {word.epoch}, {stream}: called idle before its sender has recorded")
        sent = cut.sent.get(stream, 0)
        if stream.delivered < sent:
            raise Violation("I60", f"epoch {word.epoch}, {stream}: called idle, {stream.delivered} of {sent} arrived")
        life.cluster.probes.hit("cut.idle_not_empty" if own.received.get(stream, 0) < sent else "cut.idle_channel")
