"""What the adapters cost in CPU, as a ratio to the bare framework in the same run. Both sides stream.

    python -m tests.frameworks.adapters_cost [langgraph] [pydantic-ai] [openai-agents] [--only request] [--turns 500]

request       A new conversation with three requests, two tool calls and an answer of 50 words. It uses the framework's
              OpenAI client and a stand-in model, whose CPU is not counted.
conversation  One more turn after 2,000. The model is a function, since a real client's work on 4,000 messages would
              hide the adapter's. The bare framework gets the same messages, and saves nothing.

Each side has a process, and they take turns. All CPU of the process counts, with its logs, history and epochs.
"""

import argparse
import asyncio
import cProfile
import gc
import multiprocessing
import os
import pickle
import shutil
import statistics
import tempfile
import time
from contextlib import AsyncExitStack, nullcontext
from pathlib import Path

from cleancut import Participant
from cleancut.testing import StandInModel
from simulations.processes.bench.supervisor import supervised

TEXT = "Tell me more about the order that I have made. " * 2
WORDS = ["word "] * 50
BARS = {"request": 1.6, "conversation": 1.3}
LANGGRAPH_BARS = BARS | {"request": 2}
TURNS_OF_A_CYCLE = {"request": 10, "conversation": 3}


async def look_up(order: int) -> str:
    """Find an order."""
    return f"Order {order} is on its way."


def script(call):
    return [("look_up", {"order": call.round})] if call.round < 2 else "".join(WORDS)


# Each gives the kind, and a function that runs a bare turn after some messages. With `seen`, the model is a function
# that
# leaves the messages of its last request there. `shape` is given the model's memory before each request, and may
# replace it.


def langgraph(seen, shape=None):
    from langchain.agents import create_agent
    from langchain.agents.middleware import before_model
    from langchain_core.language_models import BaseChatModel
    from langchain_core.messages import AIMessageChunk, RemoveMessage
    from langchain_core.outputs import ChatGenerationChunk
    from langchain_openai import ChatOpenAI
    from langgraph.graph.message import REMOVE_ALL_MESSAGES

    from cleancut.langgraph import kind

    class Model(BaseChatModel):
        _llm_type = "function"

        def _generate(self, *_, **__):
            raise AssertionError("both sides must stream")

        async def _astream(self, messages, *_, **__):
            seen[:] = messages
            yield ChatGenerationChunk(message=AIMessageChunk("".join(WORDS)))

    @before_model
    async def reshape(state, _):
        if len(memory := shape(state["messages"])) != len(state["messages"]):
            return {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), *memory]}
        return None

    more = [reshape] if shape else []
    graph = create_agent(ChatOpenAI(model="m"), [look_up]) if seen is None else create_agent(Model(), middleware=more)

    async def bare(past):
        async for _ in graph.astream({"messages": [*past, ("user", TEXT)]}, stream_mode="messages"):
            pass

    return kind("desk", graph), bare


def pydantic_ai(seen, shape=None):
    from pydantic_ai import Agent
    from pydantic_ai.capabilities import ProcessHistory
    from pydantic_ai.models.function import FunctionModel

    from cleancut.pydantic_ai import kind

    async def model(messages, _):
        seen[:] = messages
        yield "".join(WORDS)

    async def listen(_, events):
        async for _ in events:
            pass

    agent = Agent(FunctionModel(stream_function=model), capabilities=[ProcessHistory(shape)] if shape else [])
    agent = Agent("openai-chat:m", tools=[look_up]) if seen is None else agent
    return kind("desk", agent), lambda past: agent.run(TEXT, message_history=past, event_stream_handler=listen)


def openai_agents(seen, shape=None):
    import agents
    from openai.types import responses

    from cleancut.openai_agents import kind

    class Model(agents.Model):
        get_response = None

        async def stream_response(self, system_instructions, input, *_, **__):  # noqa: A002 - the SDK's name
            seen[:] = shape(input) if shape else input
            key = f"{len(input)}"
            text = responses.ResponseOutputText(type="output_text", text="".join(WORDS), annotations=[])
            message = responses.ResponseOutputMessage(
                id=f"msg_{key}", type="message", role="assistant", status="completed", content=[text]
            )
            if len(seen) != len(input):  # only the filter of a handoff can replace the memory
                message = responses.ResponseFunctionToolCall(
                    type="function_call", name="transfer_to_desk", call_id="call", arguments="{}"
                )
            whole = responses.Response(
                id=f"resp_{key}",
                created_at=1,
                model="m",
                object="response",
                output=[message],
                status="completed",
                tool_choice="auto",
                tools=[],
                parallel_tool_calls=False,
            )
            yield responses.ResponseTextDeltaEvent(
                type="response.output_text.delta",
                delta=text.text,
                item_id=f"msg_{key}",
                output_index=0,
                content_index=0,
                logprobs=[],
                sequence_number=0,
            )
            yield responses.ResponseCompletedEvent(type="response.completed", response=whole, sequence_number=1)

    agents.set_tracing_disabled(True)
    settings = {"model": "m", "tools": [agents.function_tool(look_up)]} if seen is None else {"model": Model()}
    agent = agents.Agent(name="Desk", **settings)
    if shape:
        agent.handoffs.append(
            agents.handoff(
                agent,
                input_filter=lambda data: data.clone(input_history=tuple(seen), pre_handoff_items=(), new_items=()),
            )
        )

    async def bare(past):
        async for _ in agents.Runner.run_streamed(agent, [*past, {"role": "user", "content": TEXT}]).stream_events():
            pass

    return kind("desk", agent), bare


ADAPTERS = {"langgraph": langgraph, "pydantic-ai": pydantic_ai, "openai-agents": openai_agents}


async def grow(adapter, turns, folder):
    """Real turns. The model's memory is put aside until the last one, or they would take a quarter of an hour."""
    aside = []

    def shape(messages):
        if len(aside) + len(messages) == 2 * turns - 1:
            messages = [*aside, *messages]
            aside[:] = []
        elif len(messages) > 20:
            aside.extend(messages[:-1])
            return messages[-1:]
        return messages

    async with Participant(hosts=[ADAPTERS[adapter]([], shape)[0]], folder=folder) as host:
        for _ in range(turns):
            await host.call("desk/0", TEXT, timeout=None)


async def side(adapter, row, given, pipe, past):
    """`past` is None under Cleancut.

    It sends the messages that the bare side needs, and then its CPU for each cycle.
    """
    seen = [] if row == "conversation" else None
    hosted = past is None
    number = 0
    kind, bare = ADAPTERS[adapter](seen)
    async with AsyncExitStack() as stack:
        if hosted:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            if row == "conversation":
                kept = given.keep and given.keep / f"{adapter}-{given.turns}"
                if kept and kept.exists():
                    shutil.copytree(kept, folder, dirs_exist_ok=True)
                else:
                    await grow(adapter, given.turns - 2, folder)
                    if kept:
                        shutil.copytree(folder, kept)
            host = await stack.enter_async_context(Participant(hosts=[kind], folder=folder))

        async def turn():
            nonlocal number
            number += row == "request"
            if not hosted:
                return await bare(past)
            words = [item async for item in host.stream(f"desk/{number}", TEXT, timeout=None) if isinstance(item, str)]
            assert "".join(words) == "".join(WORDS), words
            return None

        for _ in range(3):
            await turn()
        gc.collect()
        gc.freeze()  # one collection of all that is imported would outweigh many turns, of whichever side it hits
        assert seen is None or len(seen) == 2 * given.turns + 1, f"the model has got {len(seen)} messages"
        pipe.send(seen[:-1] if seen and hosted else [])
        before = None
        profile = cProfile.Profile(time.thread_time) if given.profile else nullcontext()
        while await asyncio.to_thread(pipe.recv):
            before = before or time.process_time()
            with profile:
                for _ in range(TURNS_OF_A_CYCLE[row]):
                    await turn()
            pipe.send((now := time.process_time()) - before)
            before = now
        if given.profile:
            profile.dump_stats(given.profile / f"{adapter}-{row}-{'hosted' if hosted else 'bare'}.prof")


def measure(adapter, row, given):
    """Seconds of CPU in each cycle, under Cleancut and bare."""
    forking = multiprocessing.get_context("spawn")
    pipes = []
    processes = []
    past = None
    for _ in range(2):
        ours, theirs = forking.Pipe()
        processes.append(forking.Process(target=_run, args=(adapter, row, given, theirs, past), daemon=True))
        processes[-1].start()
        theirs.close()
        pipes.append(ours)
        past = ours.recv_bytes()
    cycles = [[pipe.send(True) or pipe.recv() for pipe in pipes] for _ in range(given.cycles)]
    for pipe, process in zip(pipes, processes, strict=True):
        pipe.send(False)
        process.join()
    return cycles


def _run(adapter, row, given, pipe, past):
    asyncio.run(side(adapter, row, given, pipe, past and pickle.loads(past)))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("adapters", nargs="*", help="default: all")
    parser.add_argument("--only", choices=BARS)
    parser.add_argument("--turns", type=int, default=2000)
    parser.add_argument("--cycles", type=int, default=7)
    parser.add_argument("--keep", type=Path, help="a folder for the grown conversations, which later runs start from")
    parser.add_argument("--profile", type=Path, help="a folder for a profile of each side; the ratios then say little")
    given = parser.parse_args()
    with StandInModel(script) as model:
        os.environ.update(model.environment, LANGSMITH_TRACING="false", PYDANTIC_AI_NO_BANNER="1")
        for row in [given.only] if given.only else BARS:
            for adapter in given.adapters or ADAPTERS:
                cycles = measure(adapter, row, given)
                count = TURNS_OF_A_CYCLE[row] * (3 if row == "request" else 1)
                hosted, bare = (sum(samples) / given.cycles / count * 1e3 for samples in zip(*cycles, strict=True))
                ratios = sorted(one / two for one, two in cycles)
                ratio = statistics.median(ratios)
                bar = (LANGGRAPH_BARS if adapter == "langgraph" else BARS)[row]
                print(
                    f"{row:12} {adapter:13} {hosted:6.1f} ms, bare {bare:6.1f} ms: {ratio:.2f} ({ratios[0]:.2f} "
                    f"to {ratios[-1]:.2f}); "
                    f"the goal of {bar} is {'met' if ratio <= bar else 'missed'}",
                    flush=True,
                )


if __name__ == "__main__":
    with supervised():
        main()
