"""All judges: one file for each kind of invariant. They compare the product's state with the ghost log.

==================  ===================================================================================================
module              invariants (`docs/design/invariants.md`)
==================  ===================================================================================================
`channel_states`    I1 recorded = in flight, list by list; I2 no orphan; and the recorded local states and mailboxes
`vector_clocks`     I3, from clocks of its own
`reachability`      I4, the theorem of 1985 as a program, on some of the manifests
`conservation`      I5 totals of each manifest, with what went to and came from processes that are gone
`membership`        I7 members, sessions and channels are those of the start
`epochs`            I9 one manifest; I10 numbers grow; I11 one end for everybody; I19 what was acknowledged stays; I20; I21
`durability`        I12 a visible manifest has all its objects; I14 a power cut takes no committed epoch
`collection`        I15 the collector takes nothing of a kept epoch; L6 it takes the others
`history`           I55 the history has each committed turn once, and marks those that were undone
`rot`               I16 damaged objects are noticed before they are used, and named; I14 all others are whole
`offline`           I57 copies, exports, diffs and a recovered ledger have what the cuts had
`scrub`             L11 a later epoch writes damaged state anew
`repeats`           I39 timers in an epoch are due when they were; L6 an idle participant writes nothing
`rollbacks`         I22 to I28: fences, sessions, the epoch, and what each participant was given back
`placement`         I35 each agent of an epoch has one host, under its name; I36 what is refused has no effect
`refusals`          I56 an operator is refused only as the manual lists it
`turns`             I17, I22, I24, I30, I31 with logs of turns: a crash undoes nothing that anybody has seen, and nobody else goes back
`handovers`         I40 a participant that leaves in order takes nothing with it
`shards`            I50 an agent on demand begins once, and moves of its shard lose and double nothing
`sleep`             I51 sleep changes nothing of an agent, and a forgotten one is gone
`parked`            I25 messages of a newer incarnation are kept, and delivered when their receiver is in it
`letters`           I41 no failed message leaves sight; I42 a decision about it that was called durable holds
`calls`             I44 each call is handled once and has one answer; I45 a reply is never taken back
`liveness`          L1, L2, L3 in the healed world; L8 where the newest epoch was damaged
`transcripts`       I5 for conversations: both sides' transcripts, and what is on its way between them
`effects`           I29 an effect is done once, and a state remembers what was done
`outputs`           I22 and I30 at a sink: no dead process writes, no output arrives that could be undone
`orders`            I29 for charges, I19 for acknowledged input, I6; I30 in the end
`chunks`            I12 over time: chunks of all epochs stay where they are
`growth`            L6 for states: what an epoch adds is bounded by what changed
`arrival`           I6 as a receiver sees it: lost, late, twice, spoiled
`memory`            I33 for senders: the sums of what is in flight, and the bound for outside input
==================  ===================================================================================================

Workloads call the last eight. The ghost log itself finds I6 (no gap, repeat or swap at a receiver), I20 (the highest term is obeyed) and I22.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from protocol.epochs.digests import EPOCHS_PREFIX, epoch_of_key
from protocol.epochs.documents import decode_manifest
from protocol.epochs.tombstones import decode_tombstone
from protocol.errors import StoreError
from simulations.oracles.busy import BusyOracle
from simulations.oracles.cuts.channel_states import check_channel_states
from simulations.oracles.cuts.conservation import check_conservation
from simulations.oracles.cuts.membership import check_membership
from simulations.oracles.cuts.reachability import check_reachable
from simulations.oracles.cuts.vector_clocks import check_vector_clocks
from simulations.oracles.epochs import EpochHistory
from simulations.oracles.judgement import Judgement, SeenObjects
from simulations.oracles.recovery.handovers import running
from simulations.oracles.stored.collection import CollectionOracle
from simulations.oracles.stored.durability import VERIFIED_EVERY, check_durable, check_verified
from simulations.oracles.stored.history import TurnHistory
from simulations.oracles.stored.repeats import Repeats
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorLife


class Oracles:
    """All judges of one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.history = EpochHistory(cluster)
        self.turns = TurnHistory(cluster)
        self.busy = BusyOracle(cluster)
        self.collection = CollectionOracle(cluster)
        cluster.store.collected = self.collection.changed
        self._view = cluster.store.meant
        self._seen = SeenObjects(self._view)
        self._repeats = Repeats(cluster)
        self.judged = 0
        """How many manifests were judged."""
        self.recorded_messages = 0
        """In-flight messages in them."""

    def object_visible(self, key: str, data: bytes) -> None:
        """An object has become visible in the store."""
        if not key.startswith(EPOCHS_PREFIX):
            return
        epoch = epoch_of_key(key)
        if epoch is None:
            return
        if decode_tombstone(data) is not None:
            self.history.tombstone_visible(int(epoch))
            return
        self.judged += 1
        self.history.manifest_visible(int(epoch), data)
        try:
            self._judge(int(epoch), key, data)
        except StoreError as error:
            raise Violation("I12", f"epoch {epoch} is visible and cannot be read: {error}") from error

    def _judge(self, epoch: int, key: str, data: bytes) -> None:
        cluster = self._cluster
        whole = self._seen.manifest(decode_manifest(data, name=key))
        manifest = running(whole)
        reader = Judgement(self._view, manifest, self._seen)
        check_membership(self.history.started[epoch], manifest)
        self.recorded_messages += check_channel_states(cluster.ghost, reader, cluster.workload.forms)
        check_vector_clocks(cluster.ghost, manifest)
        check_conservation(cluster, reader)
        if cluster.options.deploys:
            cluster.handovers.judge(whole)
        if self.judged & (self.judged - 1) == 0:
            # It goes over the whole past, so it runs only for the 1st, 2nd, 4th, 8th manifest and so on.
            check_reachable(cluster, reader)
        check_durable(cluster, reader)
        self._repeats.judge(reader)
        if self.judged % VERIFIED_EVERY == 1:
            check_verified(cluster, epoch, data, deep=cluster.options.deep)
        cluster.workload.judge(cluster, reader)

    def entry_applied(self, coordinator: CoordinatorLife, command: dict[str, Any], result: dict[str, Any]) -> None:
        """A replica has applied an entry."""
        self.history.entry_applied(coordinator, command, result)
        if command["kind"] == "rollback" and result.get("outcome") == "begun":
            self.turns.began_from[command["incarnation"]] = command["epoch"]
        if self._cluster.options.collects and command["kind"] in {"commit", "retire"}:
            self.collection.entry_applied(coordinator.ledger)

    def told(self, name: str, epoch: int, how: str) -> None:
        """A participant was told how an epoch ended."""
        self.history.told(name, epoch, how)
