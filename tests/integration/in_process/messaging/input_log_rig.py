"""An input log on real files, without a participant around it."""

from __future__ import annotations

import asyncio
from typing import Self

import msgspec

from participant.logs.inputs import process_message_ids
from participant.logs.recovery import LogIdentity
from participant.runtime.api.ingress.input_log import InputLog
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import log_files_in
from protocol.ids import AgentId, MessageId
from protocol.limits import INPUT_LOG_BYTES_MAX

AGENT = AgentId("shop/main")


class Desk:
    """An intake, and the machine that it gives messages to."""

    def __init__(self, root, **settings) -> None:
        self.entered: list[bytes] = []
        self.ids: list[bytes] = []
        self.taken_in: list[int] = []
        self.failures: list[Exception] = []
        self.received: dict[bytes, bytes] = {}
        self.minted = 0
        folder = LocalFolder(root, "p1")
        self.log = Log(log_files_in(folder, LogIdentity("shop", "p1"), settings.get("bytes_max", INPUT_LOG_BYTES_MAX)))
        self.input_log = InputLog(
            folder,
            self.log,
            cluster="shop",
            identity=lambda: "shop",
            participant="p1",
            deliver=self._enter,
            new_message_id=self._new_message_id,
            received_digest=self.received.get,
            failed=self.failures.append,
            **settings,
        )

    def _new_message_id(self) -> MessageId:
        self.minted += 1
        return next(process_message_ids(f"{id(self):x} {self.minted}"))

    def _enter(self, delivery, taken_in) -> None:
        self.entered.append(msgspec.msgpack.decode(delivery[0].body))
        self.ids.append(delivery[0].id)
        self.taken_in.append(taken_in)

    async def __aenter__(self) -> Self:
        await self.input_log.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.input_log.close()
        await self.log.close()
        self.input_log._records._folder.close()

    async def restore(self, life: WriterId, *, epoch: int, position: int | None) -> int:
        return await self.input_log.restore(life, self.input_log.hold(epoch=epoch, position=position))

    async def add(self, value: object, token: str = "", **options):
        return await self.input_log.add(AGENT, "order", 1, msgspec.msgpack.encode(value), token=token, **options)


async def joined(root, *, session: int = 1, newest_epoch: int = 0, **settings) -> Desk:
    desk = Desk(root, **settings)
    await desk.input_log.open()
    await desk.input_log.restore(WriterId(1, session), desk.input_log.hold(epoch=None), newest_epoch=newest_epoch)
    return desk


async def closed(desk: Desk) -> None:
    await desk.__aexit__()


async def _until_deleted(desk: Desk) -> None:
    await desk.log.wait_idle()
    while desk.input_log._compactor._task is not None:
        await asyncio.wait({desk.input_log._compactor._task})
