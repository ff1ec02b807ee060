"""Kills and restarts generated handlers, and compares what their runs saw."""

import asyncio
import sys
from collections import Counter
from pathlib import Path

from tests.support.programs import generated_handlers
from tests.support.programs.generated_handlers import Outside, participant, until_all_ask, ways

ROOT = Path(__file__).parents[2]


def check_replays(seeds: range, runs: int) -> None:
    seen = ways()
    assert sorted(seen) == list(seeds)
    for seed, traces in seen.items():
        assert len(traces) >= runs
        for later in traces[1:]:
            assert later == traces[0], f"handler {seed} has taken another way"
    done = Counter(line for line in Outside.noted() if not line.startswith("saw ") and not line.endswith(" twin"))
    assert [what for what, count in done.items() if count > 1] == []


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
    check_replays(seeds, 2)
