"""The audit log of operator commands and refused requests. It is in the store, so it needs no quorum.

* A command (stored as kind ``order``) is one object, written before it starts and again with its outcome. If the
  store allows only one write a second to a name, the outcome follows a second later, and the command does not wait.
* The refusals of one process in one hour are one object of bounded size (`protocol.audit.Tally`).
* Objects are deleted only by age, so flooding cannot evict an entry.
* Keys start with an inverted timestamp, so listings return the newest first.
* A store failure never blocks a command. Entries are buffered in memory, and losses are counted and logged.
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
from protocol.epochs.endorsements import Endorsements
from protocol.errors import ObjectCorrupt, ObjectMissing, SnapshotError
from protocol.limits import MIB
from protocol.ports import ObjectStore, map_parallel
from protocol.tokens import DAY_MS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.keys import ClusterKeys

log = logging.getLogger("cleancut.access")

KEPT_DAYS: Final = 90
HOUR_MS: Final = 3_600_000
WAIT_SECONDS_MAX: Final = 1.0
"""How long a command or a shutdown waits for the store."""
RETRY_SECONDS: Final = 5.0
REWRITE_SECONDS: Final = 1.1
"""Google and R2 refuse a second write to a name within a second."""
PAUSE_SECONDS_MAX: Final = 10.0
"""Maximum interval between writes of an hour's refusals. The first writes are more frequent."""
UNWRITTEN_MAX: Final = 10_000
"""Maximum number of buffered objects. Further commands appear only in the process log."""
READ_MAX: Final = 5_000
"""Maximum number of objects that one request reads per kind."""
PROOF_MS: Final = 120_000
"""How long the leader accepts a follower's proof that it has audited a command."""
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
    """One page of the audit log."""

    entries: list[AuditEntry] = []
    """Newest first."""
    before: dict[str, int] = {}
    """Kind -> ``before`` for the next request, if there may be older ones."""
    unverified: list[str] = []
    """Objects in the store that are damaged, or not signed with the present secret. Their entries are left out."""


class Audit:
    """One coordinator's audit writer. `writes` is false for a read-only CLI command."""

    def __init__(self, store: ObjectStore, keys: ClusterKeys, *, writes: bool = True) -> None:
        self.last_error = ""
        """Why entries are not written at the moment."""
        self.lost = 0
        """Objects for which there was no room in memory."""
        self._store = store
        self._keys = keys
        self._writes = writes
        self._thread = ThreadPoolExecutor(1, "store-audit")
        self._unwritten: dict[str, tuple[AuditEntry, ...]] = {}
        self._delayed: dict[str, tuple[AuditEntry, ...]] = {}
        """Outcomes that wait for `REWRITE_SECONDS`."""
        self._writer: asyncio.Task[None] | None = None
        self._written = asyncio.Event()
        self._tally = Tally()
        self._tally_key = ""
        self._tally_writes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._pruned_at = 0
        self._lost_key = ""

    async def order(self, entry: AuditEntry, key: str = "") -> str:
        """Record a command and return its key. Pass that `key` to overwrite the record."""
        if key and getattr(self._store, "limits_rewrites", False):
            self._delayed[key] = (entry,)
            asyncio.get_running_loop().call_later(REWRITE_SECONDS, self._put_delayed, key)
            return key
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
            self._tally = Tally()
            self._tally_key = _new_key(_REFUSALS, hour)
            self._tally_writes = 0
        self._tally.add(entry, reported=reported)
        if self._timer is None:
            pause = min(PAUSE_SECONDS_MAX, self._tally_writes / 10)
            self._timer = asyncio.get_running_loop().call_later(pause, self._put_tally)

    def proof(self, caller: str, at_ms: int) -> str:
        """Sign a proof that a forwarded command is already audited. Clients cannot forge it."""
        return f"{at_ms} {self._keys.sign_manifest(f'cleancut audited {at_ms} {caller}'.encode())}"

    def is_proof(self, caller: str, text: str) -> bool:
        """Whether a coordinator has made this `proof` a moment ago."""
        match = re.fullmatch(r"([0-9]{1,13}) .*", text, re.ASCII)
        fresh = match is not None and text.isascii() and abs(now_ms() - int(match[1])) < PROOF_MS
        return match is not None and fresh and secrets.compare_digest(text, self.proof(caller, int(match[1])))

    def reader(self) -> AuditReader:
        """Return a reader over the stored and the buffered entries."""
        tally = {self._tally_key: self._tally.entries} if self._tally_key else {}
        return AuditReader(self._store, self._keys, self._unwritten | self._delayed | tally)

    async def close(self) -> None:
        """Flush the buffer, with a timeout, and stop."""
        if self._delayed:
            await asyncio.sleep(REWRITE_SECONDS)
        self._put_tally()
        await self._wait(next(reversed(self._unwritten), ""))
        self._writes = False
        if self._unwritten:
            log.error("%d audit log objects are lost: they could not be written to the store", len(self._unwritten))
        if self._writer is not None:
            self._writer.cancel()
        self._thread.shutdown(wait=False)

    async def _wait(self, key: str) -> None:
        try:
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                while key in self._unwritten and not self.last_error:
                    await self._written.wait()
        except TimeoutError:
            self.last_error = "the store is slow"

    def _put_delayed(self, key: str) -> None:
        if entries := self._delayed.pop(key, None):
            self._put(key, entries)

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
            if key != self._lost_key:  # each command is written twice; count it once
                self.lost += 1
                self._lost_key = key
                log.log(
                    logging.DEBUG if self.lost > 1 else logging.ERROR,
                    "audit entries are being dropped: %s",
                    self.last_error,
                )
            return
        self._unwritten[key] = entries
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write(), name="audit")

    async def _write(self) -> None:
        loop = asyncio.get_running_loop()
        warned = False
        while self._unwritten:
            key, entries = next(iter(self._unwritten.items()))
            try:
                await loop.run_in_executor(self._thread, self._write_now, key, entries)
            except Exception as error:  # noqa: BLE001 - a store of the user's may raise anything
                log.log(
                    logging.DEBUG if warned else logging.WARNING,
                    "audit entries cannot be written to the store yet: %s",
                    error,
                )
                self.last_error = str(error) or repr(error)
                warned = True
                # It goes to the end, so that one object that is refused does not hold up the others.
                self._unwritten[key] = self._unwritten.pop(key)
            else:
                self.last_error = ""
                if self._unwritten[key] is entries:
                    del self._unwritten[key]
            self._written.set()
            self._written.clear()
            if self.last_error:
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
        self._endorsements = Endorsements(store, keys)
        self._unwritten = unwritten

    def read(self, kinds: tuple[Kind, ...], *, since: int, before: int, who: str, limit: int) -> Found:
        """Return about `limit` of the newest entries per kind, so that no kind crowds out another."""
        page = Found()
        for kind in kinds:
            entries: list[AuditEntry] = []
            read = 0
            for reached, batch in self._batches(kind, since, before):
                for key, part in zip(batch, map_parallel(self._store, self._read_object, batch), strict=True):
                    if part is None and key not in page.unverified:
                        page.unverified.append(key)
                    wanted = (entry for entry in part or () if entry.kind == kind and since <= entry.at_ms < before)
                    entries += (entry for entry in wanted if who in {"", entry.name, entry.role})
                if len(entries) > limit or (read := read + len(batch)) >= READ_MAX:
                    # Entries of one instant stay together, since the next request begins before it.
                    times = sorted((entry.at_ms for entry in entries), reverse=True)
                    page.before[kind] = times[limit - 1] if len(entries) > limit else reached
                    break
            page.entries += (entry for entry in entries if entry.at_ms >= page.before.get(kind, 0))
        page.entries.sort(key=lambda entry: -entry.at_ms)
        return page

    def _batches(self, kind: Kind, since: int, before: int) -> Iterator[tuple[int, list[str]]]:
        """Yield (time, keys), newest first. All objects at or after that time have then been yielded."""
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
            if self._endorsements.accepts(_signed(key, data), signature.decode()):
                return msgspec.json.decode(data, type=tuple[AuditEntry, ...])
        except ObjectMissing:
            return ()
        except ObjectCorrupt, msgspec.MsgspecError, ValueError:
            pass
        return None


def genuine_documents(store: ObjectStore, keys: ClusterKeys) -> Iterator[bytes]:
    """Yield the audit documents that these keys have signed or endorsed. Blocks."""
    endorsements = Endorsements(store, keys)
    for key in filter(_KEY.fullmatch, (*store.list(_ORDERS), *store.list(_REFUSALS))):
        with suppress(ObjectMissing, ObjectCorrupt, ValueError):
            signature, _, data = store.get(key, size_max=_OBJECT_BYTES_MAX).partition(b"\n")
            if endorsements.accepts(signed := _signed(key, data), signature.decode()):
                yield signed


def _new_key(prefix: str, at_ms: int) -> str:
    return f"{prefix}{_LAST_MS - at_ms:013d}-{secrets.token_hex(8)}"


def _time_of(key: str) -> int:
    """Return the timestamp in an audit key, or -1 for any other key."""
    match = _KEY.fullmatch(key)
    return _LAST_MS - int(match[1]) if match else -1


def _signed(key: str, data: bytes) -> bytes:
    return f"cleancut audit\0{key}\0".encode() + data
