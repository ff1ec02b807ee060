"""Requests that read an epoch from the store: manifest, verification, agents and their state.

Every coordinator reads the store itself. Only the epoch's record comes from its replica. All of it runs on the store's threads, one
verification at a time.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web

from coordinator.ledger.records import COMMITTED
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from protocol.epochs.digests import manifest_key
from protocol.errors import IllegalName
from protocol.ids import Epoch, agent_id
from protocol.limits import MANIFEST_BYTES_MAX

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord
    from coordinator.runtime.api.app import Api
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.offline.reader import EpochReader

VERIFY_SECONDS_MAX: Final = 600.0
READ_SECONDS_MAX: Final = 60.0
VERIFY_WAITING_MAX: Final = 4
"""Verifications that may wait for the one that runs."""


class StoredEpochs:
    """Handlers that read the store."""

    def __init__(self, service: RunningCoordinator, api: Api) -> None:
        self._service = service
        self._api = api
        self._verifying = asyncio.Lock()
        self._waiting = 0

    def _committed(self, request: web.Request) -> EpochRecord:
        record = self._api.record(request)
        if record.state != COMMITTED:
            raise ApiError(409, "not-committed", f"epoch {record.epoch} is {record.state}: it has no manifest")
        return record

    async def manifest(self, request: web.Request) -> web.Response:
        """The manifest of a committed epoch, as it lies in the store.

        Returns:
            The [manifest](docs/design/formats.md#the-store). The header ``Cleancut-Manifest`` has its digest.
        """
        await self._api.fresh(request)
        record = self._committed(request)
        key = manifest_key(Epoch(record.epoch))
        store = self._service.store
        data = await self._service.driver.in_thread(lambda: store.get(key, size_max=MANIFEST_BYTES_MAX))
        return web.Response(
            body=data,
            content_type="application/json",
            headers={"Cleancut-Manifest": record.manifest, "Cache-Control": "no-store"},
        )

    async def verify(self, request: web.Request) -> web.Response:
        """Check a committed epoch against what lies in the store. The status is 200 also if something is wrong.

        Body:
            deep: false: do not read the packs. Without it they are read.

        Returns:
            `protocol.offline.findings.VerifyReport`.
        """
        from protocol.offline.verify import verify_epoch

        body = await read_object(request, {"deep": bool})
        await self._api.fresh(request)
        record = self._committed(request)
        if self._waiting >= VERIFY_WAITING_MAX:
            raise ApiError(429, "busy", "too many verifications wait already", headers={"Retry-After": "5"})
        self._waiting += 1
        try:
            async with self._verifying:
                service = self._service
                report = await service.driver.in_thread(
                    lambda: verify_epoch(service.store, Epoch(record.epoch), service.keys, deep=body.get("deep", True)),
                    VERIFY_SECONDS_MAX,
                )
        finally:
            self._waiting -= 1
        document = msgspec.to_builtins(report)
        if report.manifest and report.manifest != record.manifest:
            document["ok"] = False
            document["findings"] = [
                {
                    "kind": "manifest",
                    "key": manifest_key(Epoch(record.epoch)),
                    "participant": "",
                    "channel": "",
                    "expected": record.manifest,
                    "found": report.manifest,
                    "detail": "the stored manifest is not the one that the ledger sealed",
                },
                *document["findings"],
            ]
        return json_answer(document)

    async def agents(self, request: web.Request) -> web.Response:
        """Agents of a committed epoch.

        Returns:
            ``epoch``, and ``agents``: a list of `StoredEpochs._read_agents`.
        """
        await self._api.fresh(request)
        record = self._committed(request)
        return json_answer(await self._service.driver.in_thread(lambda: self._read_agents(record), READ_SECONDS_MAX))

    def _reader(self, record: EpochRecord) -> EpochReader:
        """A reader of the epoch that the ledger sealed. Blocks."""
        from protocol.epochs.documents import decode_manifest
        from protocol.offline.reader import EpochReader

        store = self._service.store
        key = manifest_key(Epoch(record.epoch))
        data = store.get(key, size_max=MANIFEST_BYTES_MAX)
        return EpochReader(store, decode_manifest(data, expected=record.manifest, name=key))

    def _read_agents(self, record: EpochRecord) -> dict[str, Any]:
        """All agents of an epoch. Blocks."""
        reader = self._reader(record)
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

    async def state(self, request: web.Request) -> web.Response:
        """One agent in a committed epoch: state, mailbox and timers.

        Query:
            agent: ``kind/name``.

        Returns:
            `protocol.offline.reader.EpochReader.document`.
        """
        await self._api.fresh(request)
        record = self._committed(request)
        text = request.query.get("agent", "")
        try:
            agent = agent_id(text)
        except IllegalName as error:
            raise ApiError(400, "bad-agent", str(error), "?agent=kind/name") from None
        read = self._service.driver.in_thread(lambda: self._reader(record).document(agent), READ_SECONDS_MAX)
        return json_answer(await read)


def add_stored_routes(app: web.Application, service: RunningCoordinator, api: Api) -> None:
    """What reads the store."""
    stored = StoredEpochs(service, api)
    app.router.add_get("/v1/epochs/{epoch}/manifest", stored.manifest)
    app.router.add_post("/v1/epochs/{epoch}/verify", stored.verify)
    app.router.add_get("/v1/epochs/{epoch}/agents", stored.agents)
    app.router.add_get("/v1/epochs/{epoch}/state", stored.state)
