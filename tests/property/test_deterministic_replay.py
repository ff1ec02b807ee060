"""P11 on real folders: handlers that are drawn from seeds see the same when they run again, and nothing is
done twice.
"""

import asyncio
import os
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.programs import generated_handlers
from tests.support.programs.generated_handlers import Outside, begin, participant, until_all_ask, ways

ROOT = Path(__file__).parents[2]
COUNT = 60
FIRST = int(os.environ.get("FIRST_DRAWN_HANDLER", "0"))


def judge(seeds: range, runs: int) -> None:
    seen = ways()
    assert sorted(seen) == list(seeds)
    for seed, traces in seen.items():
        assert len(traces) >= runs
        for later in traces[1:]:
            assert later == traces[0], f"handler {seed} has taken another way"
    done = Counter(line for line in Outside.noted() if not line.startswith("saw ") and not line.endswith(" twin"))
    assert [what for what, count in done.items() if count > 1] == []


@pytest.mark.thorough(but=["turn-0"])
@pytest.mark.parametrize(("durability", "first"), [("turn", 0), ("epoch", 100)])
async def test_replay_is_deterministic_after_graceful_shutdowns(tmp_path, durability, first):
    seeds = range(FIRST + first, FIRST + first + COUNT)
    for runs in (1, 2, 3):
        async with participant(tmp_path, durability) as team:
            await begin(team, seeds)
            await until_all_ask(team, seeds, runs)
    judge(seeds, 3)


async def test_replay_is_deterministic_after_a_failed_attempt(tmp_path, monkeypatch):
    monkeypatch.setattr(Outside, "fails_once", True)
    seeds = range(FIRST + 200, FIRST + 200 + COUNT)
    async with participant(tmp_path, "turn") as team:
        await begin(team, seeds)
        await until_all_ask(team, seeds, 2)
    judge(seeds, 2)


async def killed_and_started_again(folder: Path, durability: str, seeds: range, effects: str = "") -> None:
    arguments = (str(folder), durability, str(seeds.start), str(len(seeds)), effects)
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-m", generated_handlers.__name__, *arguments, stdout=asyncio.subprocess.PIPE, cwd=ROOT
    )
    try:
        assert await child.stdout.readline() == b"all ask\n"
    finally:
        child.kill()
        await child.wait()
    async with participant(folder, durability, effects) as team:
        await until_all_ask(team, seeds, 2)
    judge(seeds, 2)


@pytest.mark.thorough(but=["turn-300"])
@pytest.mark.parametrize(("durability", "first"), [("turn", 300), ("epoch", 400)])
async def test_replay_is_deterministic_after_a_kill(tmp_path, durability, first):
    await killed_and_started_again(tmp_path, durability, range(FIRST + first, FIRST + first + COUNT))
