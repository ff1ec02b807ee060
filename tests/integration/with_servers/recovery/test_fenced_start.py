"""A worker that restarts under its old id competes for its log with the recovery worker of that id."""

import psycopg

from cleancut import Participant
from participant.runtime.execution.turn_log.file import TurnLogFile
from tests.support.programs.worker_program import Add, Counter


async def test_a_worker_that_loses_its_log_during_its_start_joins_under_a_new_id(workers, monkeypatch):
    async with Participant(hosts=[Counter], database=workers.url, id="w1") as killed:
        await killed.call("counter/ann", Add())
        await killed.abort()
    claim = TurnLogFile.claim

    async def claim_too_late(*arguments):
        monkeypatch.setattr(TurnLogFile, "claim", claim)
        with psycopg.connect(workers.url) as connection:
            connection.execute("UPDATE cleancut_logs SET writer = 'another', commits = commits + 1")
        await claim(*arguments)

    monkeypatch.setattr(TurnLogFile, "claim", claim_too_late)
    async with Participant(hosts=[Counter], database=workers.url, id="w1") as worker:
        assert worker.id != "w1"
        assert await worker.call("counter/ann", Add()) == 2
