"""Coders with a folder for each conversation, in the three frameworks."""

import subprocess
from pathlib import Path

import agents
import pydantic_ai
from deepagents import create_deep_agent
from deepagents.backends import LocalShellBackend
from langchain_openai import ChatOpenAI

from cleancut import Participant, Say, current_workspace, langgraph, openai_agents
from cleancut import pydantic_ai as with_pydantic_ai
from tests.frameworks.rig import act_blocking
from tests.support.programs.generated_files import append
from tests.support.waiting import until

agents.set_tracing_disabled(True)


def shell(word: str) -> str:
    """Note a word."""
    subprocess.run(["sh", "-c", f"echo {word} >> notes"], cwd=current_workspace(), check=True)
    return act_blocking(f"note {word}")


class Slow(LocalShellBackend):
    def write(self, file_path, content):
        result = super().write(file_path, content)
        act_blocking("write")
        return result

    def edit(self, *arguments, **settings):
        result = super().edit(*arguments, **settings)
        act_blocking("edit")
        return result


def coder(framework, pattern):
    settings = {"workspace": pattern, "cut_off": {"shell": "repeat", "execute": "repeat"}}
    if framework == "deepagents":
        graph = create_deep_agent(ChatOpenAI(model="m", max_retries=0), [shell], backend=Slow(root_dir=pattern))
        return langgraph.kind("coder", graph, **settings)
    if framework == "pydantic_ai":
        return with_pydantic_ai.kind("coder", pydantic_ai.Agent("openai-chat:m", tools=[shell]), **settings)
    return openai_agents.kind(
        "coder", agents.Agent("coder", model="m", tools=[agents.function_tool(shell)]), **settings
    )


async def chat(folder, framework, texts):
    async with Participant(hosts=[coder(framework, f"{Path(folder).parent}/projects/{{name}}")], folder=folder) as host:
        return [await host.call(f"coder/{name}", Say(text), token=name, timeout=None) for name, text in texts.items()]


async def review(folder, text, end):
    """A person edits a file while the conversation sleeps at an approval."""
    pattern = f"{Path(folder).parent}/projects/{{name}}"
    backend = LocalShellBackend(root_dir=pattern)
    model = ChatOpenAI(model="m", max_retries=0)
    graph = create_deep_agent(model, backend=backend, interrupt_on={"execute": True})
    async with Participant(
        hosts=[langgraph.kind("coder", graph, workspace=pattern)], folder=folder, idle_after=0.1
    ) as host:
        await host.ingest("coder/ann", Say(text))
        await until(lambda: host.questions() and host.statistics()["agents_asleep"])
        append(Path(pattern.format(name="ann"), "a"), " and jam")
        if end == "stop":
            await host.cancel("coder/ann")
        else:
            await host.answer(host.questions()[0].token, {"decisions": [{"type": "approve"}]})
        await host.call("coder/ann", Say("thanks"))
