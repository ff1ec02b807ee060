"""A user edits a message, has one answered again, and tries a second way."""

from pathlib import Path

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI

from cleancut import History, Participant, langgraph, openai_agents
from cleancut import pydantic_ai as with_pydantic_ai

agents.set_tracing_disabled(True)
KINDS = {
    "langgraph": lambda: langgraph.kind("chat", create_agent(ChatOpenAI(model="m", max_retries=0)), undo=5),
    "pydantic_ai": lambda: with_pydantic_ai.kind("chat", pydantic_ai.Agent("openai-chat:m"), undo=5),
    "openai_agents": lambda: openai_agents.kind("chat", agents.Agent("chat", model="m"), undo=5),
}


async def edit(folder, framework):
    async with Participant(hosts=[KINDS[framework]()], folder=folder) as team:
        for text in ("word1", "word2"):
            await team.call("chat/ann", text, token=text)
        preview = str(await team.undo("chat/ann", check=True))
        for _ in range(2):
            await team.undo("chat/ann")
            await team.call("chat/ann", "word3")
        await team.undo("chat/ann", "word1")
        await team.redo("chat/ann")
        await team.call("chat/ann", "word4", token="word4")
        await team.copy("chat/ann", "chat/bob", before="word4")
        await team.call("chat/bob", "word5")
        return preview, [line.text for line in await team.call("chat/ann", History()) if line.role == "user"]


async def refund_again(folder, framework):
    """Each run sends the same message. The second one undoes the first before that."""
    bank = Path(folder).with_suffix(".bank")

    def refund(order: int) -> str:
        """Pay an order back."""
        with bank.open("a") as file:
            print(order, file=file)
        return "receipt-41"

    if framework == "langgraph":
        chat = langgraph.kind("chat", create_agent(ChatOpenAI(model="m", max_retries=0), [refund]), undo=5)
    elif framework == "pydantic_ai":
        chat = with_pydantic_ai.kind("chat", pydantic_ai.Agent("openai-chat:m", tools=[refund]), undo=5)
    else:
        chat = openai_agents.kind("chat", agents.Agent("chat", model="m", tools=[agents.function_tool(refund)]), undo=5)
    async with Participant(hosts=[chat], folder=folder) as team:
        if bank.exists():
            await team.undo("chat/ann")
        reply = await team.call("chat/ann", "Order 7 is broken.")
        preview = await team.undo("chat/ann", check=True)
    return reply, bank.read_text().split(), [row.name for row in preview.agents[0].world]
