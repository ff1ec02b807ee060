"""Checks that all coordinators and participants agree on one history of epochs (I9 to I11, I19 to I21).

An epoch is started, then either aborted, or sealed (its manifest's digest is fixed) and committed. A sealed epoch whose
manifest cannot be written is abandoned by the `forsake` command. Each rollback starts a new incarnation.

The oracle sees every ledger entry that a replica applies and every manifest that becomes visible. The first replica to
apply an entry defines the history, and the others must agree.

Run options: `elsewhere` (agents move between hosts), `refuse` (no automatic fallback from a corrupt epoch).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordinator.leader.ages import epoch_started
from protocol.epochs.digests import digest, manifest_key
from protocol.epochs.documents import decode_manifest
from protocol.epochs.tombstones import decode_tombstone
from protocol.errors import StoreError, UnsupportedVersion
from protocol.snapshot.topology import Topology
from simulations.oracles.cuts.membership import StartedWith
from simulations.oracles.stored.corruption import was_corrupted
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from coordinator.ledger import Ledger
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess

_MAY_FOLLOW: Final = {
    "": ("started",),
    "started": ("started", "sealed", "aborted"),
    "sealed": ("sealed", "committed"),
    "committed": ("committed",),
    "aborted": ("aborted",),
}
DIGEST_EVERY: Final = 64
"""Entries between replica comparisons. Serializing a ledger is much slower than applying an entry."""


class EpochHistory:
    """The history of epochs according to the replicated log."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.applied = 0
        self.term = 0
        """Term of the newest leader whose first entry is applied."""
        self.incarnation = 1
        self.may_skip_numbers = False
        """The ledger was rebuilt, so the next incarnation may skip numbers."""
        self.rebuilt_incarnation = 0
        """The number that `cleancut recover` gave the ledger. It is reported until the rollback begins."""
        self.states: dict[int, str] = {}
        self.started: dict[int, StartedWith] = {}
        self.started_at: dict[int, int] = {}
        self.saw_start: dict[int, set[str]] = {}
        """Epoch -> coordinators that were running when it started. Others need a wall clock to know its age."""
        self.ended_at: dict[int, int] = {}
        self.manifests: dict[int, bytes] = {}
        self.sealed: dict[int, str] = {}
        self.committed = 0
        self.recoverable = 0
        """The newest epoch that the current incarnation has committed or started from."""
        self.rolled_back_epochs: dict[int, None] = {}
        """Committed epochs that a rollback has undone."""
        self.abandoned: dict[int, None] = {}
        """Sealed epochs that ended without a manifest."""
        self.commits = 0
        self.aborts = 0
        self._done: set[tuple[str, int]] = set()
        """Commands that were applied."""
        self._digests: dict[int, str] = {}
        self._results: dict[int, dict[str, Any]] = {}

    def notes_lost(self, coordinator: str, notes: set[str]) -> None:
        """Record that a coordinator crashed while saving these event times, so it must fall back on its wall clock."""
        for epoch, names in self.saw_start.items():
            if epoch_started(epoch) in notes:
                names.discard(coordinator)

    def entry_applied(self, coordinator: CoordinatorProcess, command: dict[str, Any], result: dict[str, Any]) -> None:
        """Check and record the entry at index `coordinator.applied`, which a replica has just applied."""
        index = coordinator.applied
        known = self._results.setdefault(index, result)
        if known is not result and known != result:
            raise Violation("I21", f"entry {index} gave {known} at one replica and {result} at {coordinator.name}")
        if index % DIGEST_EVERY == 0:
            ledger_digest = coordinator.ledger.digest()
            before = self._digests.setdefault(index, ledger_digest)
            if before != ledger_digest:
                raise Violation("I21", f"replicas differ after entry {index}")
        if command["kind"] == "start" and result["ok"] and index > coordinator.entries_at_start:
            self.saw_start.setdefault(int(result["epoch"]), set()).add(coordinator.name)
        if index <= self.applied:
            return
        self.applied = index
        if not result["ok"]:
            return
        term = int(command["term"])
        identity = (str(command["id"][0]), int(command["id"][1]))
        if identity in self._done:
            return  # applied before: the ledger gives the recorded result again, and nothing changes
        self._done.add(identity)
        if term < self.term:
            raise Violation("I20", f"entry {index}, {command['kind']} of term {term}, has an effect; {self.term} leads")
        if command["kind"] == "lead":
            self.term = term
        if self._cluster.options.turns:
            self._cluster.truth.turns.entry_applied(coordinator, command)
        if self._cluster.options.elsewhere:
            self._cluster.placements.entry_applied(coordinator.ledger)
        self._cluster.handovers.entry_applied(coordinator.ledger, command, result)
        if command["kind"] == "forsake":
            self._record_abandoned(coordinator, int(command["epoch"]))
        if command["kind"] in {"start", "seal", "commit", "abort"}:
            self._epoch_changed(coordinator, int(command.get("epoch") or result["epoch"]))
        if command["kind"] in {"reports", "seal"}:
            for outcome in result.get("outcomes", ()):
                number = int(outcome["epoch"])
                if outcome["outcome"] == "accepted" and self.started[number].incarnation != self.incarnation:
                    raise Violation("I22", f"a report for epoch {number} of an older incarnation is accepted")
        if command["kind"] == "rollback" and result.get("outcome") == "begun":
            ended = self.incarnation
            self._rolled_back(int(command["incarnation"]), int(command["epoch"]), command["cause"])
            self._cluster.placements.rolled_back(coordinator.ledger, command, ended)
        for number in result.get("aborted", ()):  # a member was lost, or a rollback began
            self._epoch_changed(coordinator, int(number))

    def recovered(self, ledger: Ledger, *, must_go_on: bool) -> None:
        """Check a ledger that `cleancut recover` rebuilt.

        `must_go_on` means that all participants were members and only coordinator data was lost, so a cluster with turn
        logs needs no rollback.

        Raises:
            Violation: P12, I31.
        """
        cluster = self._cluster
        if ledger.lineage.recovery_epoch != self.recoverable:
            raise Violation("P12", f"recovery uses epoch {ledger.lineage.recovery_epoch} instead of {self.recoverable}")
        if must_go_on and cluster.options.turns and ledger.state.incarnation != self.incarnation:
            raise Violation("I31", "`cleancut recover` rolls the cluster back although all logs are intact")
        for number in [number for number, state in self.states.items() if state == "started"]:
            self.states[number] = "aborted"
            self.ended_at[number] = cluster.world.now
        self.may_skip_numbers = True
        self.rebuilt_incarnation = ledger.state.incarnation
        cluster.truth.turns.may_roll_back |= not must_go_on

    def _rolled_back(self, incarnation: int, epoch: int, cause: str) -> None:
        leaps = self.may_skip_numbers
        self.may_skip_numbers = False
        if incarnation <= self.incarnation or (incarnation != self.incarnation + 1 and not leaps):
            raise Violation("I10", f"incarnation {incarnation} begins after {self.incarnation}")
        self.incarnation = incarnation
        if incarnation > 2 and not self._cluster.truth.rollbacks.has_begun(incarnation - 1):
            self._cluster.probes.hit("restore.second_failure")
        if self._cluster.options.turns:
            self._cluster.truth.turns.rolled_back(incarnation, cause)
        newest = self.recoverable
        self.recoverable = epoch
        if epoch in self.rolled_back_epochs:
            raise Violation("I31", f"incarnation {incarnation} rolls back to epoch {epoch}, which was given up before")
        after = [number for number, state in self.states.items() if number > epoch and state == "committed"]
        skipped = [number for number in after if number <= newest and number not in self.rolled_back_epochs]
        self.rolled_back_epochs.update(dict.fromkeys(after))
        if epoch == newest or self._cluster.operator.has_named(epoch, cause):
            return
        if self._cluster.options.refuse:
            raise Violation(
                "I31",
                f"incarnation {incarnation} rolls back to epoch {epoch}, against the policy; {newest} is committed",
            )
        # Retention may have removed older epochs, but only damage excuses skipping the newest one.
        removed = self._cluster.oracles.collection.retired - {newest}
        kept = [number for number in skipped if number not in removed]
        if epoch > newest or not all(was_corrupted(self._cluster, number) for number in kept):
            raise Violation("I31", f"incarnation {incarnation} rolls back to epoch {epoch}; {newest} is committed")
        self._cluster.probes.hit("restore.older_epoch")

    def _record_abandoned(self, coordinator: CoordinatorProcess, number: int) -> None:
        """Check that an abandoned epoch was sealed and has a durable tombstone in place of its manifest."""
        record = coordinator.ledger.epochs.get(number)
        if self.states.get(number) != "sealed" or record is None or record.state != "aborted":
            raise Violation("I11", f"epoch {number} is {self.states.get(number)} and abandoned")
        store = self._cluster.store
        key = manifest_key(number)
        if key not in store.spoiled.originals:
            stored = store.durable(key)
            if number in self.manifests:
                raise Violation("I11", f"epoch {number} is abandoned, and its manifest has been visible")
            if stored is None or decode_tombstone(stored) is None:
                raise Violation("I12", f"epoch {number} is abandoned, and its manifest can still come")
        abort = record.abort
        if abort is None or not (abort.cause and abort.phase):
            raise Violation("P4", f"epoch {number} is abandoned without phase and cause")
        without_cause = abort.phase == "manifest" and number not in self._cluster.rotten_reads
        if without_cause and "was abandoned" not in abort.cause and not _is_of_later_format(store.durable(key)):
            raise Violation("P4", f"epoch {number} is abandoned although all that was read is right: {abort.cause}")
        self.states[number] = "aborted"
        self.abandoned[number] = None
        self.aborts += 1
        self.ended_at[number] = self._cluster.world.now
        self._cluster.probes.hit("epoch.forsaken")

    def tombstone_visible(self, number: int) -> None:
        """Check that a tombstone is written only for a sealed epoch."""
        if self.states.get(number) != "sealed":
            raise Violation("I11", f"the key of epoch {number} is taken; it is {self.states.get(number)}")

    def check_abandoned(self) -> None:
        """At the end of a run, check that no abandoned epoch has a manifest.

        Raises:
            Violation: I11.
        """
        for number in self.abandoned:
            data = self._cluster.store.visible(manifest_key(number))
            if data is not None and digest(data) == self.sealed[number]:
                raise Violation("I11", f"epoch {number} was abandoned and has a manifest")

    def check_replicas(self) -> None:
        """At the end of a run, check that replicas at the same log index are identical.

        Raises:
            Violation: I21.
        """
        digests: dict[int, str] = {}
        for coordinator in self._cluster.log.processes.values():
            if coordinator.alive:
                ledger_digest = coordinator.ledger.digest()
                if digests.setdefault(coordinator.applied, ledger_digest) != ledger_digest:
                    raise Violation("I21", f"replicas differ after entry {coordinator.applied}")

    def _epoch_changed(self, coordinator: CoordinatorProcess, number: int) -> None:
        ledger = coordinator.ledger
        record = ledger.epochs.get(number)
        if record is None:
            raise Violation("I10", f"epoch {number} is unknown right after an entry about it")
        before = self.states.get(number, "")
        if record.state not in _MAY_FOLLOW[before]:
            raise Violation("I11", f"epoch {number} was {before or 'unknown'} and is {record.state}")
        now = self._cluster.world.now
        if not before:
            if number <= max(self.states, default=0):
                raise Violation("I10", f"epoch {number} starts after {max(self.states)}")
            self._note_start(coordinator, number, now)
        self.states[number] = record.state
        if record.state == "sealed" and before == "started":
            self.sealed[number] = record.manifest
            for name, member in record.members.items():
                if not member.snapshot:  # the next leader could not make the manifest again
                    raise Violation("I8", f"epoch {number} is sealed, and the ledger lacks the report of {name}")
        if record.state == "committed" and before == "sealed":
            self._committed(number, record.manifest, now)
        if record.state == "aborted" and before == "started":
            self.aborts += 1
            self.ended_at[number] = now
            if sum(1 for member in record.members.values() if member.snapshot) * 2 >= len(record.members):
                self._cluster.probes.hit("epoch.aborted_after_half")
            if record.abort is None or not (record.abort.cause and record.abort.phase):
                raise Violation("P4", f"epoch {number} is aborted without phase and cause")
            late = record.abort.cause.startswith("deadline of")
            if record.abort.phase == "assemble" and not late and number not in self._cluster.rotten_reads:
                # Everything was read as it was written. So if this cut is refused, the product has a bug.
                raise Violation("P1", f"the assembler refuses epoch {number}: {record.abort.cause}")

    def _note_start(self, coordinator: CoordinatorProcess, number: int, now: int) -> None:
        topology_record = coordinator.ledger.state.topology
        members = topology_record.members
        topology = Topology(topology_record.version, members)  # type: ignore[arg-type]
        self.started[number] = StartedWith(
            topology=topology_record.version,
            incarnation=coordinator.ledger.state.incarnation,
            sessions={member.id: member.session for member in members},
            agents={member.id: tuple(sorted(member.agents)) for member in members},
            channels=tuple((str(channel.source), str(channel.target)) for channel in topology.channels()),
        )
        self.started_at[number] = now

    def _committed(self, number: int, manifest: str, now: int) -> None:
        if number <= self.committed:
            raise Violation("I10", f"epoch {number} is committed after {self.committed}")
        self.committed = self.recoverable = number
        self.commits += 1
        self.ended_at[number] = now
        if self.sealed.get(number) != manifest:
            raise Violation(
                "I9", f"epoch {number} was sealed with {self.sealed.get(number)}, committed with {manifest}"
            )
        key = manifest_key(number)
        if key not in self._cluster.store.spoiled.originals and not self._cluster.store.is_durable(key):
            raise Violation("I12", f"epoch {number} is committed and its manifest would not survive a power cut")

    def manifest_visible(self, number: int, data: bytes) -> None:
        """Check that a newly visible manifest is the one that was sealed."""
        if self.manifests.setdefault(number, data) != data:
            raise Violation("I9", f"two manifests of epoch {number}")
        sealed = self.sealed.get(number)
        if sealed is None:
            raise Violation("I9", f"the manifest of epoch {number} is visible and no entry has sealed it")
        if number in self.abandoned:
            raise Violation("I11", f"the manifest of epoch {number} is visible, which was abandoned")
        if sealed != digest(data):
            raise Violation("I9", f"epoch {number} is sealed with {sealed}, its manifest is {digest(data)}")

    def outcome_reported(self, name: str, number: int, outcome: str) -> None:
        """Check the epoch outcome that was reported to a participant."""
        if self.states.get(number) != outcome:
            raise Violation("I11", f"{name} was told that epoch {number} is {outcome}; it is {self.states.get(number)}")


def _is_of_later_format(data: bytes | None) -> bool:
    """Whether an object claims a newer format. A flipped bit can cause this, and it need not be seen as corruption."""
    try:
        decode_manifest(data or b"")
    except UnsupportedVersion:
        return True
    except StoreError:
        pass  # damaged, or a tombstone
    return False
