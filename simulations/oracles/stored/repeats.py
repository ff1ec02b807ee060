"""Checks local snapshots that an idle participant reuses in later epochs.

* I39: an epoch gives each timer's correct due time, however old the reused snapshot is.
* L6: a participant at which nothing has happened writes nothing.

The oracles in `simulations.oracles.cuts` check the snapshots' state and messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.epochs.manifest import LAYERED
from protocol.limits import CONCURRENT_EPOCHS_MAX
from simulations.oracles.cuts.channel_states import cuts_of
from simulations.world.event_queue import MS
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.epochs.manifest import LocalSnapshot
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.cached_reader import CachedEpochReader
    from simulations.oracles.ground_truth import RecordedCut

OFF_NS_MAX: Final = 500 * MS


class Repeats:
    """Compares each participant's local snapshot with its previous one."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._last: dict[str, tuple[int, LocalSnapshot, RecordedCut]] = {}

    def check(self, reader: CachedEpochReader) -> None:
        """Check one manifest. Raises `Violation`."""
        cluster = self._cluster
        epoch = reader.manifest.epoch
        cuts = cuts_of(cluster.truth, reader.manifest)
        if reader.manifest.table:
            cluster.probes.hit("manifest.member_table")
        for row in reader.manifest.members:
            snapshot = reader.snapshot(row.participant)
            cut = cuts[row.participant]
            _check_timers(reader, cut)
            if len(reader.seen.keys_of(row.snapshot)) > 1:
                cluster.probes.hit("snapshot.of_layers")
            if snapshot.epoch < epoch:
                cluster.probes.hit("snapshot.repeated")
            elif self._nothing_happened(snapshot, cut):
                raise Violation("L6", f"epoch {epoch}: {row.participant} was idle but wrote a new snapshot")
            self._last[row.participant] = epoch, snapshot, cut

    def _nothing_happened(self, snapshot: LocalSnapshot, cut: RecordedCut) -> bool:
        epoch, old, old_cut = self._last.get(snapshot.participant, (-1, snapshot, cut))
        states = self._cluster.oracles.history.states
        # A new snapshot is allowed after an aborted epoch or corruption, when clocks differ, and at shutdown.
        failed = any(states.get(number) == "aborted" for number in range(epoch - CONCURRENT_EPOCHS_MAX, epoch))
        failed = failed or self._cluster.store.spoiled.affects_epochs() or bool(self._cluster.store.spoiled.misread)
        if failed or snapshot.format != LAYERED or any(cut.timers.values()) or snapshot.started_at:
            return False
        return (
            cut.since == epoch == snapshot.epoch - 1
            and (old_cut.since == epoch - 1 and not self._cluster.options.deploys)
            and (cut.sent, cut.received) == (old_cut.sent, old_cut.received)
            and not any(channel.messages for channel in (*old.incoming, *snapshot.incoming))
            and [channel.ended for channel in old.outgoing] == [channel.ended for channel in snapshot.outgoing]
            and msgspec.structs.replace(snapshot, epoch=old.epoch, incoming=old.incoming, outgoing=old.outgoing) == old
        )


def _check_timers(reader: CachedEpochReader, cut: RecordedCut) -> None:
    for agent, timers in cut.timers.items():
        for (remaining, _), due in zip(reader.timers(agent) if timers else (), sorted(timers.values()), strict=True):
            if abs(off := remaining - max(0, due - cut.at)) > OFF_NS_MAX:
                raise Violation("I39", f"epoch {reader.manifest.epoch}, {agent}: a timer is off by {off // MS} ms")
