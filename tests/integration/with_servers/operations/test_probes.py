"""`/livez` and `/healthz` of a participant, beside a real coordinator."""

import asyncio
import json
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler
from simulations.processes.demo.ports import free_ports
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.waiting import until


@dataclass(frozen=True)
class Hold:
    pass


class Holder(Agent, kind="holder"):
    def __init__(self, name):
        super().__init__(name)
        self.holding = asyncio.Event()
        self.release = asyncio.Event()

    @handler
    async def on_hold(self, ctx: Context, hold: Hold) -> None:
        self.holding.set()
        await self.release.wait()


async def probe(port, *pieces):
    """Status and document. The request is sent in these pieces."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for piece in (*pieces, " HTTP/1.1\r\nHost: 10.1.2.3:7600\r\n\r\n"):
        writer.write(piece.encode())
        await asyncio.sleep(0.03)  # lets a piece arrive alone
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return int(head.split()[1]), body and json.loads(body)


async def test_a_participant_is_alive_all_along_and_ready_only_while_its_agents_take_input(tmp_path):
    cluster = CliCluster(tmp_path / "shop", 1, "--durability", "turn")
    (port,) = free_ports(1)
    holder = Holder("a")
    participant = Participant(holder, id="p1", folder=cluster.folder, durability="turn", listen=f"127.0.0.1:{port}")

    async def says(status, *reasons):
        assert await probe(port, "GET /livez") == (200, {"alive": True})
        return await probe(port, "GET /healthz") == (status, {"ready": not reasons, "reasons": list(reasons)})

    try:
        async with participant:
            assert await says(503, "it is not a member of the cluster yet")
            await asyncio.to_thread(cluster.start, "c1")
            await participant.wait_member()
            await until(lambda: says(200))
            assert await probe(port, "HEAD /hea", "lthz?from=kubelet") == (200, b"")
            await participant.ingest("holder/a", Hold())
            await holder.holding.wait()
            leaving = asyncio.create_task(participant.leave(timeout=120))
            await until(lambda: says(503, "it is leaving"))
            holder.release.set()
            await leaving
    finally:
        cluster.close()
