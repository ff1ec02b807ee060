"""Counts behind the figures of `adapters_cost`. They do not depend on the machine."""

import asyncio
import cProfile
import json
import pstats

import pytest

from cleancut import Agent, Context, Line, Participant, Say, current, handler
from cleancut.adapters import model_step
from cleancut.adapters.models import in_client
from cleancut.testing import Cluster
from participant.state.long.watch import watch_of
from tests.frameworks.adapters_cost import ADAPTERS, TEXT


async def calls_in(awaitable, functions):
    with cProfile.Profile() as profile:
        await awaitable
    return sum(counts[1] for (_, _, name), counts in pstats.Stats(profile).stats.items() if name in functions)


async def beyond_the_bare_framework(folder, adapter, *functions):
    """How many more calls of these functions each turn makes."""
    seen, more = [], []
    kind, bare = ADAPTERS[adapter](seen)
    async with Participant(hosts=[kind], folder=folder) as host:
        await host.call("desk/ann", TEXT)
        for _ in range(4):
            hosted = await calls_in(host.call("desk/ann", TEXT), functions)
            more.append(hosted - await calls_in(bare(seen[:-1]), functions))
    return more


@pytest.mark.parametrize(
    ("programs", "arguments"),
    [
        ("pydantic_ai_programs", ["pydantic-ai", "dump_json", "validate_json"]),
        ("openai_agents_programs", ["openai-agents", "_to_dump_compatible_internal"]),
    ],
)
def test_a_later_turn_converts_no_more_messages_than_an_early_one(rig, programs, arguments):
    more = rig.run(
        f"tests.frameworks.{programs}:tests.frameworks.test_adapters_cost:beyond_the_bare_framework", *arguments
    )
    assert min(more) == max(more) > 0


def test_no_line_of_a_long_transcript_is_watched():
    assert watch_of([Line("user", "hello")]) is None
    assert watch_of([Say("hello")]) is not None


class OwnModel:
    pass


@pytest.mark.parametrize(("model", "lanes"), [(json.JSONDecoder(), 1), (OwnModel(), 2)])
async def test_the_tasks_of_a_librarys_client_get_no_lanes_but_those_of_a_step_inside_it_do(model, lanes):
    async def lane():
        return current().current_lane().name

    async def count():
        return len({*await asyncio.gather(lane(), lane())})

    async def request():
        with in_client(model):
            return [await count(), await asyncio.create_task(model_step(count))]

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> list[int]:
            return [*await model_step(request), await count()]

    async with Cluster(hosts=[Desk]) as cluster:
        assert await cluster.call("desk/ann", Say("hello")) == [lanes, 2, 2]
