"""A hook that checks a tool's result gets the enums that the tool has returned."""

import enum
from dataclasses import dataclass
from typing import Any

import agents
import pydantic_ai
import pytest
from pydantic_ai.capabilities import Hooks

from cleancut import Participant
from tests.frameworks.programs.guardrail_programs import MODEL, script
from tests.frameworks.programs.supervisor_programs import ANN, kind_of


class Risk(enum.StrEnum):
    HIGH = "high"


@dataclass
class Finding:
    details: Any


def openai_agent(tool, seen):
    @agents.tool_output_guardrail
    def check(data):
        seen(data.output)
        return agents.ToolGuardrailFunctionOutput.allow()

    return agents.Agent("Desk", tools=[agents.function_tool(tool, tool_output_guardrails=[check])])


def pydantic_agent(tool, seen):
    async def check(_ctx, *, result, **_):
        seen(result)
        return result

    return pydantic_ai.Agent(MODEL, tools=[tool], capabilities=[Hooks(after_tool_execute=check)])


@pytest.mark.parametrize(
    ("framework", "make_agent", "results"),
    [
        ("openai_agents", openai_agent, [Risk.HIGH, {"risk": [Risk.HIGH]}, Finding(Risk.HIGH), "high"]),
        ("pydantic_ai", pydantic_agent, [Risk.HIGH, {"risk": [Risk.HIGH]}, "high"]),
    ],
)
async def test_a_hook_gets_the_tools_enums(rig, framework, make_agent, results):
    seen = []

    async def pay() -> Any:
        return results[len(seen)]

    rig.model.script = script
    async with Participant(hosts=[kind_of(framework, make_agent(pay, seen.append))], folder=rig.folder) as host:
        for number in range(len(results)):
            await host.call(f"{ANN}{number}", "pay")
    assert repr(seen) == repr(results)
