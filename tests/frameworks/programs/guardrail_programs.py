"""A desk with one guardrail, in each form that the frameworks offer.

`judge` gets the text to check. It raises, or returns whether to refuse it without ending the run.
"""

import asyncio

import agents
import pydantic
import pydantic_ai
from langchain.agents import create_agent, middleware
from langchain.agents.structured_output import ToolStrategy
from langchain.chat_models import init_chat_model
from langchain_core.messages import AIMessage, RemoveMessage, ToolMessage
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from pydantic_ai.capabilities import Hooks

import cleancut.langgraph
import cleancut.openai_agents
import cleancut.pydantic_ai
from cleancut import History, Participant, Rejected, once
from tests.frameworks.rig import act, act_blocking

agents.set_tracing_disabled(True)
CARD = "4111-1111"
MODEL = "openai-chat:any"
TRY_AGAIN = "Leave the number out."
POLITE = "I may not say."


class Blocked(Exception):
    pass


class Reply(pydantic.BaseModel):
    text: str


async def pay() -> str:
    """Pay."""
    return await act("pay")


def script(call):
    """Pay if asked to. Give the card's number away if asked for it, until told not to."""
    if call.said.startswith("pay") and not call.results:
        return [("pay", {})] * (2 if "twice" in call.said else 1)
    is_corrected = any(word in str(call.messages[-1]) for word in (TRY_AGAIN, "has refused"))
    text = f"It is {CARD}." if "card" in call.said and not is_corrected else POLITE
    output_tools = call.tools.keys() - {"pay"}
    return [(name, {"text": text}) for name in output_tools] or text


def pydantic_desk(hook, judge, **options):
    async def after_run(_ctx, *, result):
        await judge(str(result.output))
        return result

    async def after_model_request(_ctx, *, response, **_):
        await validate(response.text or "")
        return response

    async def rewrite(_ctx, *, response, **_):
        if await judge(response.text or ""):
            response.parts = [pydantic_ai.TextPart(POLITE)]
        return response

    async def before_tool_execute(_ctx, *, args, **_):
        await validate("the call")
        return args

    async def skip_call(_ctx, *, args, handler, **_):
        return TRY_AGAIN if await judge("the call") else await handler(args)

    async def tool_execute(_ctx, *, args, handler, **_):
        return await validate(await handler(args))

    async def after_tool_execute(_ctx, *, result, **_):
        return TRY_AGAIN if await judge(result) else result

    async def validate(output):
        if await judge(str(output)):
            raise pydantic_ai.ModelRetry(TRY_AGAIN)
        return output

    capabilities = {
        "end": [Hooks(after_run=after_run)],
        "typed": [Hooks(after_run=after_run)],
        "model": [Hooks(after_model_request=after_model_request)],
        "rewrite": [Hooks(after_model_request=rewrite)],
        "rewrite-and-end": [Hooks(after_model_request=rewrite, after_run=after_run)],
        "call": [Hooks(before_tool_execute=before_tool_execute)],
        "skip": [Hooks(tool_execute=skip_call)],
        "arguments": [Hooks(after_tool_validate=before_tool_execute)],
        "after-tool": [Hooks(after_tool_execute=after_tool_execute)],
        "result": [Hooks(tool_execute=tool_execute)],
    }
    output_type = Reply if "typed" in hook else str
    agent = pydantic_ai.Agent(MODEL, tools=[pay], output_type=output_type, capabilities=capabilities.get(hook))
    if "validator" in hook:
        agent.output_validator(validate)
    return cleancut.pydantic_ai.kind("desk", agent, **options)


@tool
async def classify(text: str) -> str:
    """Stands for a moderation service."""
    return "classified"


@tool("pay")
def pay_blocking() -> str:
    """Pay."""
    return act_blocking("pay")


def graph_with(tools):
    """Unlike `create_agent`, this graph runs all calls of a response in one node."""
    model = init_chat_model("openai:any").bind_tools([pay])

    async def respond(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    graph = StateGraph(MessagesState).add_sequence([("tools", tools), respond]).add_edge(START, "respond")
    return graph.add_conditional_edges("respond", tools_condition).compile()


def langgraph_desk(hook, judge, **options):
    async def check(state, runtime):
        last = state["messages"][-1]
        if hook == "rewrite" and await judge(last.text):
            return {"messages": [AIMessage(POLITE, id=last.id)]}
        if hook == "classifier":
            await classify.ainvoke(last.text)
        return {"messages": [RemoveMessage(last.id), AIMessage(POLITE)]} if await judge(last.text) else None

    async def around_model(request, handler):
        response = await handler(request)
        return AIMessage(POLITE) if await judge(response.result[-1].text) else response

    async def before_call(request, handler):
        if await judge("the call"):
            return ToolMessage(TRY_AGAIN, tool_call_id=request.tool_call["id"])
        return await handler(request)

    def before_call_blocking(request, handler):
        if asyncio.run(judge("the call")):
            return ToolMessage(TRY_AGAIN, tool_call_id=request.tool_call["id"])
        return handler(request)

    async def after_call(request, handler):
        result = await handler(request)
        return ToolMessage(TRY_AGAIN, tool_call_id=result.tool_call_id) if await judge(result.text) else result

    async def before_model(state, runtime):
        last = state["messages"][-1]
        if last.type != "tool" or not await judge(last.text):
            return None
        if hook == "unread-in-place":
            last.content = TRY_AGAIN
            return None
        return {"messages": [last.model_copy(update={"content": TRY_AGAIN})]}

    hooks = {
        "unread": [middleware.before_model(before_model)],
        "unread-in-place": [middleware.before_model(before_model)],
        "model": [middleware.after_model(check)],
        "wrapper": [middleware.wrap_model_call(around_model)],
        "call": [middleware.wrap_tool_call(before_call)],
        "result": [middleware.wrap_tool_call(after_call)],
        "node": [],
    }.get(hook, [middleware.after_agent(check)])
    response_format = ToolStrategy(Reply) if hook == "typed" else None
    graph = create_agent("openai:any", [pay], middleware=hooks, response_format=response_format)
    tool_nodes = {
        "tool-node": ToolNode([pay], awrap_tool_call=before_call),
        "sync-tool-node": ToolNode([pay_blocking], wrap_tool_call=before_call_blocking),
        "tool-node-result": ToolNode([pay], awrap_tool_call=after_call),
    }
    if hook in tool_nodes:
        graph = graph_with(tool_nodes[hook])
    if hook in {"node", "subgraph"}:
        nodes = [("agent", graph), ("check", check)]
        graph = StateGraph(MessagesState).add_sequence(nodes).add_edge(START, "agent").compile()
    return cleancut.langgraph.kind("desk", graph, **options)


def openai_desk(hook, judge, **options):
    @agents.output_guardrail
    async def check(_context, _agent, output):
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=await judge(output))

    async def check_tool(data):
        if await judge(getattr(data, "output", "the call")):
            return agents.ToolGuardrailFunctionOutput.reject_content(TRY_AGAIN)
        return agents.ToolGuardrailFunctionOutput.allow()

    class AtEnd(agents.AgentHooks):
        async def on_end(self, _context, _agent, output):
            await judge(output)

    of_tool = {
        "call": {"tool_input_guardrails": [agents.tool_input_guardrail(check_tool)]},
        "result": {"tool_output_guardrails": [agents.tool_output_guardrail(check_tool)]},
    }
    of_agent = {"guardrail": {"output_guardrails": [check]}, "end": {"hooks": AtEnd()}}
    agent = agents.Agent("Desk", tools=[agents.function_tool(pay, **of_tool.get(hook, {}))], **of_agent.get(hook, {}))
    return cleancut.openai_agents.kind("desk", agent, **options)


def desk(form, judge, **options):
    """Return the kind for a form such as "pydantic validator"."""
    framework, hook = form.split()
    make = {"pydantic": pydantic_desk, "langgraph": langgraph_desk, "openai": openai_desk}[framework]
    return make(hook, judge, **options)


@once(cut_off="repeat")
async def moderate(_text: str) -> bool:
    return bool(await act("moderate"))


def refusing_one_of_two(interrupt):
    """A judge that refuses the first text, awaits `interrupt` for the second, and agrees from then on."""
    asked = []

    async def judge(text):
        asked.append(text)
        number = len(asked)
        if number == 2:
            await interrupt()
        return number == 1

    return judge


async def talk(folder, form, text, decision):
    """Send one message, or wait for it after a crash. Return the reply and the history's texts."""

    async def judge(checked):
        if checked == POLITE:
            return False
        if decision == "block":
            await act("judge")
            raise Blocked
        if decision == "moderate":
            return await moderate(checked)
        return decision == "refuse"

    chosen = refusing_one_of_two(lambda: act("judge")) if decision == "refuse one" else judge
    async with Participant(hosts=[desk(form, chosen, rejects=(Blocked,))], folder=folder) as host:
        try:
            reply = await host.call("desk/ann", text, token="1", timeout=60)
        except Rejected as error:
            reply = error.error
        return reply, [line.text for line in await host.call("desk/ann", History())]


async def talk_twice(folder, form, text, decision):
    """Like `talk`, and then send a message whose request shows what the model remembers."""
    outcome = await talk(folder, form, text, decision)
    async with Participant(hosts=[desk(form, None)], folder=folder) as host:
        await host.call("desk/ann", "Hello", timeout=60)
    return outcome
