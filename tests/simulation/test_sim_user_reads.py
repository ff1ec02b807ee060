"""`simulate` with read-only handlers and rejections."""

from dataclasses import dataclass

import pytest

from participant import Agent, Context, Rejected, handler, value
from simulations import simulate

SHOWN = {}


@pytest.fixture(autouse=True)
def _replay_files(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))


@dataclass(frozen=True)
class Add:
    left: int


@dataclass(frozen=True)
class Count:
    pass


@dataclass(frozen=True)
class Look:
    left: int


class Tally(Agent, kind="tally"):
    counts = value(list[int], default=[0, 0])

    @handler
    async def on_add(self, ctx: Context, add: Add) -> None:
        self.counts[0] += 1
        if add.left < 0:
            raise Rejected("too few", left=add.left)
        await ctx.sleep(0.1)
        self.counts[1] += 1
        if add.left:
            ctx.after(0.2, Add(add.left - 1))

    @handler(read_only=True)
    def on_count(self, ctx: Context, count: Count) -> list[int]:
        return self.counts


async def show(look: int, counts: list[int]) -> None:
    SHOWN.setdefault(look, counts)


class Viewer(Agent, kind="viewer"):
    seen = value(dict[int, list[int]], default={})

    @handler
    async def on_look(self, ctx: Context, look: Look) -> None:
        # The step parks the turn if a later run reads something else.
        self.seen[look.left] = await ctx.call("tally/a", Count(), timeout=None)
        await ctx.step(show, look.left, self.seen[look.left], idempotent=True)
        assert await ctx.call(f"tally/nobody{look.left}", Count(), timeout=None) == [0, 0]
        with pytest.raises(Rejected):
            await ctx.call("tally/b", Add(-1), timeout=None)
        if look.left:
            ctx.after(0.3, Look(look.left - 1))


def whole_turns_are_seen(cut):
    states = [cut.state(agent) for agent in cut.agents()]
    pairs = [pair for state in states for pair in (state.get("counts", [0, 0]), *state.get("seen", {}).values())]
    return all(first == second for first, second in pairs) and not any("nobody" in agent for agent in cut.agents())


def test_reads_see_whole_turns_and_stay_the_same_through_crashes():
    simulate(
        lambda: [Viewer("main")],
        hosts=[Tally],
        start=[("tally/a", Add(12)), ("viewer/main", Look(7))],
        invariant=whole_turns_are_seen,
        eventually=lambda cut: cut.state("viewer/main")["seen"] == SHOWN and len(SHOWN) == 8,
        reset=SHOWN.clear,
        seeds=range(4),
    )
