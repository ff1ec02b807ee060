"""A user edits a message, has one answered again, and tries a second way."""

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
        return preview, [each.text for each in await team.call("chat/ann", History()) if each.role == "user"]
