"""Participants of a cluster with coordinators, which have no disk of their own."""

import asyncio
import json
import sys

import pytest

from protocol.errors import Refused
from tests.support.clusters.operator_world import CLUSTER, shop
from tests.support.programs.troubled_worker import Counter
from tests.support.programs.worker_program import Add

POISONED = """
import asyncio, json, sys
from cleancut import Participant
from tests.support.programs.troubled_worker import Crash, Desk
from tests.support.waiting import until

async def main():
    async with Participant(Desk("main"), id="p1", durability="turn", **json.loads(sys.argv[1])) as team:
        await team.wait_member()
        await team.ingest("desk/main", Crash(sys.argv[2], False), token="poison")
        print((await until(lambda: team.dead_letters))[0].reason)

asyncio.run(main())
"""


async def test_input_without_a_log_is_refused(tmp_path):
    async with shop(tmp_path) as site:
        team = await site.join("p1", Counter("main"), local=None)
        with pytest.raises(Refused, match="set local="):
            await team.ingest("counter/main", Add())


@pytest.mark.thorough
async def test_a_fatal_message_is_found_without_a_local_folder(tmp_path, log_url):
    async with shop(tmp_path, durability="turn", recovery="auto") as site:
        settings = {
            "cluster": CLUSTER,
            "coordinators": [coordinator.http for coordinator in site.made.coordinators],
            "store": site.made.store_url,
            "secret_file": str(site.made.secret_file),
            "log": log_url,
        }
        command = [sys.executable, "-c", POISONED, json.dumps(settings), str(tmp_path / "deaths")]
        for _ in range(8):
            process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
            output, _ = await process.communicate()
            if process.returncode == 0:
                break
        assert b"killed the process" in output
