"""Nodes and tools whose nested calls have the same prompt, and differ only in one other place."""

import asyncio
import dataclasses
import secrets
import threading
from contextlib import nullcontext
from contextvars import ContextVar
from types import SimpleNamespace

import agents
import httpx
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent, ModelRequest, RunContext, ToolDefinition, direct
from pydantic_ai.models import ModelRequestParameters

import cleancut.adapters
from cleancut import current
from tests.frameworks.programs.any_order_programs import desk, run_clerk, without_operator
from tests.frameworks.programs.nested_programs import buy
from tests.frameworks.rig import act
from tests.support.waiting import until

CLERKS = {}
TENANT = ContextVar("tenant")
REQUEST_ID = ContextVar("request_id")
WORKER = ContextVar("worker")
PAYING = SimpleNamespace(number=0)


def build(how, tools, system="Be brief.", model="m", temperature=0.0):
    if how == "pydantic_ai":
        settings = {"temperature": temperature}
        return Agent(f"openai-chat:{model}", name="clerk", tools=tools, instructions=system, model_settings=settings)
    if how == "openai_agents":
        settings = agents.ModelSettings(temperature=temperature)
        tools = [*map(agents.function_tool, tools)]
        return agents.Agent("clerk", model=model, tools=tools, instructions=system, model_settings=settings)
    return create_agent(ChatOpenAI(model=model, temperature=temperature), tools, system_prompt=system)


async def tell():
    return await current().step(act, "tell", repeatable=True)


async def pay() -> str:
    """Pay the invoice."""
    return await buy(str(PAYING.number))


def paying(batch):
    async def pay() -> str:
        """Pay the invoices."""
        return await buy(str(batch[0]))

    return pay


class Invoice:
    def __init__(self, number=0, private=""):
        self.number = number
        self._private = private


async def invoices(folder, how, where, numbers, version=1):
    """Pay each invoice. Returns why the turn has parked, and the answers. Another `version` is a deploy."""
    answers = {}
    WORKER.set(secrets.token_hex())
    CLERKS.update({number: build(how, [pay], f"Version {version}") for number in (1, 2, 3)})

    async def work() -> str:
        """Pay all."""
        print("version", version)
        reused = Invoice()
        for number in numbers:
            PAYING.number = reused.number = number
            REQUEST_ID.set(secrets.token_hex())
            if where == "variable":
                TENANT.set(number)
            changed = {
                "system": {"system": f"You pay invoice {number}."},
                "list": {"tools": [paying([number])]},
                "model": {"model": f"m{number}"},
                "temperature": {"temperature": number / 10},
            }
            deps = {
                "number": Invoice(number),
                "private": Invoice(private=str(number)),
                "reused": reused,
                "large": {"rows": [*range(3000), number]},
                "deep": {"rows": [[[[[[[[[[number]]]]]]]]]]},
                "declared": Invoice(private=secrets.token_hex()),
            }
            clerk = CLERKS[number] if where == "prebuilt" else build(how, **{"tools": [pay], **changed.get(where, {})})
            with cleancut.adapters.identified_by(number) if where == "declared" else nullcontext():
                answers[number] = (await run_clerk(how, clerk, "DO pay()", deps.get(where))).partition(" [")[0]
        return await tell()

    return await without_operator(folder, desk(how, work)), answers


async def requests(folder, how, where, numbers):
    """Ask once for each number. Returns the answers."""
    answers = {}

    async def ask(model=0, temperature=0, tools=0, middle=0):
        texts = [*["so"] * 20, str(middle), *["so"] * 20]
        if how == "graph":
            chat = ChatOpenAI(model=f"m{model}", temperature=temperature / 10)
            return await chat.bind_tools([{"name": f"tool{tools}", "parameters": {}}]).ainvoke(texts)
        return await direct.model_request(
            f"openai-chat:m{model}",
            [*map(ModelRequest.user_text_prompt, texts)],
            model_settings={"temperature": temperature / 10},
            model_request_parameters=ModelRequestParameters(function_tools=[ToolDefinition(name=f"tool{tools}")]),
        )

    async def work() -> str:
        """Ask all."""
        for number in numbers:
            answers[number] = str((await ask(**{where: number})).text)
        return await tell()

    assert not await without_operator(folder, desk(how, work))
    return answers


class Service:
    def __init__(self):
        self.client = httpx.AsyncClient(verify=False)
        self.lock = threading.Lock()
        self.calls = 0
        self._cache = {}

    def use(self):
        with self.lock:
            self.calls += 1
            self._cache[secrets.token_hex()] = "cached"


@dataclasses.dataclass
class Deps:
    service: Service
    calls: int = 0
    log: list[str] = dataclasses.field(default_factory=list)


SERVICE = Service()
DEPS = Deps(SERVICE)


async def stateful(folder, how, deps_from, parallel=1):
    """Runs whose tool changes counters, caches and lists. The data is the same in each process."""

    async def buy_all(outer):
        SERVICE.use()
        service = Service()
        log = []
        count = 0
        semaphore = asyncio.Semaphore(parallel)
        common = {"module": DEPS, "node": Deps(service), "outer": outer}.get(deps_from)

        async def one(name):
            deps = common or Deps(SERVICE, log=log)

            async def order(what: str) -> str:
                """Order it."""
                nonlocal count
                count += 1
                log.append(what)
                service.use()
                deps.service.use()
                deps.calls += 1
                deps.log.append(what)
                return await buy(what)

            async with semaphore:
                await run_clerk(how, build(how, [order]), f"DO order({name})", deps)

        outer.service.use()
        await asyncio.gather(*map(one, ["tea", "milk", "rice", "salt"]))
        return await tell()

    def used_deps(_):
        deps = Deps(Service())
        deps.service.use()
        return deps

    rules = {"work": "repeat"}
    if how == "pydantic_ai":

        async def work(ctx: RunContext) -> str:
            return await buy_all(ctx.deps)

        kind = cleancut.pydantic_ai.kind("desk", build(how, [work]), cut_off=rules, deps=used_deps)
    elif how == "openai_agents":

        async def work(ctx: agents.RunContextWrapper) -> str:
            return await buy_all(ctx.context)

        kind = cleancut.openai_agents.kind("desk", build(how, [work]), cut_off=rules, context=used_deps)
    else:

        async def node(_, runtime):
            await buy_all(runtime.context)

        graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
        kind = cleancut.langgraph.kind("desk", graph, context=used_deps)
    return await without_operator(folder, kind)


async def deployed(folder, how, version):
    """Each version has another prompt and model in its module-level definitions."""
    prompt = f"Version {version}"
    CLERKS.update(clerk=build(how, [buy], prompt, f"m{version}"), model=ChatOpenAI(model=f"m{version}"))

    async def work() -> str:
        """Pay."""
        await run_clerk(how, CLERKS["clerk"], "DO buy(tea)")
        await run_clerk(how, build(how, [buy], prompt), "DO buy(milk)")
        await CLERKS["model"].ainvoke([("system", prompt), ("user", "Sum up.")])
        return await tell()

    return await without_operator(folder, desk(how, work))


async def parking_reason(folder, how, numbers):
    """The payments have no arguments that would tell an operator which invoice they are for."""

    async def pay() -> str:
        """Pay the invoice."""
        return await act("pay")

    async def work() -> str:
        """Pay all."""
        for number in numbers:
            await run_clerk(how, build(how, [pay]), f"Invoice {number}: DO pay()")
        return "done"

    async with cleancut.Participant(hosts=[desk(how, work)], folder=folder) as host:
        await host.ingest("desk/ann", "DO work()", token="1")
        (parked,) = await until(lambda: host.parked)
        return parked.reason
