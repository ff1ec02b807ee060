"""P11 on real folders: handlers that are generated from seeds see the same when they run again, and nothing is
done twice.
"""

import os

import pytest

from tests.property.replay_rig import check_replays, killed_and_started_again
from tests.support.programs.generated_handlers import Outside, begin, participant, until_all_ask

COUNT = 60
FIRST = int(os.environ.get("FIRST_DRAWN_HANDLER", "0"))


@pytest.mark.thorough(but=["turn-0"])
@pytest.mark.parametrize(("durability", "first"), [("turn", 0), ("epoch", 100)])
async def test_replay_is_deterministic_after_graceful_shutdowns(tmp_path, durability, first):
    seeds = range(FIRST + first, FIRST + first + COUNT)
    for runs in (1, 2, 3):
        async with participant(tmp_path, durability) as team:
            await begin(team, seeds)
            await until_all_ask(team, seeds, runs)
    check_replays(seeds, 3)


async def test_replay_is_deterministic_after_a_failed_attempt(tmp_path, monkeypatch):
    monkeypatch.setattr(Outside, "fails_once", True)
    seeds = range(FIRST + 200, FIRST + 200 + COUNT)
    async with participant(tmp_path, "turn") as team:
        await begin(team, seeds)
        await until_all_ask(team, seeds, 2)
    check_replays(seeds, 2)


@pytest.mark.thorough(but=["turn-300"])
@pytest.mark.parametrize(("durability", "first"), [("turn", 300), ("epoch", 400)])
async def test_replay_is_deterministic_after_a_kill(tmp_path, durability, first):
    await killed_and_started_again(tmp_path, durability, range(FIRST + first, FIRST + first + COUNT))
