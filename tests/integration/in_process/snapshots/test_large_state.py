"""A large `keyed` field costs what a dict does, and a large value that is logged whole gets a warning."""

import asyncio
import random
import sys
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest

from cleancut import Agent, Context, Participant, Rejected, handler, keyed, value
from participant.state import cells, keyed_state
from participant.state.keyed_state import KeyedState
from participant.state.long import values

script = SimpleNamespace(run=None)


@dataclass
class Run:
    pass


class Table(Agent, kind="table"):
    rows = keyed(int, int)
    pages = keyed(tuple[int, int], list[str])
    matrix = value(np.ndarray)
    layers = value(dict[str, np.ndarray], default={})
    blocks = keyed(int, np.ndarray)

    @handler
    async def on_run(self, ctx: Context, _: Run) -> None:
        await script.run(self, ctx)


async def in_turn(team, function):
    """Run a function as a handler, and raise its error here instead of retrying it."""
    outcome = asyncio.get_running_loop().create_future()

    async def run(table, ctx):
        try:
            result = function(table, ctx)
            outcome.set_result(await result if asyncio.iscoroutine(result) else result)
        except Exception as error:  # noqa: BLE001 - the test raises it
            outcome.set_exception(error)

    script.run = run
    await team.call("table/a", Run())
    return await outcome


@pytest.fixture
async def team(tmp_path):
    async with Participant(hosts=[Table], folder=tmp_path) as participant:
        yield participant


async def test_length_and_iterators_agree_with_a_set_under_random_changes(team):
    """A keyed field and a plain set get the same random changes, across commits and turns.

    There are only twelve keys, so the same key is often deleted and added again within a turn.
    """
    choices = random.Random(1)
    model = set()

    async def change(table, ctx):
        iterators = []
        for _ in range(150):
            key = choices.randrange(12)
            action = choices.choices(["set", "delete", "pop first", "commit"], [20, 8, 8, 1])[0]
            if action == "set":
                table.rows[key] = 1
                model.add(key)
            elif action == "delete":
                table.rows.pop(key, None)
                model.discard(key)
            elif action == "commit":
                await ctx.commit()
            elif model:
                model.remove(table.rows.popitem()[0])
            assert len(table.rows) == len(model)
            iterators.append((iter(table.rows), sorted(model)))
        # Each iterator has the keys of its creation, whatever has changed since.
        for iterator, expected in iterators:
            assert sorted(iterator) == expected

    for _ in range(20):
        await in_turn(team, change)


def count_calls(function):
    events = []
    sys.setprofile(lambda *_: events.append(None))
    try:
        function()
    finally:
        sys.setprofile(None)
    return len(events)


async def test_a_queue_of_ten_times_the_size_takes_the_same_work_for_each_key(team):
    async def calls_per_key(size):
        def rotate(rows):
            # Twice its size, so that it also drops keys that this turn has added.
            for key in range(size, 3 * size):
                rows[key] = len(rows)
                del rows[next(iter(rows))]

        await in_turn(team, lambda table, _: table.rows.clear())
        await in_turn(team, lambda table, _: table.rows.update(dict.fromkeys(range(size), 0)))
        return await in_turn(team, lambda table, _: count_calls(lambda: rotate(table.rows))) / size

    assert await calls_per_key(500) < 1.1 * await calls_per_key(50)


@pytest.mark.parametrize("declared", [False, True], ids=["woken", "restored"])
async def test_the_event_loop_runs_between_the_segments_of_a_large_field(tmp_path, monkeypatch, declared):
    """A restart decodes a keyed field of 2 MB.

    A callback marks each iteration of the event loop, so the test counts segments per iteration and needs no timing.
    """

    def participant():
        return Participant(Table("a"), folder=tmp_path) if declared else Participant(hosts=[Table], folder=tmp_path)

    pages = {(number, 0): ["x" * 1_000] for number in range(2_000)}
    async with participant() as team:
        await in_turn(team, lambda table, _: table.pages.update(pages))
    loop = asyncio.get_running_loop()
    decode_into = KeyedState.decode_into
    since_pause = []
    streaks = []

    def watched(cell, *arguments):
        since_pause.append(cell.name)
        streaks.append(since_pause.count("pages"))
        loop.call_soon(since_pause.clear)
        decode_into(cell, *arguments)

    monkeypatch.setattr(KeyedState, "decode_into", watched)
    async with participant() as team:
        assert await in_turn(team, lambda table, _: table.pages == pages)
    assert len(streaks) > 8
    assert max(streaks) == 1


@pytest.mark.parametrize(
    ("write", "warnings"),
    [
        pytest.param(lambda table, array: setattr(table, "matrix", array), 1, id="a value"),
        pytest.param(lambda table, array: table.layers.update(first=array), 1, id="inside a dict"),
        pytest.param(lambda table, array: table.blocks.update({0: array}), 1, id="under one key"),
        pytest.param(lambda table, array: table.blocks.update(enumerate(array)), 0, id="in rows"),
        pytest.param(lambda table, array: table.blocks.update({len(table.blocks): array}), 0, id="never changed"),
    ],
)
async def test_a_large_array_that_changes_is_reported_once(team, monkeypatch, caplog, write, warnings):
    for module in (cells, keyed_state, values):
        monkeypatch.setattr(module, "LARGE_CHANGE_BYTES", 50_000)
    for number in range(3):
        await in_turn(team, lambda table, _, number=number: write(table, np.full((10, 1_000), number)))
    assert caplog.text.count("Split it into rows or blocks of a keyed field") == warnings


async def test_a_rejected_turn_does_not_change_the_length_in_the_next(team):
    async def add_and_reject(table, ctx):
        table.rows.update({1: 1, 2: 2})
        raise Rejected(f"{len(table.rows)} rows")

    def add_one(table, ctx):
        table.rows[3] = 3
        return len(table.rows)

    script.run = add_and_reject
    with pytest.raises(Rejected, match="2 rows"):
        await team.call("table/a", Run())
    assert await in_turn(team, add_one) == 1
