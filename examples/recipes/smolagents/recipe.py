"""An agent of smolagents that survives every crash: ``OPENAI_API_KEY=... python recipe.py "Buy tea and milk"``.

``run`` blocks, so it runs in a thread.
"""

import asyncio
import sys
from datetime import UTC, datetime

from smolagents import OpenAIModel, Tool, ToolCallingAgent

from cleancut import Agent, Context, Participant, Say, handler, once, record_model_calls

record_model_calls()


def order(what: str) -> str:
    print("ordering", what, flush=True)  # call your shop here
    return f"{what} is ordered"


def instructions() -> str:
    return f"You buy things. It is {datetime.now(UTC)}."


class Buy(Tool):
    name, description, output_type = "buy", "Buy one thing.", "string"
    inputs = {"what": {"type": "string", "description": "The thing."}}  # noqa: RUF012

    @once(cut_off="repeat")  # if the shop could take an order twice, write @once
    def forward(self, what: str) -> str:
        return order(what)


class Buyer(Agent, kind="buyer"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        buyer = ToolCallingAgent([Buy()], OpenAIModel("gpt-4o"), instructions=instructions(), verbosity_level=0)
        return str(await asyncio.to_thread(buyer.run, say.text))


async def main(folder: str, text: str) -> str:
    async with Participant(hosts=[Buyer], folder=folder) as host:
        # After a crash, the same token waits for the same turn.
        return await host.call("buyer/ann", Say(text), token=text[:100], timeout=None, answer=str)


if __name__ == "__main__":
    print(asyncio.run(main("./buyer", sys.argv[1])))
