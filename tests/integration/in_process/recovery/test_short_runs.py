"""A program that only ever runs for a moment."""

from cleancut import Agent, Participant
from coordinator.runtime.collector.work import StoreWork


class Idle(Agent, kind="idle"):
    pass


async def test_shutdown_reads_no_epochs_if_none_can_be_deleted(tmp_path, monkeypatch):
    rounds = []
    mark = StoreWork._mark
    monkeypatch.setattr(StoreWork, "_mark", lambda self, job: rounds.append(job) or mark(self, job))
    for _ in range(27):
        async with Participant(Idle("one"), folder=tmp_path) as team:
            await team.wait_idle()
    assert not rounds
