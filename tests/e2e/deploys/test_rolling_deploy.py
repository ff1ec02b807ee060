"""A rolling deploy under load: real processes get SIGTERM one after the other, and come back with new code.

``DEPLOY_PARTICIPANTS=12 pytest -s`` runs a larger one, and prints its times.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections import Counter

import pytest

from tests.e2e.services import PATIENCE, ended, services
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(600)

COUNT = int(os.environ.get("DEPLOY_PARTICIPANTS", "3"))


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_rolling_deploy_keeps_all_state_and_input_and_rolls_nobody_back(tmp_path, durability):
    names = [f"p{number}" for number in range(COUNT)]
    expected = {f"worker/{name}": {} for name in names}
    jobs = []
    over = asyncio.Event()
    async with services(tmp_path, durability, kind="periodic", interval_ms=2_000, pause_ms=500) as running:

        async def load(name, then):
            while not over.is_set():
                job = f"job-{len(jobs)}"
                jobs.append(job)
                await running.post(name, "Job", job, id=job, then=f"worker/{then}")
                expected[f"worker/{name}"][job] = expected[f"worker/{then}"][job] = 1
                await asyncio.sleep(0.005 * COUNT)

        old = await asyncio.gather(*(running.start(name, ("run", "with")[i % 2]) for i, name in enumerate(names)))
        async with asyncio.TaskGroup() as clients:
            for index, name in enumerate(names):
                clients.create_task(load(name, names[index - 1]))
            await until(lambda: all(len(items) > 10 for items in expected.values()), "all have state")
            for child in old:
                began = time.monotonic()
                child.signal(signal.SIGTERM)
                assert await ended(child) == 0, child.last_lines()
                left = time.monotonic()
                await running.start(child.name, version=2)
                print(f"{child.name} left in {left - began:.2f} s, and was back {time.monotonic() - left:.2f} s later")
            over.set()

        def outputs():
            return Counter(json.loads(line)["job"] for line in (tmp_path / "done.jsonl").read_text().split("\n")[:-1])

        await until(lambda: len(outputs()) == len(jobs), "each job has its output", PATIENCE)
        assert await running.fields() == {agent: {"times": times} for agent, times in expected.items()}
        assert outputs() == Counter(jobs)
        assert await running.incarnation() == 1
        print(f"{len(jobs)} jobs")
        assert not [child.name for child in old if "Traceback" in child.log.read_text()]
