"""A supervisor whose tool `delegate` has a sub-agent send a mail, in each framework.

Frameworks are imported when they are used, since each environment of `make test-frameworks` has only one.
"""

import asyncio
import importlib
from collections import defaultdict

from cleancut import Backoff, Retry

FRAMEWORKS = ("langgraph", "pydantic_ai", "openai_agents")
ANN = "desk/ann"
FOREVER = 3600


def script(call):
    """For "mail ann bob" the supervisor delegates twice at once. A sub-agent gets a name, and sends one mail."""
    if "send" in call.tools:
        return "mailed" if call.results else [("send", {"to": call.said})]
    verb, *people = call.said.split()
    if verb == "mail" and not call.results:
        return [("delegate", {"to": to}) for to in people]
    return "done"


def agent_of(framework, tools, *, prompt=None, approve=False):
    """An agent whose client does not retry, and whose run ends if a tool raises. `prompt` is an async function."""
    if framework == "langgraph":
        from langchain.agents import create_agent, middleware
        from langchain_openai import ChatOpenAI

        async def build_prompt(_request):
            return await prompt()

        hooks = [middleware.dynamic_prompt(build_prompt)] if prompt else []
        if approve:
            hooks.append(middleware.HumanInTheLoopMiddleware({"send": True}))
        return create_agent(ChatOpenAI(model="m", max_retries=0), tools, middleware=hooks)

    import openai

    client = openai.AsyncOpenAI(max_retries=0)
    if framework == "pydantic_ai":
        import pydantic_ai
        from pydantic_ai.models.openai import OpenAIChatModel
        from pydantic_ai.providers.openai import OpenAIProvider

        model = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client))
        tools = [pydantic_ai.Tool(tool, requires_approval=approve) for tool in tools]
        return pydantic_ai.Agent(model, tools=tools, instructions=prompt)

    import agents

    async def instructions(_context, _agent):
        return await prompt()

    agents.set_tracing_disabled(True)
    tools = [agents.function_tool(tool, failure_error_function=None, needs_approval=approve) for tool in tools]
    model = agents.OpenAIResponsesModel("m", client)
    return agents.Agent("any", model=model, tools=tools, instructions=prompt and instructions)


def runner_of(framework, agent):
    """An async function that only runs this agent."""
    if framework == "langgraph":

        async def run(text):
            result = await agent.ainvoke({"messages": text})
            return result["messages"][-1].text

    elif framework == "pydantic_ai":

        async def run(text):
            result = await agent.run(text)
            return result.output

    else:
        from agents import Runner

        async def run(text):
            result = await Runner.run(agent, text)
            return result.final_output

    return run


def kind_of(framework, agent, *, attempts=20, **options):
    kind = importlib.import_module(f"cleancut.{framework}").kind("desk", agent, **options)
    kind.failure = Retry(attempts=attempts, backoff=Backoff(first=0.01, maximum=0.1))
    return kind


class Office:
    """The sub-agent and the supervisor's tools. A test can stop each person's call before or after its run."""

    def __init__(self, framework, **options):
        self.sent = []
        self.on_send = None
        self.seconds_before = seconds_before = defaultdict(int)
        self.seconds_after = seconds_after = defaultdict(int)

        async def send(to: str) -> str:
            """Send a mail."""
            self.sent.append(to)
            if self.on_send is not None:
                await self.on_send(to)
            return "sent"

        def send_blocking(to: str) -> str:
            """Send a mail."""
            self.sent.append(to)
            return "sent"

        send_blocking.__name__ = "send"
        in_threads = options.pop("in_threads", False)
        self.writer = writer = agent_of(framework, [send_blocking if in_threads else send], **options)
        self.run = run = runner_of(framework, writer)
        self.config = config = {}

        async def delegate(to: str) -> str:
            """Have a mail written."""
            await asyncio.sleep(seconds_before[to])
            try:
                return await run(to)
            finally:
                await asyncio.sleep(seconds_after[to])

        def delegate_blocking(to: str) -> str:
            """Have a mail written."""
            result = writer.invoke({"messages": to}, config)
            return result["messages"][-1].text

        delegate_blocking.__name__ = "delegate"
        self.delegate = delegate_blocking if in_threads else delegate
