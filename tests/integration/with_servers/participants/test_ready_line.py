"""A worker logs that it is ready once, however often the cluster changes around it."""

import logging

from cleancut import Participant
from tests.support.clusters.operator_world import shop
from tests.support.programs.worker_program import Add, Counter


def ready_ids(caplog):
    return [message.split()[0] for message in caplog.messages if " is ready in cluster " in message]


async def test_each_worker_of_a_coordinator_is_ready_once(tmp_path, caplog):
    caplog.set_level(logging.INFO, "cleancut.participant")
    async with shop(tmp_path) as site:
        for name in ("first", "second"):
            worker = await site.join(name, hosts=[Counter])
            await worker.call("counter/ann", Add())
    assert ready_ids(caplog) == ["first", "second"]


async def test_a_worker_of_a_database_is_ready_once(workers, caplog):
    caplog.set_level(logging.INFO, "cleancut.participant")
    async with Participant(hosts=[Counter], database=workers.url) as worker:
        await worker.call("counter/ann", Add())
    assert ready_ids(caplog) == [worker.id]
