"""An object store in virtual time. Its puts are create-only; they may fail, hang, or succeed without an answer.

There are two kinds:
  * *Remote*: visible objects are durable. A put continues after its process dies, and one that timed out may arrive
    seconds later.
  * *Disk*: the production filesystem store on a `SimulatedDisk`. Each process has its own store instance, and all share
    one folder. Visible objects may not be durable yet. Calls can fail midway, a process can die between any two system
    calls, and only synced data is sure to survive a power cut.

Objects can be corrupted ("rot") on write, at rest or on read; see `simulations.world.storage.store_rot`.
"""

from __future__ import annotations

import errno
import logging
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from protocol.epochs.digests import (
    EPOCHS_PREFIX,
    FORMAT_KEY,
    HISTORY_PREFIX,
    PACKS_PREFIX,
    SNAPSHOTS_PREFIX,
    digest,
    pack_key,
)
from protocol.errors import ObjectConflict, ObjectMissing, StoreError
from protocol.ids import IDENTITY_CHARS
from protocol.ports import PutResult
from protocol.storage import ensure_format
from protocol.storage.filesystem import FilesystemStore
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream
from simulations.world.storage.store_disk import SimulatedDisk
from simulations.world.storage.store_rot import (
    DAMAGE_KINDS,
    DamagedObjects,
    FaultyReader,
    LostDeletes,
    StaleListing,
    damaged,
)
from simulations.world.storage.store_view import OpenMemory, StoreView

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from protocol.ids import ClusterName
    from protocol.ports import ObjectStore
    from simulations.options import Options
    from simulations.world.event_queue import World
    from simulations.world.probes import Probes

STRAGGLERS: Final = 16
"""One in this many operations takes up to 30 times longer, so that objects become durable in any order."""
OPERATION_NS_MAX: Final = 5 * SECOND
"""Maximum duration of a call. It is below the drivers' default timeouts; their own tests cover longer hangs."""
SLOW: Final = 40
"""Slowdown factor during the ``store-slow`` fault."""
# Repairs are counted as probes, so their warnings are not needed.
logging.getLogger("protocol.storage.repair").addHandler(logging.NullHandler())
TRANSIENT_ERRORS: Final = ("429 Too Many Requests", "503 Slow Down", "500 Internal Error")
"""Errors of a remote store that refuses an operation."""
OLDER_MAX: Final = 8
"""How many older objects are candidates when one object's blocks turn up in another one."""
_ROOT: Final = "/store"


def seeded_identity(seed: int, cluster: str) -> str:
    """Return the deterministic cluster identity for a new store."""
    return blake3(f"identity {seed} {cluster}".encode()).hexdigest(length=IDENTITY_CHARS // 2)


class DiedInPut(BaseException):
    """The process was killed between two system calls."""


class SimulatedStore:
    """The store that all processes of a world share.

    Attributes:
        put_seen: Called when an object becomes visible.
        crash: Called with the process that dies in the middle of a put.
    """

    def __init__(self, world: World, options: Options, cluster: ClusterName, probes: Probes) -> None:
        self._world = world
        self._options = options
        self.probes = self._probes = probes
        self._cluster = cluster
        self._random = stream(options.seed, "store")
        self._disk_random = stream(options.seed, "disk")
        self.put_seen: Callable[[str, bytes], None] | None = None
        self.crash: Callable[[str], None] | None = None
        self.fail = 0
        self.unheard = 0
        """Probabilities, per 1,000, that an operation fails, and that a put succeeds but its response is lost."""
        self.busy = 0
        """Probability, per 1,000, of a transient error (429, 503, 500)."""
        self.hang = 0
        """Probability, per 1,000, that a request times out, and takes effect later or never."""
        self.lose_delete = 0
        """Probability, per 1,000, that a delete or replace is acknowledged but not applied."""
        self.rot_upload = self.rot_manifest = self.rot_read = 0
        """Probabilities, per 1,000, of corruption in any write, in a manifest write, and in a read."""
        self.fsync_fails = 0
        self.die_in_put = 0
        """Probabilities, per 1,000, that a sync fails, and that the process dies during a put (disk only)."""
        self.down: set[str] = set()
        """Processes that cannot reach the store; "" stands for all. Only looked up, never iterated."""
        self.slow = 0
        self._seen: dict[str, int] = {}
        """Key of each object that was ever visible -> since when."""
        self.spoiled = DamagedObjects()
        self.removed: dict[str, bytes] = {}
        """Previous contents of objects that the collector deleted or repacked.

        `as_written` and `image` still show them.
        """
        self.collected: Callable[[str], None] = lambda _: None
        self._rot_random = stream(options.seed, "rot")
        self._memory = OpenMemory(cluster)
        self._disk: SimulatedDisk | None = None
        self._stores: dict[str, FilesystemStore] = {}
        if options.disk:
            self._disk = SimulatedDisk()
            store = FilesystemStore(_ROOT, cluster, system=self._disk)
            store.check_openable(writable=True)
            self.identity = ensure_format(store, cluster, mint=lambda: seeded_identity(options.seed, cluster))
        else:
            self.identity = ensure_format(self._memory, cluster, mint=lambda: seeded_identity(options.seed, cluster))

    def preload(self, objects: Mapping[str, bytes]) -> None:
        """Put objects into a remote store before the run begins."""
        for key, data in objects.items():
            if key != FORMAT_KEY:
                self._memory.put(key, data)
                self._seen[key] = 0

    # --- views for oracles --------------------------------------------------------------------------------------------

    @property
    def objects(self) -> ObjectStore:
        """All objects that are visible now, read without faults."""
        if self._disk is None:
            return self._memory
        return FilesystemStore(_ROOT, self._cluster, system=self._disk.everything())

    def visible(self, key: str) -> bytes | None:
        """Return an object's visible bytes, or None. The same bytes instance is returned until the next write."""
        if self._disk is None:
            return self._memory.find(key)
        return self._disk.find(f"{self._cluster}/{key}")

    def keys(self) -> list[str]:
        """Keys of all objects that are visible now."""
        return list(self._keys(durable=False))

    def durable(self, key: str) -> bytes | None:
        """Return the bytes of an object that are certain to survive a power cut now, or None."""
        if self._disk is None:
            return self._memory.find(key)
        return self._disk.find_durable(f"{self._cluster}/{key}")

    @property
    def now(self) -> StoreView:
        """A live view of all visible objects, as they are."""
        return StoreView(self.visible, lambda: self._keys(durable=False))

    @property
    def as_written(self) -> StoreView:
        """A live view of all objects as they were written, ignoring corruption, for checking an epoch's content."""
        return StoreView(self.visible, lambda: self._keys(durable=False), self.removed, self.spoiled.originals)

    def image(self, also: Mapping[str, bytes] | None = None) -> StoreView:
        """A live view of what a power cut is certain to leave, with damaged objects as they were written.

        Args:
            also: Further objects that the view shows.
        """
        return StoreView(
            self.durable, lambda: self._keys(durable=True), self.removed, self.spoiled.originals, also or {}
        )

    def _keys(self, *, durable: bool) -> Iterable[str]:
        if self._disk is None:
            return self._memory.keys()
        prefix = f"{self._cluster}/"
        return [path.removeprefix(prefix) for path in self._disk.paths(durable=durable) if path.startswith(prefix)]

    def reader(self) -> FaultyReader:
        """The store as a reading process sees it, read errors included."""
        return FaultyReader(self, self.objects, self._rot_random)

    def stale(self, behind_ns: int) -> ObjectStore:
        """Return a view of the store whose listings are `behind_ns` out of date."""
        cutoff = self._world.now - behind_ns
        return StaleListing(self.objects, frozenset(key for key, since in self._seen.items() if since <= cutoff))

    def is_spoiled(self, key: str) -> bool:
        """Whether an object differs from what was written."""
        return self.spoiled.is_spoiled(self.objects, key)

    def older_than(self, key: str) -> list[bytes]:
        """Contents of some other objects of the same kind."""
        folder = key.partition("/")[0]
        others = [other for other in self._seen if other != key and other.partition("/")[0] == folder]
        objects = self.as_written
        contents = []
        for other in others[-OLDER_MAX:]:
            try:
                contents.append(objects.get(other, size_max=1 << 40))
            except StoreError:
                continue
        return contents

    def is_durable(self, key: str) -> bool:
        """Whether this object would survive a power cut intact."""
        data = self.durable(key)
        return data is not None and data == self.visible(key)

    # --- operations ---------------------------------------------------------------------------------------------------

    def delay(self) -> int:
        """How long the next operation takes."""
        base = self._options.store_ns
        took = base // 2 + self._random.below(base + 1)
        if self._random.chance(1, STRAGGLERS):
            took *= 1 + self._random.below(30)
        return min(took * SLOW if self.slow else took, OPERATION_NS_MAX)

    def unreachable(self, who: str) -> bool:
        """Whether `who` cannot reach the store."""
        return "" in self.down or who in self.down

    def injected_error(self, who: str, operation: str, key: str) -> StoreError | None:
        """Return an injected error that fails this operation before it takes effect, or None."""
        if self.unreachable(who):
            self._probes.hit("store.down")
            return StoreError(operation, key, "connection refused", errno_name="ECONNREFUSED")
        if self._options.history_refused and key.startswith(HISTORY_PREFIX):
            self._probes.hit("history.refused")
            return StoreError(operation, key, "injected", errno_name="EACCES")
        if self.fail and self._random.chance(self.fail, 1000):
            name = ("ENOSPC", "EIO", "EACCES")[self._random.below(3)]
            self._probes.hit(f"store.{name}")
            return StoreError(operation, key, "injected", errno_name=name)
        if self.busy and self._random.chance(self.busy, 1000):
            answer = TRANSIENT_ERRORS[self._random.below(3)]
            self._probes.hit(f"store.{answer[:3]}")
            return StoreError(operation, key, answer)
        if self.hang and operation == "get" and self._random.chance(self.hang, 1000):
            self._probes.hit("store.read_timeout")
            return StoreError(operation, key, "no answer", errno_name="ETIMEDOUT", definite=False)
        return None

    def put_plain(self, who: str, key: str, data: bytes) -> PutResult:
        """Put an object now, without delay. The caller provides repair, delays and lost answers.

        Raises:
            StoreError: As `ObjectStore.put`.
            DiedInPut: The process was killed in it.
        """
        spoiled = key in self.spoiled.originals and self.is_spoiled(key)
        try:
            result = self._store_of(who).put(key, data)
        except ObjectConflict:
            raise
        except StoreError:
            self._notify_if_visible(key, data)
            raise
        except DiedInPut:
            self._notify_if_visible(key, data)
            self._probes.hit("disk.died_in_put")
            if self.crash is not None:
                self.crash(who)
            raise
        self._notify_if_visible(key, data)
        if spoiled:
            self._probes.hit("store.repaired")
        rot = max(self.rot_upload, self.rot_manifest if key.startswith(EPOCHS_PREFIX) else 0)
        if result is PutResult.CREATED and rot and self._rot_random.chance(rot, 1000):
            self.spoil(key)
            if self._rot_random.chance(1, 3):  # the put was cut off in the middle
                self._probes.hit("store.timeout_after_success")
                raise StoreError("put", key, "no answer", errno_name="ETIMEDOUT", definite=False)
        return result

    def replace_plain(self, who: str, key: str, data: bytes) -> None:
        """Replace a damaged object, or repack a pack, now; as `put_plain`."""
        if key.startswith(PACKS_PREFIX) and key != pack_key(digest(data)):
            self._collect(who, key, data)
            return
        spoiled = key in self.spoiled.originals and self.is_spoiled(key)
        try:
            self._deleting_store_of(who).replace(key, data)
        except DiedInPut:
            self._probes.hit("disk.died_in_put")
            if self.crash is not None:
                self.crash(who)
            raise
        if spoiled and not self.is_spoiled(key):
            self._probes.hit("store.repaired")

    def delete_plain(self, who: str, key: str) -> None:
        """Delete an object now; as `put_plain`."""
        self._collect(who, key, None)

    def _collect(self, who: str, key: str, repacked: bytes | None) -> None:
        if (before := self.as_written.find(key)) is not None:
            self.removed[key] = before
        try:
            if repacked is None:
                self._deleting_store_of(who).delete(key)
            else:
                self._deleting_store_of(who).replace(key, repacked)
        except DiedInPut:
            if self.crash is not None:
                self.crash(who)
            raise
        finally:
            if repacked is not None and key in self.spoiled.originals and self.visible(key) == repacked:
                self.spoiled.originals[key] = repacked
            # Run the oracle as a separate event: in this thread the driver would mistake a violation for a store error.
            self._world.after(0, self._random, self.collected, key)
        self._probes.hit("collector.deleted" if repacked is None else "collector.repacked")

    def _deleting_store_of(self, who: str) -> ObjectStore:
        store = self._store_of(who)
        return LostDeletes(store, self._delete_lost) if self.lose_delete else store

    def _delete_lost(self) -> bool:
        lost = bool(self._random.chance(self.lose_delete, 1000))
        if lost:
            self._probes.hit("store.delete_lost")
        return lost

    def _notify_if_visible(self, key: str, data: bytes) -> None:
        """Call `put_seen` if the object has become visible, whatever the outcome of its put was."""
        if key in self._seen:
            return
        if self.visible(key) is None:
            return
        self._seen[key] = self._world.now
        if self.put_seen is not None:
            self.put_seen(key, data)

    def _store_of(self, who: str) -> ObjectStore:
        if self._disk is None:
            return self._memory
        store = self._stores.get(who)
        if store is None:
            store = self._stores[who] = FilesystemStore(_ROOT, self._cluster, system=self._disk)
        self._disk.trouble = self._system_trouble
        return store

    def _system_trouble(self, call: str) -> int:
        random = self._disk_random
        if self.die_in_put and random.chance(self.die_in_put, 1000):
            raise DiedInPut
        if self.fsync_fails and call.startswith("sync") and random.chance(self.fsync_fails, 1000):
            self._probes.hit(f"disk.{call}_EIO")
            return errno.EIO
        if self.fsync_fails and call == "write" and random.chance(self.fsync_fails, 1000):
            self._probes.hit("disk.ENOSPC_in_put")
            return errno.ENOSPC
        return 0

    # --- faults -------------------------------------------------------------------------------------------------------

    def rot(self) -> bool:
        """Damage one of the stored objects."""
        keys = list(self._seen)
        random = self._rot_random
        return bool(keys) and self.spoil(keys[random.below(len(keys))])

    def spoil(self, key: str) -> bool:
        """Damage this object in a random way. Return False if it does not exist."""
        assert key != FORMAT_KEY
        random = self._rot_random
        damage = DAMAGE_KINDS[random.below(len(DAMAGE_KINDS))]
        try:
            data = self.objects.get(key, size_max=1 << 40)
        except ObjectMissing:
            return False  # a power cut or an earlier fault has removed it
        self.spoiled.note(key, data)
        wrong = (
            None if damage == "gone" else damaged(random, damage, data, self.older_than(key) if damage == "old" else ())
        )
        if self._disk is None:
            if wrong is None:
                self._memory.delete(key)
            else:
                self._memory.replace_for_test(key, wrong)
        else:
            self._disk.spoil(f"{self._cluster}/{key}", wrong)
        family = {EPOCHS_PREFIX: "manifest", SNAPSHOTS_PREFIX: "snapshot", PACKS_PREFIX: "pack", "history/": "history"}
        prefix = key[: key.index("/") + 1]
        self._probes.hit(f"store.rotten_{family.get(prefix, 'other')}")  # such as the object of a health check
        return True

    def died(self, who: str) -> None:
        """Discard a dead process's store instance, including its caches."""
        self._stores.pop(who, None)

    def power_cut(self) -> bool:
        """The disk loses what was not durable. All processes that used it are dead already."""
        if self._disk is None:
            return False
        self._stores.clear()
        self._disk = self._disk.image(self._disk_random)
        self._probes.hit("disk.power_cut")
        return True

    def heal(self) -> None:
        """End all faults."""
        self.fail = self.unheard = self.slow = self.fsync_fails = self.die_in_put = 0
        self.busy = self.hang = self.lose_delete = self.rot_upload = self.rot_manifest = self.rot_read = 0
        self.down.clear()
