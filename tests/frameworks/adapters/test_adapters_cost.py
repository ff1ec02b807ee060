"""Counts behind the figures of `adapters_cost`. They do not depend on the machine."""

import asyncio
import json
import weakref

import pytest

from cleancut import Agent, Context, Line, Participant, Say, Words, current, handler
from cleancut.adapters import model_step
from cleancut.adapters.models import in_client
from cleancut.testing import Cluster
from participant.state.long.watch import watch_of
from protocol.system.python_gc import collector_off
from tests.frameworks.adapters.call_counts import calls_in
from tests.frameworks.adapters_cost import ADAPTERS, TEXT
from tests.support.waiting import until


async def beyond_the_bare_framework(folder, adapter, *functions):
    """How many more calls of these functions each turn makes."""
    seen = []
    more = []
    kind, bare = ADAPTERS[adapter](seen)
    async with Participant(hosts=[kind], folder=folder) as host:
        await host.call("desk/ann", TEXT)
        for _ in range(4):
            hosted = await calls_in(host.call("desk/ann", TEXT), functions)
            more.append(hosted - await calls_in(bare(seen[:-1]), functions))
    return more


@pytest.mark.thorough(but=["pydantic_ai_programs-arguments0"])
@pytest.mark.parametrize(
    ("programs", "arguments"),
    [
        ("pydantic_ai_programs", ["pydantic-ai", "dump_json", "validate_json"]),
        ("openai_agents_programs", ["openai-agents", "_to_dump_compatible_internal"]),
    ],
)
def test_a_later_turn_converts_no_more_messages_than_an_early_one(rig, programs, arguments):
    more = rig.run(
        f"tests.frameworks.programs.{programs}:tests.frameworks.adapters.test_adapters_cost:beyond_the_bare_framework",
        *arguments,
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


class Prompt:
    """Stands for the copy of a conversation that a framework makes for one request."""


@pytest.mark.parametrize("takes_steps", [False, True])
async def test_finished_request_frees_its_prompt_without_garbage_collection(tmp_path, takes_steps):
    alive = weakref.WeakSet()

    async def ask():
        alive.add(prompt := Prompt())

        async def request():
            return await current().step(str, id(prompt)) if takes_steps else "hello"

        await model_step(request)

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> int:
            for _ in range(20):
                await asyncio.create_task(ask())
            return len(alive)

    async with Participant(hosts=[Desk], folder=tmp_path) as host:
        with collector_off():
            assert await host.call("desk/ann", Say("hello")) <= 1


async def test_listener_does_not_start_a_task_per_streamed_word(tmp_path):
    heard = asyncio.Queue()

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            for _ in range(200):
                ctx.stream("word")
                await heard.get()

    async def listen():
        async for word in host.stream("desk/ann", Say("hello")):
            heard.put_nowait(word)

    async with Participant(hosts=[Desk], folder=tmp_path) as host:
        assert 0 < await calls_in(listen(), ["create_task"]) < 50


async def test_streamed_words_are_batched_and_the_last_one_is_not_delayed(tmp_path):
    heard = []
    whole = asyncio.Event()

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            for number in range(500):
                ctx.stream(Words(str(number)))
                await until(lambda: heard)
                for _ in range(4):  # as many rounds as a listener needs to wake
                    await asyncio.sleep(0)
            await whole.wait()

    async def listen():
        async for word in host.stream("desk/ann", Say("hello")):
            heard.append(int(word))
            if word == "499":
                whole.set()

    async with Participant(hosts=[Desk], folder=tmp_path) as host:
        assert 0 < await calls_in(listen(), ["parse_event_id"]) < 200
    assert heard == [*range(500)]


def test_the_sdk_adapter_does_not_deepcopy_earlier_messages(rig):
    program = f"tests.frameworks.programs.openai_agents_programs:{__name__}:beyond_the_bare_framework"
    more = rig.run(program, "openai-agents", "deepcopy")
    assert min(more) == max(more)


def texts_after_changes_in_place(folder):
    import pydantic_ai as ai

    from cleancut.pydantic_ai.memory import Memory

    changes = [
        lambda answer: setattr(answer, "model_name", "new"),
        lambda answer: setattr(answer, "parts", answer.parts[:1]),
        lambda answer: answer.parts.pop(),
        lambda answer: answer.parts.reverse(),
        lambda answer: setattr(answer.parts[0], "content", "new"),
        lambda answer: answer.parts[1].args["what"].append("new"),
        lambda answer: setattr(answer.usage, "input_tokens", 7),
        lambda answer: answer.usage.details.update(new=1),
        vars,
    ]
    found = []
    for change in changes:
        memory = Memory([])
        memory.update([ai.ModelResponse([ai.TextPart("so"), ai.ToolCallPart("buy", {"what": ["tea"]})])])
        change(answer := memory.messages[0])
        found.append([memory.update([answer]), Memory(memory.texts).messages == [answer]])
    return found


def test_in_place_changes_to_old_messages_are_saved_and_reads_are_not_changes(rig):
    found = rig.run(
        "tests.frameworks.programs.pydantic_ai_programs:tests.frameworks.adapters.test_adapters_cost:texts_after_changes_in_place"
    )
    assert found == [*[[0, True]] * 8, [1, True]]
