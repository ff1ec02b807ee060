"""The retention oracle: checks that retained epochs stay intact, and that everything else is eventually deleted.

It learns which objects each epoch references from the simulated writers, independently of the garbage collector. A
`Part` is one writer's share of an epoch, and a pack is a file of chunks. An epoch is *retired* when the ledger releases
it for deletion. Ids such as I12 (safety) and L6 (liveness) name the checked invariants.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import pack_key, snapshot_key
from protocol.epochs.packs import ChunkReader, PackReader, is_pack
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.errors import SnapshotError
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger import Ledger
    from protocol.ports import ObjectStore
    from simulations.components.retention.writers import Part

HOUR = 3_600_000_000_000


class RetentionOracle:
    """The oracle of one run."""

    def __init__(self, ledger: Ledger, objects: dict[str, bytes]) -> None:
        self._state = ledger.state
        self._objects = objects
        self._lineage = ledger.lineage
        self.parts: dict[int, list[Part]] = {}
        """Epoch -> its writers' parts, for committed epochs that are not retired."""
        self.keys: dict[int, set[str]] = {}
        self._started: dict[int, int] = {}

    def committed(self, epoch: int, parts: list[Part], own: Iterable[str]) -> None:
        """I12: every object of a committed epoch exists. `own` holds the keys of its manifest and member table."""
        self.parts[epoch], self._started[epoch] = parts, self._state.epochs[epoch].started_at
        packs = (pack_key(ref.pack) for part in parts for ref in part.refs)
        self.keys[epoch] = {*own, *(snapshot_key(name) for part in parts for name in part.objects), *packs}
        self.check_intact(epoch, "I12")

    def changed(self, key: str) -> None:
        """I15: a delete or repack harms no epoch that the ledger keeps."""
        for epoch, keys in self.keys.items():
            if key in keys:
                self.check_intact(epoch, "I15")

    def check_intact(self, epoch: int, invariant: str) -> None:
        """Check that the store still holds every value that the epoch's writers saved."""
        if epoch not in self.parts:
            raise Violation(invariant, f"epoch {epoch} is used after it was retired")
        if missing := self.keys[epoch] - self._objects.keys():
            raise Violation(invariant, f"epoch {epoch} has lost {min(missing)}")
        packs: dict[str, PackReader] = {}
        for part in self.parts[epoch]:
            for ref, value in zip(part.refs, part.values, strict=True):
                data = self._objects[pack_key(ref.pack)]
                if ref.pack not in packs and is_pack(data, ref.pack):
                    packs[ref.pack] = PackReader.from_bytes(data)
                if ref.digest not in packs.get(ref.pack, ()) or value not in data:
                    raise Violation(invariant, f"epoch {epoch} has lost chunk {ref.digest}")

    def reads_right(self, epoch: int, store: ObjectStore) -> bool:
        """I16: the real readers return the saved values or raise an error. Return False if they raise."""
        try:
            stored = StoredEpoch(store, read_outline(store, epoch, expected=self._state.epochs[epoch].manifest))
            reader = ChunkReader(store)
            for name, part in zip(stored.rows, self.parts[epoch], strict=True):
                values = tuple(reader.read(ref) for agent in stored.snapshot(name).agents for ref in agent.mailbox)
                if values != part.values:
                    raise Violation("I16", f"epoch {epoch} returns values that {name} did not save")
        except SnapshotError:
            return False
        return True

    def _promised(self) -> set[int]:
        rules = self._state.retention_in_force
        epochs = sorted(self.parts)
        promised = {
            *epochs[-max(2, rules.keep_last) :],
            *(savepoint.epoch for savepoint in self._state.savepoints.values()),
        }
        for count, length in ((rules.keep_hourly, HOUR), (rules.keep_daily, 24 * HOUR)):
            last_of = {self._started[epoch] // length: epoch for epoch in epochs}
            promised.update(sorted(last_of.values(), reverse=True)[:count])
        # An epoch with identical snapshots is no fallback after corruption, so the newest different one is kept too.
        ancestors = [epoch for epoch in epochs if self._lineage.descends_from(epoch)]
        names = {epoch: [part.snapshot for part in self.parts[epoch]] for epoch in ancestors}
        promised.update([epoch for epoch in ancestors if names[epoch] != names[ancestors[-1]]][-1:])
        since = max(self._started.values(), default=0) - rules.keep_within_ms * 1_000_000
        return promised | {epoch for epoch in epochs if self._started[epoch] > since}

    def retired(self) -> None:
        """I14: the ledger keeps what the rules promise."""
        promised = self._promised()
        for epoch in list(self.parts):
            record = self._state.epochs.get(epoch)
            if record is None or record.retired:
                if epoch in promised:
                    raise Violation("I14", f"epoch {epoch} was retired in violation of {self._state.retention}")
                del self.parts[epoch], self.keys[epoch], self._started[epoch]

    def check_epoch_count(self, spare: int) -> None:
        """L6: the store holds at most `spare` more manifests than the retention rules require."""
        stored = sum(key.startswith("epochs/") for key in self._objects)
        if stored > len(self._promised()) + spare:
            raise LivenessViolation("L6", f"{stored} epochs are stored, and the rules keep {len(self._promised())}")

    def check_no_garbage(self) -> None:
        """I14 and L6: the store holds the kept epochs, nothing else, and no pack that is mostly dead."""
        self.check_epoch_count(0)
        live: dict[str, set[str]] = {}
        for epoch, parts in self.parts.items():
            self.check_intact(epoch, "I14")
            for ref in (ref for part in parts for ref in part.refs):
                live.setdefault(pack_key(ref.pack), set()).add(ref.digest)
        if garbage := set(self._objects).difference(*self.keys.values()):
            raise LivenessViolation("L6", f"{min(garbage)} is unreferenced but was not deleted")
        for key, chunks in live.items():
            if len(PackReader.from_bytes(self._objects[key]).entries) >= 3 * len(chunks) + 2:
                raise LivenessViolation("L6", f"{key} is mostly garbage but was not repacked")
