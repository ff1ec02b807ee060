"""Timers with keys, and schedules, under random failures."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Cut, handler, simulate, value

BEATS = 12


@dataclass
class Beat:
    pass


@dataclass
class Idle:
    beat: int


class Pacer(Agent, kind="pacer"):
    beats = value(int, default=0)
    idle = value(list[int], default=[])
    stale = value(bool, default=False)

    def on_start(self, ctx: Context) -> None:
        ctx.every("1s", Beat(), key="beat")

    @handler
    async def on_beat(self, ctx: Context, beat: Beat) -> None:
        await ctx.sleep(0.4)  # the idle timer of the beat before becomes due meanwhile
        self.beats += 1
        ctx.after(0.8, Idle(self.beats), key="idle")
        if self.beats == BEATS:
            ctx.cancel_timer("beat")

    @handler
    def on_idle(self, ctx: Context, idle: Idle) -> None:
        self.stale |= idle.beat != self.beats
        self.idle.append(idle.beat)


@pytest.mark.parametrize("durability", ["epoch", "turn"])
def test_no_timer_comes_after_it_was_replaced_or_cancelled(durability):
    def none_is_stale(cut: Cut) -> bool:
        state = cut.state("pacer/a")
        return not state["stale"] and state["beats"] <= BEATS

    def the_last_one_has_come_once(cut: Cut) -> bool:
        return cut.state("pacer/a")["idle"].count(BEATS) == 1

    simulate(
        lambda: [Pacer("a")],
        invariant=none_is_stale,
        eventually=the_last_one_has_come_once,
        durability=durability,
        seeds=[0, 16],
    )
