"""The audit: orders and refusals, kept in the store, so that they outlive any coordinator and need no quorum.

* An order is one object. It is written before the order begins, and again with its outcome.
* The refusals that one process has seen in one hour are one object, which is bounded (`protocol.audit.Tally`).
* Age alone removes an object, so nothing can push an entry out.
* A key begins with the time counted backwards, so a listing begins with the newest.
* A store that fails stops no order. What is not written waits in memory, and what is lost is counted and logged.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from heapq import merge
from itertools import groupby
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.audit import AuditEntry, Kind, Tally
from protocol.errors import ObjectCorrupt, ObjectMissing, SnapshotError
from protocol.limits import MIB
from protocol.ports import side_by_side
from protocol.tokens import DAY_MS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.access")

KEPT_DAYS: Final = 90
HOUR_MS: Final = 3_600_000
WAIT_SECONDS_MAX: Final = 1.0
"""So long an order, or the end of the process, waits for the store."""
RETRY_SECONDS: Final = 5.0
PAUSE_SECONDS_MAX: Final = 10.0
"""Between two writes of an hour's refusals. The first ones follow each other sooner."""
UNWRITTEN_MAX: Final = 10_000
"""Objects that wait for the store. Further orders are only in the log."""
READ_MAX: Final = 5_000
"""Objects that one request reads for one kind."""
PROOF_MS: Final = 120_000
"""So long another coordinator believes that an order is recorded here."""
_OBJECT_BYTES_MAX: Final = 32 * MIB
_AT_ONCE: Final = 16
_ORDERS: Final = "audit/orders/"
_REFUSALS: Final = "audit/refusals/"
_LAST_MS: Final = 10**13 - 1
_KEY: Final = re.compile(r"audit/[a-z]+/([0-9]{13})-[0-9a-f]+")


def now_ms() -> int:
    """The time of day."""
    return time.time_ns() // 1_000_000


class Found(msgspec.Struct):
    """A part of the audit."""

    entries: list[AuditEntry] = []
    """Newest first."""
    before: dict[str, int] = {}
    """Kind -> ``before`` for the next request, if there may be older ones."""
    unverified: list[str] = []
    """Objects in the store that are damaged, or not signed with the present secret. Their entries are left out."""


class Audit:
    """One coordinator's part. `writes` is false for a command that only reads a folder."""

    def __init__(self, store: ObjectStore, keys: ClusterKeys, *, writes: bool = True) -> None:
        self.trouble = ""
        """Why entries are not written at the moment."""
        self.lost = 0
        """Objects for which there was no room in memory."""
        self._store = store
        self._keys = keys
        self._writes = writes
        self._thread = ThreadPoolExecutor(1, "store-audit")
        self._unwritten: dict[str, tuple[AuditEntry, ...]] = {}
        self._writer: asyncio.Task[None] | None = None
        self._written = asyncio.Event()
        self._tally, self._tally_key, self._tally_writes = Tally(), "", 0
        self._timer: asyncio.TimerHandle | None = None
        self._pruned_at, self._lost_key = 0, ""

    async def order(self, entry: AuditEntry, key: str = "") -> str:
        """Record an order; with the `key` that this has returned, record it anew."""
        key = key or _new_key(_ORDERS, entry.at_ms)
        self._put(key, (entry,))
        await self._wait(key)
        return key

    def refused(self, entry: AuditEntry, *, reported: bool = False) -> None:
        """Record a refusal. See `Tally.add`."""
        if not self._writes:
            return
        hour = entry.at_ms // HOUR_MS * HOUR_MS
        if _time_of(self._tally_key) != hour:
            self._put_tally()
            self._tally, self._tally_key, self._tally_writes = Tally(), _new_key(_REFUSALS, hour), 0
        self._tally.add(entry, reported=reported)
        if self._timer is None:
            pause = min(PAUSE_SECONDS_MAX, self._tally_writes / 10)
            self._timer = asyncio.get_running_loop().call_later(pause, self._put_tally)

    def proof(self, caller: str, at_ms: int) -> str:
        """Tells the leader that an order which is passed on is recorded here. No client can make it."""
        return f"{at_ms} {self._keys.sign_manifest(f'cleancut audited {at_ms} {caller}'.encode())}"

    def is_proof(self, caller: str, text: str) -> bool:
        """Whether a coordinator has made this `proof` a moment ago."""
        found = re.fullmatch(r"([0-9]{1,13}) .*", text, re.ASCII)
        fresh = found is not None and text.isascii() and abs(now_ms() - int(found[1])) < PROOF_MS
        return found is not None and fresh and secrets.compare_digest(text, self.proof(caller, int(found[1])))

    def reader(self) -> AuditReader:
        """Reads the store, and what has not got there yet."""
        tally = {self._tally_key: self._tally.entries} if self._tally_key else {}
        return AuditReader(self._store, self._keys, self._unwritten | tally)

    async def close(self) -> None:
        """Write what waits, and end. A store that fails or hangs is not waited for."""
        self._put_tally()
        await self._wait(next(reversed(self._unwritten), ""))
        self._writes = False
        if self._unwritten:
            log.error("%d objects of the audit are lost, since the store has not taken them", len(self._unwritten))
        if self._writer is not None:
            self._writer.cancel()
        self._thread.shutdown(wait=False)

    async def _wait(self, key: str) -> None:
        try:
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                while key in self._unwritten and not self.trouble:
                    await self._written.wait()
        except TimeoutError:
            self.trouble = "the store is slow"

    def _put_tally(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._tally_writes += 1
            self._put(self._tally_key, self._tally.entries)

    def _put(self, key: str, entries: tuple[AuditEntry, ...]) -> None:
        if not self._writes:
            return
        if key not in self._unwritten and len(self._unwritten) >= UNWRITTEN_MAX:
            if key != self._lost_key:  # an order comes twice
                self.lost, self._lost_key = self.lost + 1, key
                log.log(logging.DEBUG if self.lost > 1 else logging.ERROR, "the audit loses entries: %s", self.trouble)
            return
        self._unwritten[key] = entries
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write(), name="audit")

    async def _write(self) -> None:
        loop, said = asyncio.get_running_loop(), False
        while self._unwritten:
            key, entries = next(iter(self._unwritten.items()))
            try:
                await loop.run_in_executor(self._thread, self._write_now, key, entries)
            except Exception as error:  # noqa: BLE001 - a store of the user's may raise anything
                log.log(logging.DEBUG if said else logging.WARNING, "the audit waits for the store: %s", error)
                self.trouble, said = str(error) or repr(error), True
                # It goes to the end, so that one object that is refused does not hold up the others.
                self._unwritten[key] = self._unwritten.pop(key)
            else:
                self.trouble = ""
                if self._unwritten[key] is entries:
                    del self._unwritten[key]
            self._written.set()
            self._written.clear()
            if self.trouble:
                await asyncio.sleep(RETRY_SECONDS)

    def _write_now(self, key: str, entries: tuple[AuditEntry, ...]) -> None:
        data = msgspec.json.encode(entries)
        self._store.replace(key, f"{self._keys.sign_manifest(_signed(key, data))}\n".encode() + data)
        if (now := now_ms()) - self._pruned_at >= DAY_MS:
            self._pruned_at = now
            with suppress(SnapshotError):  # tomorrow again
                for old in list(self._store.list("audit/")):
                    if 0 <= _time_of(old) < now - KEPT_DAYS * DAY_MS - HOUR_MS:
                        self._store.delete(old)


class AuditReader:
    """The audit of all coordinators. Blocks."""

    def __init__(self, store: ObjectStore, keys: ClusterKeys, unwritten: dict[str, tuple[AuditEntry, ...]]) -> None:
        self._store = store
        self._keys = keys
        self._unwritten = unwritten

    def read(self, kinds: tuple[Kind, ...], *, since: int, before: int, who: str, limit: int) -> Found:
        """The newest entries: so many of each kind, so that no kind hides another."""
        found = Found()
        for kind in kinds:
            entries: list[AuditEntry] = []
            read = 0
            for reached, batch in self._batches(kind, since, before):
                for key, part in zip(batch, side_by_side(self._store, self._read_object, batch), strict=True):
                    if part is None and key not in found.unverified:
                        found.unverified.append(key)
                    wanted = (each for each in part or () if each.kind == kind and since <= each.at_ms < before)
                    entries += (each for each in wanted if who in {"", each.name, each.role})
                if len(entries) > limit or (read := read + len(batch)) >= READ_MAX:
                    # Entries of one instant stay together, since the next request begins before it.
                    times = sorted((each.at_ms for each in entries), reverse=True)
                    found.before[kind] = times[limit - 1] if len(entries) > limit else reached
                    break
            found.entries += (each for each in entries if each.at_ms >= found.before.get(kind, 0))
        found.entries.sort(key=lambda each: -each.at_ms)
        return found

    def _batches(self, kind: Kind, since: int, before: int) -> Iterator[tuple[int, list[str]]]:
        """Keys, newest first. With each batch: the instant from which on nothing is left to read."""
        prefix, span = (_ORDERS, 1) if kind == "order" else (_REFUSALS, HOUR_MS)
        batch: list[str] = []
        stored = (key for key in self._store.list(prefix) if _KEY.fullmatch(key) and key not in self._unwritten)
        for at, keys in groupby(
            merge(stored, sorted(key for key in self._unwritten if key.startswith(prefix))), _time_of
        ):
            if at + span <= since:
                break
            batch += keys if at < before else ()
            if len(batch) >= _AT_ONCE:
                yield at, batch
                batch = []
        yield since, batch

    def _read_object(self, key: str) -> tuple[AuditEntry, ...] | None:
        if key in self._unwritten:
            return self._unwritten[key]
        try:
            signature, _, data = self._store.get(key, size_max=_OBJECT_BYTES_MAX).partition(b"\n")
            if self._keys.verify_manifest(_signed(key, data), signature.decode()):
                return msgspec.json.decode(data, type=tuple[AuditEntry, ...])
        except ObjectMissing:
            return ()
        except (ObjectCorrupt, msgspec.MsgspecError, ValueError):
            pass
        return None


def genuine_documents(store: ObjectStore, keys: ClusterKeys) -> Iterator[bytes]:
    """What these keys have signed of the audit, for the move to separate keys. Blocks."""
    for key in filter(_KEY.fullmatch, (*store.list(_ORDERS), *store.list(_REFUSALS))):
        with suppress(ObjectMissing, ObjectCorrupt, ValueError):
            signature, _, data = store.get(key, size_max=_OBJECT_BYTES_MAX).partition(b"\n")
            if keys.verify_manifest(signed := _signed(key, data), signature.decode()):
                yield signed


def _new_key(prefix: str, at_ms: int) -> str:
    return f"{prefix}{_LAST_MS - at_ms:013d}-{secrets.token_hex(8)}"


def _time_of(key: str) -> int:
    """-1: it is no key of the audit."""
    return _LAST_MS - int(found[1]) if (found := _KEY.fullmatch(key)) else -1


def _signed(key: str, data: bytes) -> bytes:
    return f"cleancut audit\0{key}\0".encode() + data
