"""A prompt function's error is retried, and a caller can retry after an undeclared error of any other hook."""

from contextlib import asynccontextmanager

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent, middleware

from cleancut import History, Participant, Rejected, Say
from cleancut.adapters.transcript import RESULT_WITHHELD
from tests.frameworks.programs.guardrail_programs import MODEL, POLITE, Blocked, desk, pay, script
from tests.frameworks.programs.supervisor_programs import ANN, FRAMEWORKS, agent_of, kind_of
from tests.support.waiting import until


@pytest.fixture
def hosting(rig):
    rig.model.script = script

    @asynccontextmanager
    async def start(kind):
        async with Participant(hosts=[kind], folder=rig.folder / "data") as host:
            yield host

    return start


class Service:
    """Raises `failures` times, from the moment when `is_due` holds."""

    def __init__(self, failures, is_due=lambda: True, error=ValueError):
        self.failures = failures
        self.is_due = is_due
        self.error = error

    def ask(self):
        if self.failures and self.is_due():
            self.failures -= 1
            raise self.error("an error page")
        return "The customer is Ann."

    async def prompt(self):
        return self.ask()

    async def judge(self, _text):
        return not self.ask()


async def results_in_next_request(host, rig):
    await host.call(ANN, "Hello")
    return [text for role, text in rig.model.calls[-1].messages if role == "tool"]


# --- prompt functions ---


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_prompt_function_that_fails_once_is_called_again(rig, hosting, framework):
    service = Service(1, rig.tool_calls)
    async with hosting(kind_of(framework, agent_of(framework, [pay], prompt=service.prompt))) as host:
        assert await host.call(ANN, "pay") == POLITE
        assert [line.text for line in await host.call(ANN, History())] == ["pay", "{}", "did pay", POLITE]
    assert rig.tool_calls() == {"pay": 1}


def other_prompt_form(form, service):
    if form == "system prompt":
        agent = pydantic_ai.Agent(MODEL, tools=[pay])
        agent.system_prompt(service.ask)
        return kind_of("pydantic_ai", agent)
    if form == "stored prompt":
        agent = agents.Agent("Desk", tools=[agents.function_tool(pay)], prompt=lambda _: {"id": service.ask()})
        return kind_of("openai_agents", agent)
    hooks = [middleware.dynamic_prompt(lambda _: service.ask())]
    if form == "beside other middleware":
        hooks.append(middleware.TodoListMiddleware())
    return kind_of("langgraph", create_agent("openai:any", [pay], middleware=hooks))


@pytest.mark.thorough
@pytest.mark.parametrize("form", ["system prompt", "stored prompt", "plain function", "beside other middleware"])
async def test_other_forms_of_prompt_functions_are_called_again(rig, hosting, form):
    rig.model.script = lambda _: POLITE
    async with hosting(other_prompt_form(form, Service(1))) as host:
        assert await host.call(ANN, "Hello") == POLITE


async def test_a_guardrail_beside_a_prompt_function_is_not_asked_again(hosting):
    service = Service(1)

    @middleware.wrap_model_call
    async def check(request, handler):
        service.ask()
        return await handler(request)

    graph = create_agent("openai:any", middleware=[middleware.dynamic_prompt(lambda _: "Help."), check])
    async with hosting(kind_of("langgraph", graph)) as host:
        with pytest.raises(Rejected, match="an error page"):
            await host.call(ANN, "Hello")


@pytest.mark.parametrize("retries", [True, False])
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_prompt_function_that_stays_broken_loses_no_payment(rig, hosting, framework, retries):
    """The second attempt fails at its first request, before it has replayed the payment."""
    service = Service(100, rig.tool_calls)
    async with hosting(kind_of(framework, agent_of(framework, [pay], prompt=service.prompt))) as host:
        for _ in range(2):
            with pytest.raises(Rejected, match="an error page"):
                await host.call(ANN, "pay", token="1")
        service.failures = 0
        if retries:
            assert await host.call(ANN, "pay", token="1") == POLITE
        assert await results_in_next_request(host, rig) == ["did pay"]
    assert rig.tool_calls() == {"pay": 1}


@pytest.mark.thorough
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_dead_letter_of_a_broken_prompt_function_loses_no_payment(rig, hosting, framework):
    service = Service(100, rig.tool_calls)
    async with hosting(kind_of(framework, agent_of(framework, [pay], prompt=service.prompt), attempts=3)) as host:
        await host.ingest(ANN, Say("pay"))
        await until(lambda: host.dead_letters)
        assert service.failures == 97
        service.failures = 0
        assert await results_in_next_request(host, rig) == ["did pay"]


@pytest.mark.thorough
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_prompt_function_can_still_say_no(hosting, framework):
    service = Service(1, error=Blocked)
    async with hosting(kind_of(framework, agent_of(framework, [pay], prompt=service.prompt), rejects=Blocked)) as host:
        for _ in range(2):
            with pytest.raises(Rejected, match="an error page"):
                await host.call(ANN, "pay", token="1")


# --- other hooks ---


@pytest.mark.thorough(but=["pydantic after-tool", "langgraph unread", "openai result"])
@pytest.mark.parametrize(
    "form",
    [
        *(f"pydantic {hook}" for hook in ("call", "after-tool", "model", "validator", "end")),
        *(f"langgraph {hook}" for hook in ("call", "result", "unread", "wrapper", "model", "end")),
        *(f"openai {hook}" for hook in ("call", "result", "guardrail", "end")),
    ],
)
async def test_after_an_undeclared_error_the_same_token_finishes_the_message(rig, hosting, form):
    service = Service(1) if form.endswith("call") else Service(1, rig.tool_calls)
    async with hosting(desk(form, service.judge)) as host:
        with pytest.raises(Rejected, match="an error page"):
            await host.call(ANN, "pay", token="1")
        assert await host.call(ANN, "pay", token="1") == POLITE
        assert [line.text for line in await host.call(ANN, History())] == ["pay", "{}", "did pay", POLITE]
    assert rig.tool_calls() == {"pay": 1}
    assert rig.model_calls() == {"pay #0": 1, "pay #1": 1}


# --- blocked results in the OpenAI Agents SDK ---


class BlockResults(agents.AgentHooks):
    async def on_tool_end(self, *_):
        raise Blocked


def blocking_desk(form):
    @agents.tool_output_guardrail
    def check(_data):
        if form == "error":
            raise Blocked
        return agents.ToolGuardrailFunctionOutput.raise_exception()

    if form == "hook":
        return agents.Agent("Desk", tools=[agents.function_tool(pay)], hooks=BlockResults())
    tool = agents.function_tool(pay)
    if form == "agent as tool":
        tool = agents.Agent("Clerk", tools=[tool]).as_tool("clerk", "Pays.")
    tool.tool_output_guardrails = [check]
    return agents.Agent("Desk", tools=[tool])


@pytest.mark.parametrize("form", ["tripwire", "error", "hook", "agent as tool"])
async def test_a_blocked_result_is_reported_as_withheld(rig, hosting, form):
    def delegate_or_pay(call):
        if "clerk" not in call.tools:
            return script(call)
        return [("clerk", {"input": "pay"})] if call.said == "pay" and not call.results else POLITE

    rig.model.script = delegate_or_pay
    async with hosting(kind_of("openai_agents", blocking_desk(form), rejects=Blocked)) as host:
        with pytest.raises(Rejected):
            await host.call(ANN, "pay")
        assert await results_in_next_request(host, rig) == [RESULT_WITHHELD]
        assert "did pay" not in repr(await host.call(ANN, History()))
    assert rig.tool_calls() == {"pay": 1}
