"""A user edits and regenerates the messages of coding agents, whose shell and file tools are declared safe to repeat.

Each message is a JSON list of tool calls. The model makes them in order, and replies with their results.
"""

import asyncio
import json
import os
import shutil
import sys
from pathlib import Path

import agents
import httpx
import pydantic_ai
from deepagents import create_deep_agent
from deepagents.backends import LocalShellBackend
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI

from cleancut import Participant, chat, current_workspace, langgraph, openai_agents, workspace
from cleancut import pydantic_ai as with_pydantic_ai
from tests.support.folders import GIT_ENVIRONMENT, read, shell
from tests.support.programs.chat_desk import body

agents.set_tracing_disabled(True)
PAID = []
RULES = {"execute": "repeat"}
TESTS = f"{sys.executable} -BSc 'import lib; print(lib.dumps([1]), lib.VERSION)' 2>&1 | tail -1"
COMMANDS = [
    "sed -i 's/ *$//; s/^VERSION=/VERSION = /' lib/*.py; tail -1 lib/__init__.py",
    "git commit -qam work > /dev/null; git show HEAD:lib/__init__.py | tail -1",
    "git pull -q --rebase --autostash > /dev/null 2>&1; git commit -qam pulled > /dev/null; git ls-files",
    "mkdir -p docs; cat notes >> docs/notes; echo moved > notes; ls docs",
    "git checkout -qB side; git status -sb",
]


def pay(order: int) -> str:
    """Pay for an order."""
    PAID.append(order)
    return f"receipt {len(PAID)}"


def execute(command: str) -> str:
    """Run a command."""
    return shell(command, current_workspace().path)


async def break_the_code(folder, framework):
    os.chdir(Path(folder).parent)
    tools = [execute, pay]
    settings = {"workspace": "./project", "undo": 5, "cut_off": RULES}
    if framework == "langgraph":
        coder = langgraph.kind("coder", create_agent(ChatOpenAI(model="m"), tools), **settings)
    elif framework == "pydantic_ai":
        coder = with_pydantic_ai.kind("coder", pydantic_ai.Agent("openai-chat:m", tools=tools), **settings)
    else:
        agent = agents.Agent("coder", model="m", tools=[*map(agents.function_tool, tools)])
        coder = openai_agents.kind("coder", agent, **settings)
    replies = []
    async with Participant(hosts=[coder], folder=folder) as team:
        for code in ("good", "broken"):
            calls = [("execute", {"command": command}) for command in (f"echo {code} | tee code", "cat code")]
            replies.append(json.loads(await team.call("coder/ann", json.dumps([*calls, ("pay", {"order": 7})]))))
            await team.undo("coder/ann")
    return [results[1:] for results in replies]


class WatchedBackend(LocalShellBackend):
    """A person saves a file during each ``read_file``. The folder is then copied, to run the same commands there."""

    saves = 0

    def read(self, *arguments, **settings):
        if Path("person is typing").exists():
            WatchedBackend.saves += 1
            shell(f"echo person-{self.saves} >> notes", Path("project"))
        shell("rm -rf twin; cp -a project twin", Path())
        return super().read(*arguments, **settings)


def working_files(folder):
    return {path: data for path, data in read(Path(folder)).items() if not path.startswith(".git/")}


async def edit_messages(folder, count, shared):
    """Send, edit and regenerate `count` messages in a clone of a repository with Python's ``json`` package."""
    os.chdir(Path(folder).parent)
    shutil.copytree(Path(json.__file__).parent, "origin/lib", ignore=shutil.ignore_patterns("__pycache__"))
    shell("git init -qb main; touch notes; git add .; git commit -qm first; git clone -q . ../project", Path("origin"))
    shell("git config branch.side.remote origin; git config branch.side.merge refs/heads/main", Path("project"))
    backend = WatchedBackend(root_dir="./project", env={"PATH": os.environ["PATH"], **GIT_ENVIRONMENT})
    graph = create_deep_agent(ChatOpenAI(model="m"), [pay], backend=backend)
    coder = langgraph.kind(
        "coder",
        graph,
        workspace=workspace("./project", shared=shared),
        undo=50,
        cut_off=RULES,
    )
    async with Participant(hosts=[coder], folder=folder) as team:
        app = chat.ai_sdk("coder", team.client, conversation=lambda _, chat_id: chat_id, revert_files=True)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as http:
            for number in range(count):
                shell(f"echo work > colleague-{number}; git add .; git commit -qm colleague", Path("origin"))
                shell(f"{'touch' if number % 2 else 'rm -f'} 'person is typing'", Path())
                for version, trigger in ((f"{number}/0", "submit"), (number, "submit"), (number, "regenerate")):
                    await request(http, number, version, trigger)
                    shell("echo typo >> notes" if number % 3 == 0 else "true", Path("project"))
    return PAID


async def request(http, number, version, trigger):
    edit = f"sed -i '/^VERSION/d' lib/__init__.py; echo 'VERSION={version}' | tee -a lib/__init__.py"
    commands = [edit, TESTS, COMMANDS[number % len(COMMANDS)]]
    calls = [
        ("write_file", {"file_path": f"/plan-{number}", "content": "Set the version."}),
        ("read_file", {"file_path": f"/plan-{number}"}),
        *(("execute", {"command": command}) for command in commands),
        ("pay", {"order": number}),
    ]
    async with asyncio.timeout(120):  # a step in doubt would wait for an operator
        response = await http.post("/", json=body(json.dumps(calls), name=f"m{number}", trigger=f"{trigger}-message"))
    assert '"finishReason": "stop"' in response.text, response.text
    reply = (await http.get("/c/messages")).json()[-1]["parts"][-1]["text"]
    _, plan, *outputs, receipt = json.loads(reply)
    assert "Set the version." in plan
    assert receipt == f"receipt {number + 1}"
    for command, output in zip(commands, outputs, strict=True):
        assert output.partition("[Command")[0].strip() == shell(command, Path("twin")).strip(), (
            number,
            command,
            output,
        )
    assert ("ZeroDivisionError" in outputs[1]) == (version != number), outputs
    files = working_files("project")
    assert files == working_files("twin")
    notes = (files["notes"] + files.get("docs/notes", b"")).decode().split()
    assert {f"person-{save + 1}" for save in range(WatchedBackend.saves)} <= set(notes)
    assert "colleague" not in shell("git status -s; git log --diff-filter=D --name-only --format=", Path("project"))
