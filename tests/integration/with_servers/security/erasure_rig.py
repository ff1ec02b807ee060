"""Customers with private data, and a search for it in everything that is stored."""

import asyncio
import json
import re
from compression import zstd
from contextlib import AsyncExitStack, suppress

import pytest

from cleancut import Participant, Say
from coordinator.cli.root import run
from participant.runtime.persistence.ledgers import archiver
from tests.support.clusters.operator_world import shop
from tests.support.programs.erasure_program import Customer, charges, gates

ANN = "customer/ann"
BOB = "customer/bob"
PRIVATE = "private-words-of-ann"
PUBLIC = "public-words-of-bob"
ANN_KEY = f"{PRIVATE}@example.com"
SHORT_RETENTION = "policy set --keep-last 2 --keep-hourly 0 --keep-daily 0"


def contains(data, marker):
    """Search plain bytes, and every zstd frame in them, without relying on the product's readers."""
    for frame in re.finditer(re.escape(b"\x28\xb5\x2f\xfd"), data):
        with suppress(zstd.ZstdError):
            if contains(zstd.ZstdDecompressor().decompress(data[frame.start() :]), marker):
                return True
    return marker.encode() in data


class Site:
    """A cluster in one of the three modes, with its command line and raw access to its storage."""

    def __init__(self, mode, folder, capsys, stack):
        self.mode = mode
        self.folder = folder
        self.capsys = capsys
        self.stack = stack
        self.url = self.shop = None
        self.durability = "turn"
        self.flags = ["--dir", str(folder)]

    async def start(self, name="p1", hosts=(Customer,), **options):
        options["durability"] = self.durability
        if self.shop:
            return await self.shop.join(name, hosts=hosts, **options)
        home = {"database": self.url, "id": name} if self.url else {"folder": str(self.folder)}
        self.running = await self.stack.enter_async_context(AsyncExitStack())
        team = await self.running.enter_async_context(Participant(hosts=hosts, **home, **options))
        await team.wait_member()
        return team

    async def restart(self, name):
        """With Raft, crash and recover from the log. With a database, deploy a worker with a new name."""
        await (self.shop.crash("p1") if self.shop else self.running.aclose())
        return await self.start(name if self.url else "p1")

    async def command(self, line, code=0):
        self.capsys.readouterr()
        status = await asyncio.to_thread(run, [*line.split(), *self.flags])
        out, err = self.capsys.readouterr()
        assert status == code, out + err
        return json.loads(out) if "--json" in line else " ".join((out + err).split())

    def stored(self):
        """Yield (location, bytes) for every file and every row of every table."""
        for path in filter(lambda path: path.is_file() and path.suffix != ".lock", self.folder.rglob("*")):
            with suppress(FileNotFoundError):
                yield str(path.relative_to(self.folder)), path.read_bytes()
        if self.url:
            from participant.runtime.persistence.postgres.database import Database

            database = Database(self.url, "reader/", reads_only=True)
            for (table,) in database.run("SELECT tablename FROM pg_tables WHERE schemaname = current_schema()"):
                for row in database.run(f"SELECT * FROM {table}"):
                    cells = (cell if isinstance(cell, bytes) else str(cell).encode() for cell in row)
                    yield f"{table} {row[:2]}", b" ".join(cells)
            database.close()

    def holding(self, marker):
        return {location for location, data in self.stored() if contains(data, marker)}

    def outside_epochs(self, marker):
        return {location for location in self.holding(marker) if "packs/" not in location}


@pytest.fixture
async def site(request, tmp_path, capsys, monkeypatch):
    mode = getattr(request, "param", "folder")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", 2)
    charges.clear()
    gates.clear()
    async with AsyncExitStack() as stack:
        site = Site(mode, tmp_path / "data", capsys, stack)
        if mode == "database":
            site.url = request.getfixturevalue("workers").url
            site.flags = ["--database", site.url]
        if mode == "raft":
            site.folder.mkdir()
            site.shop = await stack.enter_async_context(shop(site.folder, durability="turn", recovery="auto"))
            made = site.shop.made
            site.flags = ["--coordinators", made.c1.url, "--secret-file", str(made.secret_file)]
        yield site


async def serve_customers(site):
    team = await site.start()
    await site.command("policy set --kind manual --pause 0s --keep-last 100 --keep-history 1d")
    await team.call(BOB, Say(PUBLIC), token="bob-1")
    await site.command("epoch trigger")
    await team.call(ANN, Say(PRIVATE), token=ANN_KEY)
    await team.call(ANN, Say(PRIVATE))
    return team
