"""An agent of LlamaIndex that survives every crash: ``OPENAI_API_KEY=... python recipe.py "Buy tea and milk"``.

LlamaIndex streams the model's answers, and calls plain tools in threads.
"""

import asyncio
import sys
from datetime import UTC, datetime

from llama_index.core.agent.workflow import FunctionAgent
from llama_index.llms.openai import OpenAI

from cleancut import Agent, Context, Participant, Say, handler, once, record_model_calls

record_model_calls()


def order(what: str) -> str:
    print("ordering", what, flush=True)  # call your shop here
    return f"{what} is ordered"


def instructions() -> str:
    return f"You buy things. It is {datetime.now(UTC)}."


@once(cut_off="repeat")  # if the shop could take an order twice, write @once
def buy(what: str) -> str:
    """Buy one thing."""
    return order(what)


class Buyer(Agent, kind="buyer"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        buyer = FunctionAgent(tools=[buy], llm=OpenAI(model="gpt-4o"), system_prompt=instructions())
        return str(await buyer.run(say.text))


async def main(folder: str, text: str) -> str:
    async with Participant(hosts=[Buyer], folder=folder) as host:
        # After a crash, the same token waits for the same turn.
        return await host.call("buyer/ann", Say(text), token=text[:100], timeout=None, answer=str)


if __name__ == "__main__":
    print(asyncio.run(main("./buyer", sys.argv[1])))
