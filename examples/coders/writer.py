"""A deepagents writer with a folder and a shell per conversation. Run `python writer.py CLUSTER_FOLDER`."""

import asyncio
import os
import sys

from deepagents import create_deep_agent
from deepagents.backends import LocalShellBackend
from langchain_openai import ChatOpenAI

from cleancut import Participant, as_tool
from cleancut.langgraph import kind

FOLDER = "./writer/{name}"

graph = create_deep_agent(
    ChatOpenAI(model=os.environ["MODEL"]),
    [as_tool("reviewer/{name}", "Runs a Python module and its doctests. Send the whole source, and nothing else.")],
    system_prompt="Keep all code in shop.py, with doctests. Add a line to CHANGES, and have each change reviewed.",
    backend=LocalShellBackend(root_dir=FOLDER, env={"PATH": os.environ["PATH"]}),
)
Writer = kind("writer", graph, workspace=FOLDER, undo=20, cut_off={"execute": "repeat"})


async def main(folder: str) -> None:
    async with Participant(hosts=[Writer], id="writer", folder=folder) as host:
        await host.wait_member()
        print("the writer is ready", flush=True)
        await host.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
