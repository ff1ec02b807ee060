"""`cleancut coordinators add | remove` on real processes, under a participant and a client that know only the first
one.
"""

import asyncio
import json
import shutil
import signal
from contextlib import closing
from dataclasses import dataclass

import pytest

from cleancut import Agent, Client, Context, Participant, handler, value
from simulations.processes.demo.ports import free_ports
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)


@dataclass(frozen=True)
class Add:
    amount: int


class Counter(Agent, kind="counter"):
    total = value(int, default=0)

    @handler
    def on_add(self, ctx: Context, add: Add) -> int:
        self.total += add.amount
        return self.total


async def test_one_coordinator_is_replaced_by_three_without_downtime(tmp_path):
    """A single coordinator gains two peers, is killed and restarted, and then the leader is replaced.

    The client and the participant know only the first address. A counter shows that they follow each change.
    """
    folder = tmp_path / "shop"
    ports = free_ports(6)

    async def cleancut(*arguments):
        done = await asyncio.to_thread(cluster.cleancut, *arguments, "--timeout", "40", "--json")
        assert done.returncode == 0, done.stderr
        return {coordinator["id"]: coordinator for coordinator in json.loads(done.stdout)["coordinators"]}

    with closing(CliCluster(folder, 1, "--durability", "turn")) as cluster:
        settings = folder / "c1.toml"
        settings.write_text('timing = "slow"\nlease_ms = 20000\n' + settings.read_text())
        cluster.start("c1")
        first = json.loads((folder / "cleancut.json").read_text())["coordinators"]
        async with (
            Participant(Counter("a"), id="p1", folder=folder) as participant,
            Client(folder=folder, coordinators=first, direct=False) as client,
        ):
            await participant.wait_member()
            assert await client.call("counter/a", Add(1), timeout=60) == 1

            # Newcomers with a smaller and a greater id, because the greater one dials.
            for name in ("a2", "c3"):
                place = f"{name}=127.0.0.1:{ports.pop()}:{ports.pop()}"
                assert (await cleancut("coordinators", "add", place))[name]["role"] == "joining"
                await asyncio.to_thread(cluster.start, name)
                assert (await cleancut("coordinators", "add", place, "--wait"))[name]["role"] == "voter"
            assert "lease_ms = 20000" in (folder / "c3.toml").read_text()
            assert await client.call("counter/a", Add(1), timeout=60) == 2

            # The two know each other, though the settings of a2 do not name c3. The participant and the client find
            # them.
            cluster.end("c1", signal.SIGKILL)
            assert await client.call("counter/a", Add(1), timeout=60) == 3

            # Its settings still say that it is alone, and name no certificate.
            await asyncio.to_thread(cluster.start, "c1")

            async def all_are_up():
                group = await cleancut("coordinators")
                return all(coordinator["up"] for coordinator in group.values()) and [
                    n for n in group if group[n]["leader"]
                ]

            (leader,) = await until(all_are_up, seconds=60)
            assert set(await cleancut("coordinators", "remove", leader)) == {"a2", "c1", "c3"} - {leader}
            await until(lambda: cluster.running[leader].poll() is not None, "the removed one ends", seconds=60)
            assert cluster.end(leader) == 0
            assert len(json.loads((folder / "cleancut.json").read_text())["coordinators"]) == 2
            assert await client.call("counter/a", Add(1), timeout=60) == 4

            # Its id is used again. That works only with the certificate that `add` writes.
            shutil.rmtree(folder / f"data-{leader}")
            place = f"{leader}=127.0.0.1:{ports.pop()}:{ports.pop()}"
            await cleancut("coordinators", "add", place)
            await asyncio.to_thread(cluster.start, leader)
            assert (await cleancut("coordinators", "add", place, "--wait"))[leader]["role"] == "voter"
