"""A LangGraph graph with a real model that runs on a CPU: three ideas, and then a story of them.

    pip install ".[langgraph]" torch transformers
    python examples/small_model.py ./stories "a lighthouse keeper"

The model is downloaded when first used, about 270 MB. It samples, so it hardly says the same thing twice. Kill the
program at any time and run it again: the ideas that it has printed are kept, and only the request that was cut off is
made again.
"""

import argparse
import asyncio
import operator
from functools import cache
from typing import Annotated, Any, TypedDict

from langgraph.graph import START, StateGraph

from cleancut import Participant
from cleancut.langgraph import kind

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@cache
def model() -> Any:
    from transformers import pipeline

    return pipeline("text-generation", MODEL)


def write(what: str, prompt: str, tokens: int) -> str:
    print(f"asking for {what}", flush=True)
    found = model()([{"role": "user", "content": prompt}], max_new_tokens=tokens, do_sample=True, temperature=0.7)
    text = " ".join(found[0]["generated_text"][-1]["content"].split())
    print(f"  {text}", flush=True)
    return text


class Story(TypedDict):
    topic: str
    ideas: Annotated[list[str], operator.add]
    story: str


def think(state: Story) -> dict[str, Any]:
    prompt = f"In one short sentence, name something that could happen to {state['topic']}."
    return {"ideas": [write(f"idea {len(state['ideas']) % 3 + 1}", prompt, 30)]}


def tell(state: Story) -> dict[str, Any]:
    prompt = "\n".join([f"Write a very short story about {state['topic']}, from these ideas:", *state["ideas"][-3:]])
    return {"story": write("the story", prompt, 80)}


builder = StateGraph(Story).add_node(think).add_node(tell).add_edge(START, "think")
graph = builder.add_conditional_edges("think", lambda state: "think" if len(state["ideas"]) % 3 else "tell").compile()

# Nothing above knows of Cleancut.
Teller = kind(
    "teller",
    graph,
    input=lambda topic: {"topic": topic},
    reply=lambda state: "\n".join([*(f"idea: {each}" for each in state["ideas"][-3:]), f"story: {state['story']}"]),
)


async def main(folder: str, topic: str) -> None:
    async with Participant(hosts=[Teller], folder=folder) as host:
        print(await host.call("teller/main", topic, token=topic, timeout=None))  # one token is one run


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder")
    parser.add_argument("topic")
    asyncio.run(main(**vars(parser.parse_args())))
