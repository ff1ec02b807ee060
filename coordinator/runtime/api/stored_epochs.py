"""Requests that read an epoch from the store: manifest, verification, agents and their state.

Every coordinator reads the store itself. Only the epoch's record comes from its replica. Small work runs on the store's
threads, large work in one child process at a time (`decoding`).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web

from coordinator.runtime.http.errors import ApiError, json_answer, query_number, read_object
from protocol.epochs.digests import manifest_key
from protocol.errors import IllegalName
from protocol.ids import Epoch, agent_id
from protocol.limits import MANIFEST_BYTES_MAX

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord
    from coordinator.runtime.api.decoding import Job
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.offline.reader import EpochReader

READ_SECONDS_MAX: Final = 60.0
WAITING_MAX: Final = 4
"""Verifications and reads of large agents, of which one runs."""
IN_THREAD_BYTES_MAX: Final = 256 << 10
"""So much state is decoded in less time than lies between two of Raft's heartbeats."""


class StoredEpochs:
    """Handlers that read the store."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader
        self._decoding = asyncio.Lock()
        self._waiting = 0

    def _committed(self, request: web.Request) -> EpochRecord:
        record = self._reader.record(request)
        if not record.kept:
            raise ApiError(409, "not-committed", f"epoch {record.epoch} is {record.fate}: it has no manifest")
        return record

    async def manifest(self, request: web.Request) -> web.Response:
        """The manifest of a committed epoch, with the agents, channels and packs that follow from its local snapshots.

        Query:
            stored: ``true``: the signed bytes, as they lie in the store.

        Returns:
            The [manifest](docs/design/formats.md#the-store). The header ``Cleancut-Manifest`` has the digest of the stored bytes.
        """
        await self._reader.fresh(request)
        record = self._committed(request)
        key = manifest_key(Epoch(record.epoch))
        store = self._service.store

        def read() -> bytes:
            stored = store.get(key, size_max=MANIFEST_BYTES_MAX)
            if request.query.get("stored") == "true" or (whole := self._epoch_reader(record).manifest).format == 1:
                return stored
            return msgspec.json.encode(whole, order="sorted")

        data = await self._service.driver.in_thread(read, READ_SECONDS_MAX)
        return web.Response(
            body=data,
            content_type="application/json",
            headers={"Cleancut-Manifest": record.manifest, "Cache-Control": "no-store"},
        )

    async def verify(self, request: web.Request) -> web.StreamResponse:
        """Check a committed epoch against what lies in the store. The status is 200 also if something is wrong.

        Body:
            deep: false: do not read the packs. Without it they are read.

        Returns:
            `protocol.offline.findings.VerifyReport`, and ``other_secret``: whether all is as it was sealed, and only the secret has changed since.
        """
        body = await read_object(request, {"deep": bool})
        await self._reader.fresh(request)
        record = self._committed(request)
        job = msgspec.structs.replace(self._job(record), deep=body.get("deep", True))
        return await self._in_turn(request, job, large=job.deep and record.state_bytes > IN_THREAD_BYTES_MAX)

    def _job(self, record: EpochRecord) -> Job:
        from coordinator.runtime.api.decoding import Job

        config = self._service.config
        return Job(
            store=config.store,
            cluster=config.cluster,
            secret_file=str(config.secret_file),
            epoch=Epoch(record.epoch),
            manifest=record.manifest,
        )

    async def _in_turn(self, request: web.Request, job: Job, *, large: bool) -> web.StreamResponse:
        from coordinator.runtime.api.decoding import answer_by_child, has_child

        if self._waiting >= WAITING_MAX:
            raise ApiError(
                429, "busy", "too many verifications and large reads wait already", headers={"Retry-After": "5"}
            )
        self._waiting += 1
        try:
            async with self._decoding:
                return await answer_by_child(request, job) if large and has_child(job) else await self._in_thread(job)
        finally:
            self._waiting -= 1

    async def _in_thread(self, job: Job) -> web.Response:
        from coordinator.runtime.api.decoding import SECONDS_MAX, document

        service, seconds = self._service, READ_SECONDS_MAX if job.agent else SECONDS_MAX
        return json_answer(await service.driver.in_thread(lambda: document(job, service.store, service.keys), seconds))

    async def agents(self, request: web.Request) -> web.Response:
        """Agents of a committed epoch.

        Returns:
            ``epoch``, and ``agents``: a list of `StoredEpochs._read_agents`.
        """
        await self._reader.fresh(request)
        record = self._committed(request)
        return json_answer(await self._service.driver.in_thread(lambda: self._read_agents(record), READ_SECONDS_MAX))

    def _epoch_reader(self, record: EpochRecord) -> EpochReader:
        """A reader of the epoch that the ledger sealed. Blocks."""
        from protocol.epochs.documents import decode_manifest
        from protocol.offline.reader import EpochReader

        store = self._service.store
        key = manifest_key(Epoch(record.epoch))
        data = store.get(key, size_max=MANIFEST_BYTES_MAX)
        return EpochReader(store, decode_manifest(data, expected=record.manifest, name=key))

    def _read_agents(self, record: EpochRecord) -> dict[str, Any]:
        """All agents of an epoch. Blocks."""
        reader = self._epoch_reader(record)
        rows = []
        for agent in reader.agents():
            found = reader.agent_snapshot(agent)
            rows.append(
                {
                    "agent": agent,  # its id
                    "participant": reader.host_of(agent),  # that hosted it
                    "state_version": found.state_version,  # of the saved state
                    "running": found.running,  # whether a turn was running
                    "dead": found.dead,  # whether it had stopped
                    "mailbox_count": found.mailbox_count,  # messages that it had not handled
                    "timers_count": found.timers_count,  # timers that were set
                    "dead_letters_count": found.letters_count,  # that it kept
                }
            )
        return {"epoch": record.epoch, "agents": rows}

    async def state(self, request: web.Request) -> web.StreamResponse:
        """One agent in a committed epoch: state, mailbox and timers.

        Query:
            agent: ``kind/name``.
            field: Only this field.
            key: Only the entry with this key: a text as it is, or any key as JSON.
            limit: At most so many entries of each map and list, maps sorted by key. Without it all.
            offset: Leave out so many entries first.

        Returns:
            `protocol.offline.reader.EpochReader.document`, and `protocol.offline.state_pages.PageReader.state_page`.
        """
        from protocol.offline.state_pages import Page

        await self._reader.fresh(request)
        record = self._committed(request)
        text = request.query.get("agent", "")
        try:
            agent = agent_id(text)
        except IllegalName as error:
            raise ApiError(400, "bad-agent", str(error), "?agent=kind/name") from None
        page = Page(
            field=request.query.get("field"),
            key=request.query.get("key"),
            offset=query_number(request, "offset", 0, 1 << 62),
            limit=query_number(request, "limit", 0, 1 << 62) or None,
        )
        job = msgspec.structs.replace(self._job(record), agent=agent, page=page)
        size = await self._service.driver.in_thread(lambda: self._bytes_of(record, agent), READ_SECONDS_MAX)
        return (
            await self._in_turn(request, job, large=True) if size > IN_THREAD_BYTES_MAX else await self._in_thread(job)
        )

    def _bytes_of(self, record: EpochRecord, agent: str) -> int:
        """Size of an agent in the store, before compression. Blocks."""
        found = self._epoch_reader(record).agent_snapshot(agent)
        parts = [found.mailbox, found.timers, found.letters, found.outputs, found.journal, found.questions]
        parts += [segment for each in found.fields for segment in each.segments]
        return sum(ref.bytes for part in parts for ref in part)


def add_stored_routes(app: web.Application, service: RunningCoordinator, reader: LedgerReader) -> None:
    """What reads the store."""
    stored = StoredEpochs(service, reader)
    app.router.add_get("/v1/epochs/{epoch}/manifest", stored.manifest)
    app.router.add_post("/v1/epochs/{epoch}/verify", stored.verify)
    app.router.add_get("/v1/epochs/{epoch}/agents", stored.agents)
    app.router.add_get("/v1/epochs/{epoch}/state", stored.state)
