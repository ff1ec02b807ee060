"""Runs the service, and takes the bank's webhook on port 8200: python server.py."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
from aiohttp import web
from providers import Settlement
from service import create_table, hosts

from cleancut import Client, IllegalName, Participant


def make_worker() -> Participant:
    create_table()
    if url := os.environ.get("CLEANCUT_DATABASE"):
        return Participant(hosts=hosts, database=url)
    return Participant(hosts=hosts, folder="data")


@asynccontextmanager
async def webhook(team: Client, port: int) -> AsyncIterator[str]:
    """Serve the webhook, and yield its URL. A real one must check the bank's signature."""

    async def on_post(request: web.Request) -> web.Response:
        try:
            settlement = msgspec.json.decode(await request.read(), type=Settlement)
            await team.ingest(f"settle/{settlement.reference}", settlement, token=f"bank-{settlement.event}")
        except (msgspec.DecodeError, IllegalName, ValueError) as error:
            return web.Response(status=400, text=str(error))
        return web.Response(status=204)

    app = web.Application()
    app.router.add_post("/bank", on_post)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}/bank"
    finally:
        await runner.cleanup()


async def main() -> None:
    worker = make_worker()
    async with webhook(worker.client, int(os.environ.get("PORT", "8200"))) as url:
        print(url, flush=True)
        await worker.run()


if __name__ == "__main__":
    asyncio.run(main())
