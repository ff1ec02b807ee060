"""Gradually verifies the stored objects of a participant's last epoch, and has damaged ones rewritten.

Epochs are incremental, so one damaged object would corrupt every later epoch, although the state in memory is intact.
A *pack* is a stored file of state chunks. A *sleeper* is an agent whose state is only in the store.

Damage rarely comes alone. So once any is found, here or by a command, all objects whose content is still in memory are
checked at once. Meanwhile no agent is evicted or handed over. An alert lasts until an epoch has replaced what was lost.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from itertools import chain
from typing import TYPE_CHECKING, Final

from participant.machine.events import EpochWanted
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from protocol.control.alerts import DAMAGED_EPOCH, Alert
from protocol.epochs.digests import pack_key, snapshot_key
from protocol.epochs.documents import agent_refs, check_bytes
from protocol.epochs.packs import ChunkReader, is_pack, remember_index
from protocol.errors import ObjectCorrupt, ObjectMissing, SnapshotError
from protocol.limits import (
    PACK_OBJECT_BYTES_MAX,
    SCRUB_AT_REST,
    SCRUB_AT_REST_ON_BUCKET,
    SCRUB_BYTES,
    SCRUB_NS,
    SCRUB_REQUEST_BYTES,
    SNAPSHOT_OBJECT_BYTES_MAX,
)
from protocol.ports import ObjectStore, distant

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator

    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from participant.runtime.shared.core import Core
    from participant.snapshots.capture import Capturer
    from protocol.epochs.manifest import ChunkRef
    from protocol.ids import Epoch

log = logging.getLogger("cleancut.participant.capture")

_DAMAGE: Final = (ObjectCorrupt, ObjectMissing)
STORE_SECONDS_MAX: Final = 60.0
"""The read timeout. A hung read, as on a lost mount, must not stop scrubbing forever."""

_ASK_AGAIN_NS: Final = 2 * 10**9
"""How soon a repair is tried again. Its epoch may have failed, and the policy may start no other."""


async def _read[T](work: Callable[..., T], *arguments: object) -> T:
    async with asyncio.timeout(STORE_SECONDS_MAX):
        return await in_thread(work, *arguments)


class Scrubber(Part):
    """Works in rounds. A round reads the local snapshot with all its layers, and the next few packs."""

    def __init__(
        self, core: Core, *, scheduler: TurnScheduler, epoch_writer: EpochWriter, sleepers: Sleepers, store: ObjectStore
    ) -> None:
        self._core = core
        self._scheduler = scheduler
        self._epoch_writer = epoch_writer
        self._sleepers = sleepers
        self._store = store
        self._due: int | None = core.clock.now() + SCRUB_NS
        """When the next round is due, or None during a round."""
        self._last_pack = ""
        """Packs are read in the order of their digests."""
        self._unused: set[str] = set()
        """Missing or damaged packs that only old records in sleeper files name."""
        self._alarmed = False
        """The last round has found damage, or has failed."""
        self._suspects: set[str] | None = None
        """Packs to include in the next immediate check; None: none is due."""
        self._damage = ""
        """What was found last."""
        self._shows_alert = False
        self._asked_at = 0
        self.report_alerts: Callable[[], None] = lambda: None
        """Sends a heartbeat now."""
        self.rounds = 0

    def committed(self, epoch: Epoch) -> None:
        del epoch
        self._begin(0)
        if self._shows_alert and not self._is_unrepaired:
            self._shows_alert = False
            self._core.clock.call_at(self._core.clock.now(), self.report_alerts)  # after all parts know of the commit

    def alerts(self) -> Iterator[Alert]:
        if self._is_unrepaired:
            self._shows_alert = True
            yield Alert(kind=DAMAGED_EPOCH, detail=self._damage)

    @property
    def _is_unrepaired(self) -> bool:
        capturer = self._epoch_writer.capturer
        return capturer.is_checking or capturer.needs_repair

    def damage_reported(self, packs: Iterable[str]) -> None:
        """The leader has learned of damage. That takes a new epoch in any case, since it may be in the manifest."""
        self._damage = "a check of the store has found damage"
        self._epoch_writer.capturer.note_damage()
        self._check_now(packs)

    def read_failed(self, packs: Iterable[str]) -> None:
        """One of these packs is missing or corrupt."""
        suspects = set(packs)
        if suspects.isdisjoint(self._epoch_writer.capturer.damaged_packs):
            self._damage = "a stored object cannot be read"
            self._check_now(suspects)

    def statistics(self) -> dict[str, int]:
        return {"scrub_rounds": self.rounds}

    def poll(self) -> None:
        """Call this periodically. An idle cluster commits no epochs, but its objects can still be damaged."""
        if self._scheduler.running:
            if self._core.clock.now() >= self._asked_at + _ASK_AGAIN_NS and self._epoch_writer.capturer.needs_repair:
                self._core.clock.call_at(self._core.clock.now(), self._ask_for_epoch)
            rarely = distant(self._store) is not None and not self._alarmed
            self._begin((SCRUB_AT_REST_ON_BUCKET if rarely else SCRUB_AT_REST) * SCRUB_NS)

    def _begin(self, delay: int) -> None:
        if self._due is not None and self._core.clock.now() >= self._due + delay:
            self._due = None
            self._core.tasks.spawn(self._round(self._epoch_writer.capturer), name="scrub")

    async def _round(self, capturer: Capturer) -> None:
        # Listing the packs takes time per agent record, so with many agents, rounds are longer and less frequent.
        spent = capturer.table_bytes
        self._alarmed = False
        known_damage = capturer.suspect_object, set(capturer.damaged_packs)
        try:
            await self._check_layers(capturer)
            spent += await self._check_packs(capturer, max(SCRUB_BYTES, spent))
        except SnapshotError as error:
            self._alarmed = True
            log.info("the objects of the last epoch were not checked: %s", error)
        except TimeoutError:
            self._alarmed = True
            log.warning(
                "the objects of the last epoch were not checked: the store has not answered in %.0f s",
                STORE_SECONDS_MAX,
            )
        if self._alarmed and known_damage != (capturer.suspect_object, capturer.damaged_packs):
            self._check_now(())
            await self._epoch_writer.checked.wait()
        self.rounds += 1
        self._due = self._core.clock.now() + max(SCRUB_NS, SCRUB_NS * spent // SCRUB_BYTES)

    def _check_now(self, packs: Iterable[str]) -> None:
        self._suspects = {*(self._suspects or ()), *packs}
        self._epoch_writer.capturer.is_checking = True
        if self._epoch_writer.checked.is_set():
            self._epoch_writer.checked.clear()
            self._core.tasks.spawn(self._check_until_done(), name="check stored objects")

    async def _check_until_done(self) -> None:
        self.report_alerts()
        while (suspects := self._suspects) is not None:
            self._suspects = None
            try:
                await self._check_resident(self._epoch_writer.capturer, suspects)
            except (SnapshotError, TimeoutError) as error:
                log.info("the objects of the last epoch were not checked; trying again: %r", error)
                self._check_now(suspects)
                await asyncio.sleep(_ASK_AGAIN_NS / 1e9)
        self._epoch_writer.capturer.is_checking = False
        self._epoch_writer.checked.set()
        self._ask_for_epoch()

    async def _check_resident(self, capturer: Capturer, suspects: set[str]) -> None:
        """Read the suspected packs, and all objects whose content is also in memory."""
        await self._check_layers(capturer)
        users = await self._epoch_writer.in_slices(self._pack_users(capturer))
        resident = self._core.roster.by_id.keys()
        packs = {pack for pack, agents in users.items() if not resident.isdisjoint(agents)}
        for pack in sorted((packs | suspects | capturer.shared_packs()) & users.keys()):
            if pack in suspects or pack not in capturer.damaged_packs:
                await self._check_pack(capturer, pack, users[pack])

    def _pack_users(self, capturer: Capturer) -> Generator[None, None, dict[str, list[str]]]:
        """Like `Capturer.pack_users`, with the agents that were loaded since the last epoch."""
        loaded = [host for host in self._core.roster.hosts if host.loaded is not None]
        users = yield from capturer.pack_users()
        for host in loaded:
            for pack in capturer.packs_of(host):
                users.setdefault(pack, []).append(host.id)
            yield
        return users

    async def _check_layers(self, capturer: Capturer) -> None:
        for name in capturer.snapshot_objects():
            try:
                await _read(self._read_layer, name)
            except _DAMAGE as error:
                if name in capturer.snapshot_objects():  # otherwise it may have been garbage collected
                    capturer.suspect_object = name
                    self._found(capturer, error)
                return

    async def _check_packs(self, capturer: Capturer, budget: int) -> int:
        """Check packs from where the last round has stopped. Return the bytes that count against the budget."""
        users = await self._epoch_writer.in_slices(self._pack_users(capturer))
        capturer.damaged_packs.intersection_update(users)
        self._unused.intersection_update(users)
        packs = sorted(pack for pack, agents in users.items() if agents or pack not in self._unused)
        first = bisect_right(packs, self._last_pack)
        spent = 0
        # An epoch cannot be restored without its sleeper files. So each round begins with one of their packs.
        files = sorted(users.keys() & capturer.file_packs())
        urgent = [files[self.rounds % len(files)]] if files else []
        for pack in dict.fromkeys(urgent + packs[first:] + packs[:first]):
            if spent >= budget:
                break
            if pack not in urgent:
                self._last_pack = pack
            size = await self._check_pack(capturer, pack, users[pack])
            spent += SCRUB_REQUEST_BYTES if pack in urgent else max(size, SCRUB_REQUEST_BYTES)
        return spent

    async def _check_pack(self, capturer: Capturer, pack: str, agents: list[str]) -> int:
        """Returns the bytes that were read."""
        try:
            size = await _read(self._read_pack, pack)
        except _DAMAGE as error:
            if needed := capturer.avoid(pack, filter(None, map(self._core.roster.get, agents))):
                self._found(capturer, error)
            if await self._check_sleepers(capturer, pack, agents, error):
                self._alarmed = True
                self._damage = str(error)
            elif not (needed or agents):
                self._unused.add(pack)
            return 0
        capturer.damaged_packs.discard(pack)
        return size

    def _found(self, capturer: Capturer, error: SnapshotError) -> None:
        capturer.note_damage()
        self._damage = str(error)
        if self._is_current(capturer):
            self._alarmed = True
            log.warning(
                "%s; the next epoch will rewrite its content. `cleancut store check` lists the affected epochs",
                error,
            )

    def _ask_for_epoch(self) -> None:
        capturer = self._epoch_writer.capturer
        is_under_way = bool(capturer.open_epochs) and capturer.clock.generation > capturer.damaged_through
        if self._scheduler.running and capturer.needs_repair and not is_under_way:
            self._asked_at = self._core.clock.now()
            self._core.feed(EpochWanted(reason="an object of the last epoch is damaged"))

    async def _check_sleepers(self, capturer: Capturer, pack: str, agents: list[str], error: SnapshotError) -> bool:
        """Report sleeping agents whose only copy is damaged. Returns whether any sleeping agent needs the pack."""
        refs = await self._epoch_writer.in_slices(self._refs_of_sleepers(pack, agents))
        affected = await _read(self._unreadable, pack, refs) if refs else []
        if affected and self._is_current(capturer):
            log.error(
                "%s; sleeping agents whose state it holds: %d, such as %s. "
                "Restore it with `cleancut store copy BACKUP STORE --repair`",
                error,
                len(affected),
                affected[0],
            )
            self._sleepers.show_damaged(affected)
        return bool(refs)

    def _refs_of_sleepers(self, pack: str, agents: list[str]) -> Generator[None, None, dict[str, list[ChunkRef]]]:
        sleepers = self._sleepers
        refs_by_agent = {}
        filed = sleepers.asleep.filed
        for record in chain(
            (sleepers.record(agent) for agent in agents if agent in sleepers.asleep),
            *(filed.records_in(view) for view in filed.views if pack in view.file.packs()),
        ):
            if record is not None and (refs := [ref for ref in agent_refs(record) if ref.pack == pack]):
                refs_by_agent[record.id] = refs
            yield
        return refs_by_agent

    def _is_current(self, capturer: Capturer) -> bool:
        """False after a rollback, and while one is in progress."""
        return capturer is self._epoch_writer.capturer and self._scheduler.running

    # --- in a thread --------------------------------------------------------------------------------------------------

    def _read_layer(self, name: str) -> None:
        key = snapshot_key(name)
        check_bytes(self._store.get(key, size_max=SNAPSHOT_OBJECT_BYTES_MAX), name, key)

    def _read_pack(self, name: str) -> int:
        key = pack_key(name)
        data = self._store.get(key, size_max=PACK_OBJECT_BYTES_MAX)
        if not is_pack(data, name):
            raise ObjectCorrupt("get", key, "its content does not match its checksum")
        remember_index(self._store, name, data)
        return len(data)

    def _unreadable(self, pack: str, refs: dict[str, list[ChunkRef]]) -> list[str]:
        reader = ChunkReader(self._store)
        affected = []
        try:
            reader.pack(pack)
        except _DAMAGE:
            return list(refs)
        for agent, chunks in refs.items():
            try:
                for ref in chunks:
                    reader.read(ref)
            except _DAMAGE:
                affected.append(agent)
        return affected
