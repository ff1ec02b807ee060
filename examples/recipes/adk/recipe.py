"""An agent of Google's ADK that survives every crash: ``GOOGLE_API_KEY=... python recipe.py "Buy tea and milk"``.

Make tools ``async``: ADK calls a plain one on the event loop, where it cannot wait for a step.
"""

import asyncio
import sys
from datetime import UTC, datetime

from google.adk import Agent as AdkAgent
from google.adk.runners import InMemoryRunner

from cleancut import Agent, Context, Participant, Say, handler, once, record_model_calls

record_model_calls()


def order(what: str) -> str:
    print("ordering", what, flush=True)  # call your shop here
    return f"{what} is ordered"


def instructions() -> str:
    return f"You buy things. It is {datetime.now(UTC)}."


@once(cut_off="repeat")  # if the shop could take an order twice, write @once
async def buy(what: str) -> str:
    """Buy one thing."""
    return await asyncio.to_thread(order, what)


class Buyer(Agent, kind="buyer"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        buyer = AdkAgent(name="buyer", model="gemini-2.5-flash", instruction=instructions(), tools=[buy])
        async with InMemoryRunner(buyer) as runner:
            events = await runner.run_debug(say.text, quiet=True)
        return events[-1].content.parts[0].text


async def main(folder: str, text: str) -> str:
    async with Participant(hosts=[Buyer], folder=folder, strict=3) as host:
        # After a crash, the same token waits for the same turn.
        return await host.call("buyer/ann", Say(text), token=text[:100], timeout=None, answer=str)


if __name__ == "__main__":
    print(asyncio.run(main("./buyer", sys.argv[1])))
