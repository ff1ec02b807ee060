"""Sample outputs, and the destinations to which sinks deliver them."""

from __future__ import annotations

import json
import sqlite3
from contextlib import asynccontextmanager

import msgspec
from aiohttp import web

from participant.sinks import SinkOutput, SqlSink
from protocol.errors import FencedError
from protocol.outputs.output import FenceState, FencingToken, output_id, output_token

WRITER = FencingToken("p1", 1, 5)


def output(number: int, value: object = None, *, after: int = 0) -> SinkOutput:
    identity = output_id(number.to_bytes(16, "big"), b"buyer/main", 0)
    payload = msgspec.msgpack.encode({"n": number} if value is None else value)
    return SinkOutput(output_token("shop", "receipts", identity), "buyer/main", payload, after)


def lines(path) -> list[int]:
    return [json.loads(line)["n"] for line in path.read_bytes().splitlines()]


def sql_sink(path, name: str = "receipts") -> SqlSink:
    return SqlSink(
        name,
        lambda: sqlite3.connect(path, timeout=0.3, check_same_thread=False),
        "INSERT INTO receipts (n) VALUES (?)",
        row=lambda value: (value["n"],),
        setup=["CREATE TABLE IF NOT EXISTS receipts (n INTEGER NOT NULL CHECK (n < 1000))"],
    )


class Service:
    """An HTTP service that knows idempotency keys and fences, as the sink's documentation describes it."""

    def __init__(self) -> None:
        self.taken: list[int] = []
        self.known: dict[str, bytes] = {}
        self.fence = FenceState()
        self.statuses: list[int] = []
        self.lose_answers = 0
        self.requests = 0

    async def take(self, request: web.Request) -> web.Response:
        self.requests += 1
        if self.statuses:
            return web.Response(status=self.statuses.pop(0), text="told to")
        try:
            self.fence.admit(FencingToken.from_header(request.headers["Cleancut-Fence"]), "the service")
        except FencedError as error:
            return web.Response(status=409, headers={"Cleancut-Fenced": "1"}, text=str(error))
        key = request.headers["Idempotency-Key"]
        body = await request.read()
        before = self.known.get(key)
        if before is not None:
            if before != body:
                return web.Response(status=422, headers={"Cleancut-Diverged": "1"}, text="another payload")
            return web.Response(headers={"Idempotent-Replayed": "true"})
        self.known[key] = body
        self.taken.append(json.loads(body)["n"])
        if self.lose_answers:
            self.lose_answers -= 1
            assert request.transport is not None
            request.transport.close()
        return web.Response(status=201)

    async def raise_fence(self, request: web.Request) -> web.Response:
        if self.statuses:
            return web.Response(status=self.statuses.pop(0), text="told to")
        self.fence.raise_fence((await request.json())["incarnation"])
        return web.Response(status=204)


@asynccontextmanager
async def serving(service: Service):
    app = web.Application()
    app.router.add_post("/receipts", service.take)
    app.router.add_put("/fence", service.raise_fence)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        host, port = runner.addresses[0][:2]
        yield f"http://{host}:{port}"
    finally:
        await runner.cleanup()
