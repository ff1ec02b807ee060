"""After an undo, a shell command runs again only if it has exited with an error and is no declared side effect."""

import os

import agents
import openai
import pytest
from deepagents import create_deep_agent
from deepagents.backends import LocalShellBackend
from langchain.agents import create_agent
from langchain.agents.middleware import ShellToolMiddleware
from langchain_openai import ChatOpenAI

from cleancut import Participant, langgraph, openai_agents
from cleancut.testing import StandInModel
from tests.frameworks.programs.compared_openai_agents import as_native_calls


def deep_coder(folder, **options):
    backend = LocalShellBackend(root_dir=folder, virtual_mode=True, env={"PATH": os.environ["PATH"]})
    return langgraph.kind("coder", create_deep_agent(ChatOpenAI(model="m"), backend=backend), undo=5, **options)


def langchain_coder(folder):
    return langgraph.kind(
        "coder", create_agent(ChatOpenAI(model="m"), middleware=[ShellToolMiddleware(folder)]), undo=5
    )


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # LangChain's shell does not close its pipes
@pytest.mark.parametrize(
    ("coder", "options", "code", "runs"),
    [
        (deep_coder, {}, 1, 2),
        (deep_coder, {}, 0, 1),
        (deep_coder, {}, 124, 1),
        (deep_coder, {"cut_off": {"execute": "doubt"}}, 1, 1),
        (langchain_coder, {}, 1, 2),
    ],
)
async def test_a_failed_command_runs_again(tmp_path, monkeypatch, coder, options, code, runs):
    def script(call):
        tool = "execute" if coder is deep_coder else "shell"
        return "done" if call.results else [(tool, {"command": f"echo run >> runs; (exit {code})"})]

    with StandInModel(script) as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        await answer_twice(coder(tmp_path, **options), tmp_path / "data")
    assert len((tmp_path / "runs").read_text().split()) == runs


async def answer_twice(coder, folder):
    async with Participant(hosts=[coder], folder=folder) as host:
        await host.call("coder/ann", "go", timeout=60)
        await host.undo("coder/ann")
        await host.call("coder/ann", "go", timeout=60)


@pytest.mark.parametrize(("codes", "runs"), [([1], 2), ([0, 1], 1)])
async def test_the_sdks_shell_runs_again_only_if_all_its_commands_failed(tmp_path, monkeypatch, codes, runs):
    calls = []

    def execute(request):
        calls.append(request)
        outcomes = [agents.ShellCallOutcome("exit", code) for code in codes]
        return agents.ShellResult([agents.ShellCommandOutput(outcome=outcome) for outcome in outcomes])

    shell_call = "shell_call", {"action": {"commands": ["make"] * len(codes)}}
    agents.set_tracing_disabled(True)
    with StandInModel(lambda call: "done" if len(call.body["input"]) > 1 else [shell_call]) as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        http = openai.DefaultAsyncHttpxClient(event_hooks={"response": [as_native_calls]})
        client = agents.OpenAIResponsesModel("m", openai.AsyncOpenAI(http_client=http))
        agent = agents.Agent("coder", model=client, tools=[agents.ShellTool(executor=execute)])
        await answer_twice(openai_agents.kind("coder", agent, undo=5), tmp_path)
    assert len(calls) == runs
