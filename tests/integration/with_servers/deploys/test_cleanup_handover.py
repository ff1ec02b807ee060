"""The cleanup of cancelled orders continues although they move to a new worker at each of its questions."""

import asyncio

import pytest

from cleancut import Client
from tests.support.programs.cleanup_program import EFFECTS, ORDERS, STAGES, advance, booked


@pytest.mark.timeout(300)
def test_each_order_is_refunded_once(workers, tmp_path):
    async def run_stage(stage, questions):
        async with Client(database=workers.url) as client:
            return await advance(client, stage, questions)

    questions = []
    previous = None
    for stage in STAGES:
        (worker,) = workers.start(
            program="tests.support.programs.cleanup_program", env={"BOOK": str(tmp_path / "book")}
        )
        if previous is not None:
            assert previous.stop() == 0
        workers.wait_spread([worker])
        questions = asyncio.run(run_stage(stage, questions))
        previous = worker
    assert booked(tmp_path / "book") == dict.fromkeys(ORDERS, EFFECTS)
