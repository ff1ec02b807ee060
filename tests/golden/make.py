"""``python -m tests.golden.make FOLDER [--rich | --sleepers]`` writes a store with two epochs.

Add a new folder when a format changes.
"""

import asyncio
import sys
from decimal import Decimal
from functools import partial
from pathlib import Path

from participant.runtime.persistence.epochs import writer
from participant.sinks import MemorySink
from participant.testing import Cluster
from protocol.storage import open_store
from tests.golden.agents import Buyer, Order, rich_agent


async def main(folder: str, *, rich: bool) -> None:
    groups = [[Buyer("a")]]
    if rich:
        # So many agents need layers, and so many participants a member table.
        groups[0] += [Buyer(f"idle-{n}") for n in range(60)]
        groups += [[rich_agent()("a")], *([Buyer(f"far-{n}")] for n in range(4))]
    async with Cluster(*groups, sinks=[MemorySink("orders")], store=open_store(folder, "test")) as cluster:
        await cluster.epoch()
        for group in groups[:2]:
            for number in (1, 2):
                await cluster.send(group[0].id, Order(number, Decimal("2.50")))
        await cluster.idle()
        await cluster.epoch()


async def sleepers(folder: str) -> None:
    """Three filed agents, after a restore; one of them is forgotten since."""
    writer.EncodingLimits = partial(writer.EncodingLimits, filed_at=3, page_bytes=1000)
    async with Cluster(hosts=[Buyer], sinks=[MemorySink("orders")], store=open_store(folder, "test")) as cluster:
        for name in "abc":
            await cluster.send(f"buyer/{name}", Order(1, Decimal("2.50")))
        await cluster.idle()
        await cluster.epoch()
        await cluster.advance(400)
        await cluster.restore(await cluster.epoch())
        await cluster.participants["p1"].forget_agent("buyer/b")
        await cluster.epoch()


Path(sys.argv[1]).mkdir()
asyncio.run(sleepers(sys.argv[1]) if "--sleepers" in sys.argv else main(sys.argv[1], rich="--rich" in sys.argv))
