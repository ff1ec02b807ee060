"""A real coordinator, and processes of `tests.e2e.programs.service_process`."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import asynccontextmanager

from protocol.offline.reader import EpochReader
from protocol.storage import open_store
from simulations.processes.demo import children
from tests.integration.coordinators import CLUSTER, cluster
from tests.support.waiting import until

PATIENCE = 90


class Services:
    def __init__(self, made, durability):
        self.made = made
        self.children = []
        self.settings = {
            "cluster": CLUSTER,
            "coordinators": [made.c1.http],
            "store": made.store_url,
            "secret_file": str(made.secret_file),
            "local": str(made.folder / "local"),
            "durability": durability,
        }

    async def start(self, name, manner="run", *, version=1, under=(), **settings):
        """Start a process, and wait until it is a member."""
        arguments = [manner, str(version), json.dumps({"id": name, **self.settings, **settings})]
        program = [*under, sys.executable, "-m", "tests.e2e.programs.service_process", *arguments]
        child = await children.start(name, program, log=self.made.folder / f"{name}.log")
        self.children.append(child)
        assert await said(child) == "member", child.last_lines(30)
        return child

    async def post(self, name, kind, token, **body):
        """Give input as a client does: again with the same token, until it is accepted."""

        async def accepted():
            document = {"type": kind, "token": token, "body": body}
            status, answer, _ = await self.made.call("POST", f"/v1/agents/worker/{name}/messages", document)
            assert status < 300 or status in {429, 502, 503, 504}, (status, answer)
            return status < 300

        await until(accepted, f"{token} is accepted", PATIENCE)

    async def incarnation(self):
        return (await self.made.get("/v1/status"))["incarnation"]

    async def states(self):
        return {
            participant["id"]: participant["state"]
            for participant in (await self.made.get("/v1/participants"))["participants"]
        }

    async def fields(self):
        """Agent -> its fields, in an epoch that begins now."""

        async def committed():
            status, epoch, _ = await self.made.call("POST", "/v1/epochs", {"wait": True})
            return status == 201 and epoch["state"] == "committed" and epoch["epoch"]

        reader = EpochReader.open(
            open_store(self.made.store_url, CLUSTER), await until(committed, "an epoch", PATIENCE)
        )
        return {agent: reader.state(agent).fields for agent in reader.agents()}


async def said(child):
    return await asyncio.wait_for(child.read_line(), PATIENCE)


async def ended(child):
    return await asyncio.wait_for(child.wait(), PATIENCE)


@asynccontextmanager
async def services(folder, durability="epoch", **policy):
    async with cluster(folder, recovery="auto", durability=durability, deadline_ms=60_000, **policy) as made:
        running = Services(made, durability)
        try:
            yield running
        finally:
            for child in running.children:
                child.kill()
                await child.wait()
                child.close_input()
