"""The scripted coordinator of the benchmarks."""

import asyncio

from protocol.storage.memory import MemoryStore
from simulations.processes.bench.local import CLUSTER
from simulations.processes.bench.pages import Notebook, make_pages
from simulations.processes.bench.solo import SoloParticipant


async def test_epochs_that_overlap_each_get_their_own_report():
    async with SoloParticipant([Notebook("n", make_pages(1))], MemoryStore(CLUSTER)) as solo:

        async def epoch():
            report = await solo.control.start_epoch()
            solo.control.commit()
            return report

        async with asyncio.timeout(30):
            reports = await asyncio.gather(epoch(), epoch(), epoch())
            after = await epoch()
    assert [report.epoch for report in reports] == [1, 2, 3]
    assert after.new_bytes < reports[0].new_bytes / 100
