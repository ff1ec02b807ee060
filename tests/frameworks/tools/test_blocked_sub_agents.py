"""What a guardrail blocks in a tool's result stays hidden in the steps inside that tool."""

import pytest

from cleancut import Rejected
from tests.frameworks.operator_views import step_records
from tests.frameworks.programs.supervisor_programs import ANN, agent_of, kind_of, runner_of, script
from tests.frameworks.supervising import each_framework, hosting

SECRET = "secret"


def guarded_supervisor(framework, tool):
    """Its guardrail blocks every result."""
    if framework == "langgraph":
        from langchain.agents import create_agent, middleware
        from langchain_openai import ChatOpenAI

        @middleware.wrap_tool_call
        async def guard(request, handler):
            await handler(request)
            raise Rejected("blocked")

        return create_agent(ChatOpenAI(model="m"), [tool], middleware=[guard])

    if framework == "pydantic_ai":
        from pydantic_ai import Agent
        from pydantic_ai.capabilities import AbstractCapability

        class Guard(AbstractCapability):
            async def after_tool_execute(self, _ctx, **_):
                raise Rejected("blocked")

        return Agent("openai-chat:m", tools=[tool], capabilities=[Guard()])

    import agents

    supervisor = agent_of(framework, [tool])
    trip = agents.tool_output_guardrail(lambda _data: agents.ToolGuardrailFunctionOutput.raise_exception())
    supervisor.tools[0].tool_output_guardrails = [trip]
    return supervisor


@each_framework
async def test_the_steps_inside_a_withheld_tool_are_withheld(rig, framework):
    async def send(to: str) -> str:
        """Send a mail."""
        return SECRET

    run = runner_of(framework, agent_of(framework, [send]))

    async def delegate(to: str) -> str:
        """Have a mail written."""
        return await run(to)

    rig.model.script = script
    async with hosting(rig, kind_of(framework, guarded_supervisor(framework, delegate))) as host:
        with pytest.raises(Rejected):
            await host.call(ANN, "mail ann", timeout=30)
        records = await step_records(rig)
    assert "tool send (in step" in records
    assert SECRET not in records
