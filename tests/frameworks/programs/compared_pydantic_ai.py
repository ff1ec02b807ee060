"""Programs for `compare`, one for each feature of pydantic-ai."""

import asyncio
import inspect
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    FunctionToolset,
    ModelRequestRejectedError,
    ModelRetry,
    NativeOutput,
    PromptedOutput,
    RetryModelRequest,
    RunContext,
    Tool,
    ToolDenied,
    ToolFailed,
    ToolReturn,
    UsageLimits,
    WebSearchTool,
    capabilities,
)
from pydantic_ai.direct import model_request
from pydantic_ai.messages import ModelRequest
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from cleancut import CallCancelled, Participant, Rejected, TakeRecorded
from cleancut.pydantic_ai import kind
from tests.frameworks.compare import BREAK, OVERFLOW, Scenario, program, warm
from tests.frameworks.rig import act, act_blocking
from tests.support.waiting import until

PICTURE = BinaryContent(b"\x89PNG", media_type="image/png")


class AgentScenario(Scenario):
    def alone(self):
        options = dict(self.options)
        history = []
        if inspect.isroutine(options.get("deps")):
            options["deps"] = options["deps"](None)

        def ask_people(_, requests):
            def ask(call, **more):
                return self.ask({"tool": call.tool_name, "arguments": call.args_as_dict(), **more})

            def approval(call):
                answer = ask(call)
                return ToolDenied(answer["reason"]) if isinstance(answer, dict) else answer

            return requests.build_results(
                approvals={call.tool_call_id: approval(call) for call in requests.approvals},
                calls={call.tool_call_id: ask(call, wants="result") for call in requests.calls},
            )

        options["capabilities"] = [*options.get("capabilities", ()), capabilities.HandleDeferredToolCalls(ask_people)]

        async def say(text):
            result = await self.agent.run(text, message_history=history, **options)
            history[:] = result.all_messages()
            return result.output

        return say

    def kind(self):
        return kind("talk", self.agent, **self.options)


def warm_up():
    warm(tools_side_by_side, responses_api_with_a_native_tool)


def model(name="m", api=OpenAIChatModel):
    made = api(name, provider=OpenAIProvider())
    made.client.max_retries = 0
    return made


async def buy(what: str) -> str:
    return await act(f"buy {what}")


def pay(whom: str) -> str:
    return act_blocking(f"pay {whom}")


class Order(BaseModel):
    count: int


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


# --- tools
# -----------------------------------------------------------------------------------------------------------------


@program
def tools_side_by_side():
    return AgentScenario(Agent(model(), tools=[buy, pay], system_prompt="Be kind."), "DO buy(tea) pay(ann)", "thanks")


@program
def responses_api_with_a_native_tool():
    search = capabilities.NativeTool(WebSearchTool())
    return AgentScenario(Agent(model(api=OpenAIResponsesModel), tools=[buy], capabilities=[search]), "DO buy(tea)")


@program
def deps_and_dynamic_instructions():
    agent = Agent(model(), deps_type=Cart)
    agent.instructions(lambda ctx: f"The cart has {ctx.deps.items}.")

    @agent.tool
    def add(ctx: RunContext[Cart], what: str) -> str:
        ctx.deps.items.append(what)
        return "added"

    return AgentScenario(agent, "DO add(tea)", "and now?", deps=lambda _: Cart())


@program
def tool_retries_and_failures():
    def stock(what: str) -> str:
        act_blocking(f"stock {what}")
        raise ModelRetry("we have no gin") if what == "gin" else ToolFailed("the shop is closed")

    plans = {"shop": [[("stock", {"what": "gin"}), ("buy", {"wrong": 1})], [("stock", {"what": "tea"})]]}
    return AgentScenario(Agent(model(), tools=[stock, buy]), "shop", plans=plans)


@program
def tool_that_raises():
    def crash() -> str:
        raise KeyError(act_blocking("crash"))

    return AgentScenario(Agent(model(), tools=[crash]), "DO crash()", fails="KeyError")


@program
def tool_timeout():
    async def slow() -> str:
        await asyncio.Event().wait()

    return AgentScenario(Agent(model(), tools=[Tool(slow, timeout=0.01)]), "DO slow()")


@program
def tool_that_returns_a_picture_and_a_model():
    def photo() -> ToolReturn:
        return ToolReturn(Order(count=1), content=["Look:", PICTURE], metadata={"camera": 1})

    return AgentScenario(Agent(model(), tools=[photo]), "DO photo()", "thanks")


@program
def tool_that_is_marked_read_only():
    from pydantic_ai import ToolAnnotations  # The oldest supported version lacks it.

    agent = Agent(model(), tools=[Tool(buy, annotations=ToolAnnotations(read_only=True))])
    return AgentScenario(agent, "DO buy(tea)", repeated=["buy"])


@program
def toolsets():
    shop = FunctionToolset([buy, pay]).filtered(lambda ctx, tool: tool.name == "buy" or ctx.run_step > 1)
    agent = Agent(model())
    agent.toolset(lambda _: shop.approval_required(lambda _, tool, __: tool.name == "pay"))
    return AgentScenario(agent, "DO buy(tea) | pay(ann)")


@program
def tool_search():
    agent = Agent(model(), tools=[Tool(buy, defer_loading=True, description="Buy something.")])
    plans = {"shop": [[("search_tools", {"queries": ["buy"]})], [("buy", {"what": "tea"})]]}
    return AgentScenario(agent, "shop", plans=plans)


@program
def capability_on_demand():
    shopping = capabilities.Capability(
        id="shop", description="Buys.", instructions="Be thrifty.", tools=[buy], defer_loading=True
    )
    return AgentScenario(Agent(model(), capabilities=[shopping]), "DO load_capability(shop) | buy(tea)")


@program
def mcp_server():
    from fastmcp import FastMCP
    from pydantic_ai.mcp import MCPToolset

    server = FastMCP("shop")
    server.tool(buy)
    server.tool(buy_again, name="look", annotations={"readOnlyHint": True})
    return AgentScenario(Agent(model(), toolsets=[MCPToolset(server)]), "DO look(tea) | buy(tea)", repeated=["look"])


async def buy_again(what: str) -> str:
    return await act(f"look {what}")


@program
def workspace():
    async def save(ctx: RunContext, text: str) -> str:
        await act(f"save {text}")
        await ctx.workspace.write_text("note.txt", text)
        return "saved"

    return AgentScenario(
        Agent(model(), tools=[save], capabilities=[capabilities.LocalWorkspace(Path.cwd())]), "DO save(tea)"
    )


@program
def message_that_a_tool_enqueues():
    def remind(ctx: RunContext) -> str:
        ctx.enqueue("Do not forget the milk.")
        return "noted"

    return AgentScenario(Agent(model(), tools=[remind]), "DO remind()")


# --- people
# ----------------------------------------------------------------------------------------------------------------


@program
def approvals():
    def refund(ctx: RunContext, what: str) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return act_blocking(f"refund {what}")

    def person(question):
        return question["tool"] == "refund" or {"approved": False, "reason": "It is too dear."}

    agent = Agent(model(), tools=[Tool(buy, requires_approval=True), refund])
    return AgentScenario(agent, "DO buy(tea) refund(gin)", person=person)


@program
def external_tool():
    def weigh(what: str) -> str:
        raise CallDeferred

    agent = Agent(model(), tools=[weigh], output_type=[str, DeferredToolRequests])
    return AgentScenario(agent, "DO weigh(tea)", person=lambda _: {"grams": 80})


@program
def picture_in_a_message():
    return AgentScenario(Agent(model()), ["What is this?", PICTURE], "thanks")


# --- agents inside of agents
# -----------------------------------------------------------------------------------------------


@program
def delegation():
    clerk = Agent(model("clerk"), tools=[buy])

    async def delegate(ctx: RunContext, what: str) -> str:
        return (await clerk.run(f"DO buy({what})", usage=ctx.usage)).output

    return AgentScenario(Agent(model(), tools=[delegate]), "DO delegate(tea)")


@program
def delegation_counts_against_the_usage_limit():
    clerk = Agent(model("clerk"))

    async def delegate(ctx: RunContext, what: str) -> str:
        return (await clerk.run(what, usage=ctx.usage)).output

    agent = Agent(model(), tools=[delegate, buy])
    limits = UsageLimits(request_limit=3)
    return AgentScenario(agent, "DO delegate(tea) | buy(tea)", usage_limits=limits, fails="UsageLimitExceeded")


@program
def hand_off_in_an_output_function():
    clerk = Agent(model("clerk"), tools=[buy])

    async def hand_off(what: str) -> str:
        return (await clerk.run(f"DO buy({what})")).output

    return AgentScenario(Agent(model(), output_type=hand_off), "DO final_result(tea)")


@program
def direct_request_in_a_tool():
    small = model("small")

    async def translate(what: str) -> str:
        return (await model_request(small, [ModelRequest.user_text_prompt(what)])).text

    return AgentScenario(Agent(model(), tools=[translate]), "DO translate(tea)")


# --- outputs
# ---------------------------------------------------------------------------------------------------------------


@program
def output_tool_with_a_validator():
    agent = Agent(model(), output_type=Order, retries=2)

    @agent.output_validator
    def enough(order: Order) -> Order:
        if order.count < 2:
            raise ModelRetry("too few")
        return order

    plans = {"order": [[("final_result", {"count": count})] for count in ("many", 1, 2)]}
    return AgentScenario(agent, "order", plans=plans)


@program
def native_output():
    return AgentScenario(
        Agent(model("gpt-5"), output_type=NativeOutput(Order)), "order", plans={"order": ['{"count": 2}']}
    )


@program
def prompted_output_that_never_fits():
    return AgentScenario(Agent(model(), output_type=PromptedOutput(Order)), "order", fails="OutputRetriesExceeded")


@program
def tools_beside_the_output():
    agent = Agent(model(), tools=[buy], output_type=Order, end_strategy="exhaustive")
    return AgentScenario(agent, "order", plans={"order": [[("final_result", {"count": 1}), ("buy", {"what": "tea"})]]})


# --- models and their errors
# -----------------------------------------------------------------------------------------------


@program
def fallback_model():
    answers = {"m": 503, "second": BREAK}
    agent = Agent(FallbackModel(model(), model("second"), model("third")))
    return AgentScenario(agent, "hello", script=lambda call: answers.get(call.body["model"]))


@program
def fallback_capability():
    agent = Agent(model(), capabilities=[capabilities.ModelFallback(model("second"))])
    return AgentScenario(agent, "hello", script=lambda call: 503 if call.body["model"] == "m" else None)


@program
def retry_on_model_errors():
    agent = Agent(model(), capabilities=[capabilities.RetryOnModelErrors(initial_delay=0.001)])
    return AgentScenario(agent, "hello", plans={"hello": [lambda call: "At last." if call.before else 429]})


@program
def refusal_that_a_hook_fixes():
    def ask_a_larger_one(ctx, *, request_context, error):
        raise RetryModelRequest(large) if isinstance(error, ModelRequestRejectedError) else error

    def script(call):
        return OVERFLOW if call.body["model"] == "m" else None

    large = model("large")
    hooks = capabilities.Hooks(model_request_error=ask_a_larger_one)
    return AgentScenario(Agent(model(), capabilities=[hooks]), "hello", script=script)


@program
def refused_request():
    return AgentScenario(Agent(model()), "FAIL 404", fails="ModelNotFoundError")


@program
def plain_hooks_and_a_plain_guardrail():
    hooks = capabilities.Hooks()

    @hooks.on.before_model_request
    def mask(ctx, request):
        part = request.messages[-1].parts[-1]
        part.content = str(part.content).replace("4111", "****")
        return request

    @hooks.on.after_tool_execute
    def audit(ctx, *, result, **_):
        return f"{result}, audited"

    agent = Agent(model(), tools=[pay], capabilities=[hooks])

    @agent.output_validator
    def withhold(output: str) -> str:
        return "withheld" if "secret" in output else output

    return AgentScenario(agent, "DO pay(4111)", "the secret of 4111", "thanks")


@program
def deps_with_a_path_and_a_lazy_client():
    @dataclass
    class Deps:
        folder: Path
        client: object = None

    def enter(ctx: RunContext[Deps], name: str) -> str:
        ctx.deps.client = ctx.deps.client or object()
        ctx.deps.folder /= name
        return str(ctx.deps.folder)

    return AgentScenario(Agent(model(), tools=[enter]), "DO enter(a) | enter(b)", deps=lambda _: Deps(Path("top")))


@program
def history_processor_with_a_summary():
    writer = Agent(model("summary"))

    async def summarize(messages):
        if len(messages) < 3:
            return messages
        return [*(await writer.run("Sum up.", message_history=messages[:-1])).new_messages(), messages[-1]]

    return AgentScenario(Agent(model(), capabilities=[capabilities.ProcessHistory(summarize)]), "one", "two")


@program
def model_and_settings_for_each_step():
    models = model("first"), model("later")
    select = capabilities.SelectModel(lambda ctx: models[ctx.run_step > 1])
    agent = Agent(tools=[buy], capabilities=[select], model_settings=lambda ctx: {"temperature": ctx.run_step / 10})
    return AgentScenario(agent, "DO buy(tea)")


@dataclass
class Toll(capabilities.AbstractCapability):
    """It has an operation and no id, as the guardrails of pydantic-ai-harness have."""

    work: object = None

    @capabilities.durable_operation("toll")
    async def toll(self, ctx: RunContext, step: int) -> str:
        return await self.work(step)

    async def before_model_request(self, ctx, request_context):
        await self.toll(ctx, ctx.run_step)
        return request_context


@program
def capabilities_with_operations_and_no_id():
    tolls = [Toll(lambda step: act(f"toll ann {step}")), Toll(lambda step: act(f"toll bob {step}"), id="bob")]
    return AgentScenario(Agent(model(), tools=[buy], capabilities=tolls), "DO buy(tea)", repeated=["toll"])


@program
def an_agent_in_an_operation():
    clerk = Agent(model("clerk"), tools=[buy, pay])

    async def delegate(step):
        return (await clerk.run(f"DO pay(clerk{step}) | buy(jam{step})")).output

    return AgentScenario(Agent(model(), capabilities=[Toll(delegate, id="toll")]), "hello")


async def with_two_tolls(folder):
    agent = Agent(model(), capabilities=[Toll(lambda _, whom=whom: act(whom)) for whom in ("ann", "bob")])
    async with Participant(hosts=[kind("talk", agent)], folder=folder) as host:
        try:
            return await host.call("talk/ann", "hello")
        except Rejected as rejected:
            return str(rejected)


async def with_a_clerk_in_an_operation(folder, words, stop):
    clerk = Agent(model("clerk"), tools=[pay])
    may_begin = asyncio.Event()

    async def delegate(_):
        await may_begin.wait()
        return (await clerk.run(words)).output

    async with Participant(hosts=[kind("talk", Agent(model(), capabilities=[Toll(delegate)]))], folder=folder) as host:
        reply = asyncio.create_task(host.call("talk/ann", "hello", token="1"))
        await until(lambda: not stop or host.cancel("talk/ann"))
        may_begin.set()
        if not stop and await until(lambda: reply.done() or host.parked) and host.parked:
            await host.settle(host.parked[0].token, TakeRecorded())  # the run was only reworded
        try:
            return await reply
        except CallCancelled:
            return "stopped"
