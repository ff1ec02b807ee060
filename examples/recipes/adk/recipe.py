"""A conversation with an agent of Google's ADK that survives every crash, also while it waits for an approval.

Run ``GOOGLE_API_KEY=... python recipe.py "Buy tea and jam"``, and then again with the next message. Jam needs an
approval: find it with ``cleancut questions list --dir ./buyer``.

Make tools ``async``: ADK calls a plain one on the event loop, where it cannot wait for a step.
"""

import asyncio
import sys
from datetime import UTC, datetime

from google.adk import Agent as AdkAgent
from google.adk.events import Event
from google.adk.runners import InMemoryRunner
from google.adk.tools import FunctionTool
from google.genai.types import Content, FunctionCall, FunctionResponse, Part

from cleancut import Agent, Context, Participant, Say, handler, once, record_model_calls, value

record_model_calls()
CONFIRMATION = "adk_request_confirmation"


def order(what: str) -> str:
    print("ordering", what, flush=True)  # call your shop here
    return f"{what} is ordered"


def instructions() -> str:
    return f"You buy things. It is {datetime.now(UTC)}."


@once(cut_off="repeat")  # if the shop could take an order twice, write @once
async def buy(what: str) -> str:
    """Buy one thing."""
    return await asyncio.to_thread(order, what)


def is_expensive(what: str) -> bool:
    return what == "jam"


async def confirm(ctx: Context, request: FunctionCall) -> Part:
    """Ask a person. The question leaves ADK's ids out, because a replay generates new ones."""
    call = request.args["originalFunctionCall"]
    approved = await ctx.ask({"tool": call["name"], "arguments": call["args"]}, answer=bool)
    return Part(function_response=FunctionResponse(id=request.id, name=CONFIRMATION, response={"confirmed": approved}))


class Buyer(Agent, kind="buyer"):
    events = value(list[str], default=[])
    """ADK's session as JSON. Its events also have the changes to the session's state."""

    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        tools = [FunctionTool(buy, require_confirmation=is_expensive)]
        buyer = AdkAgent(name="buyer", model="gemini-2.5-flash", instruction=instructions(), tools=tools)
        ids = {"user_id": self.name, "session_id": self.name}
        # Each turn builds its own session. A session database would get a replayed turn's events twice.
        async with InMemoryRunner(buyer) as runner:
            sessions = runner.session_service
            session = await sessions.create_session(app_name=runner.app_name, **ids)
            for saved in self.events:
                await sessions.append_event(session, Event.model_validate_json(saved))

            parts = [Part(text=say.text)]
            while parts:  # a run ends when it needs approvals, and the next one gets the answers
                message = Content(role="user", parts=parts)
                events = [event async for event in runner.run_async(new_message=message, **ids)]
                calls = [call for event in events for call in event.get_function_calls()]
                parts = [await confirm(ctx, call) for call in calls if call.name == CONFIRMATION]

            session = await sessions.get_session(app_name=runner.app_name, **ids)
        self.events += [event.model_dump_json(exclude_none=True) for event in session.events[len(self.events) :]]
        return events[-1].content.parts[0].text


async def main(folder: str, text: str) -> str:
    async with Participant(hosts=[Buyer], folder=folder) as host:
        # After a crash, the same token waits for the same turn.
        return await host.call("buyer/ann", Say(text), token=text[:100], timeout=None, answer=str)


if __name__ == "__main__":
    print(asyncio.run(main("./buyer", sys.argv[1])))
