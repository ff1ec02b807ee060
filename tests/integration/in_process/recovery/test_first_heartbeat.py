"""Until a participant's first heartbeat, `doctor` cannot know its alerts, and fails."""

import asyncio

from cleancut import Participant
from coordinator.cli.root import run
from tests.support.programs.worker_program import Add, Counter


async def test_a_program_that_has_just_started_is_healthy(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("participant.runtime.network.connection.local.HEARTBEAT_NS", 3600 * 10**9)
    async with Participant(hosts=[Counter], folder=tmp_path) as participant:
        await participant.call("counter/a", Add())
        await asyncio.to_thread(run, ["doctor", "--dir", str(tmp_path)])
    said = capsys.readouterr().out
    assert "alerts" in said
    assert "no heartbeat yet" not in said
