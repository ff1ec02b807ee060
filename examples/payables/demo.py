"""Runs the service, and plays two tenants, an approver and the bank: python demo.py."""

import asyncio
from datetime import UTC, datetime

import aiohttp
import service
from providers import say
from server import make_worker, webhook
from service import Decision, batch, report

from cleancut import Client

SCANS = {
    "north": ["acme invoice 1: 500 cents", "acme invoice 2: 700 cents", "acme invoice 3: 250000 cents"],
    "south": ["acme invoice 1: 900 cents", "a coffee stain"],
}


async def submit(team: Client, tenant: str, name: str, scans: list[str]) -> None:
    run = await team.start(batch, name, scans, labels={"tenant": tenant})
    say(f"{name}: {', '.join(await run.result())}")


async def play_approver_and_bank(team: Client, url: str) -> None:
    # These come early, and wait for their workflows. Nobody answers for south-1.
    for name, approved in (("north-1", True), ("north-2", False)):
        await team.ingest(f"settle/{name}", Decision(approved), token=f"decision-{name}")
    settlement = {"event": "e1", "reference": "north-1", "paid": True}
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for _ in range(2):  # banks repeat their webhooks
            await session.post(url, json=settlement)


async def main() -> None:
    service.REMIND_AFTER = "1s"
    async with make_worker() as worker, webhook(worker.client, port=0) as url:
        team = worker.client
        await play_approver_and_bank(team, url)
        await asyncio.gather(*(submit(team, tenant, tenant, scans) for tenant, scans in SCANS.items()))
        await submit(team, "north", "north-again", SCANS["north"][:1])
        tonight = await team.start(report, "demo", datetime(2027, 1, 31, 2, tzinfo=UTC))
        await tonight.result()


if __name__ == "__main__":
    asyncio.run(main())
