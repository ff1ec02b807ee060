"""Nodes and tools that ask about several people, in an order that may differ at each start, as a set of texts
has it.
"""

import asyncio
import uuid
from contextvars import ContextVar
from datetime import UTC, datetime

import agents
import httpx
from langchain.agents import create_agent
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent, ModelRequest, direct

import cleancut.langgraph
from cleancut import CallCancelled, DidNotHappen, History, Participant, Rejected, TakeRecorded, current
from cleancut.testing import Cluster
from tests.frameworks.programs.nested_programs import buy, made
from tests.frameworks.rig import act
from tests.support.waiting import until

HIDDEN = {"payee": ContextVar("payee")}  # a module-level variable would count as input
"""Reaches a tool without being input of its run."""


async def confirm() -> str:
    """Ask a person."""
    return str(await current().ask("sure?"))


def asker(how):
    model = ChatOpenAI(model="m")
    clerk = made(how if how in {"pydantic_ai", "openai_agents"} else "langgraph", [buy, confirm])

    @tool
    async def search(text: str) -> str:
        """Look it up."""
        return await act(text)

    @task
    async def delegated(text):
        return (await clerk.ainvoke({"messages": text}))["messages"][-1].text

    async def ask(text):
        match how:
            case "request":
                return (await model.ainvoke(text)).text
            case "request_in_thread":
                return (await asyncio.to_thread(model.invoke, text)).text
            case "tool":
                return await search.ainvoke(text)
            case "graph" | "graph_in_tool":
                return (await clerk.ainvoke({"messages": text}))["messages"][-1].text
            case "graph_in_thread":
                return (await asyncio.to_thread(clerk.invoke, {"messages": text}))["messages"][-1].text
            case "graph_in_task":
                return await delegated(text)
            case "graph_in_task_of_thread":
                return await asyncio.to_thread(lambda: delegated(text).result())
            case "direct":
                return (await direct.model_request("openai-chat:m", [ModelRequest.user_text_prompt(text)])).text
            case "pydantic_ai":
                return (await clerk.run(text)).output
            case "openai_agents":
                return (await agents.Runner.run(clerk, text)).final_output

    return ask


def desk(how, work):
    async def node(_):
        await work()

    rules = dict.fromkeys(("work", "search", "confirm"), "repeat")
    outer = {"graph_in_tool": "pydantic_ai", "direct": "pydantic_ai"}.get(how, how)
    if outer in {"pydantic_ai", "openai_agents"}:
        return getattr(cleancut, outer).kind("desk", made(outer, [work]), cut_off=rules)
    graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
    return cleancut.langgraph.kind("desk", graph, cut_off=rules)


async def settling(host, reply):
    while not reply.done():
        for parked_turn in host.parked:
            print("asked:", parked_turn.reason)
            await host.settle(
                parked_turn.token, DidNotHappen() if "left over" in parked_turn.reason else TakeRecorded()
            )
        await asyncio.wait([reply], timeout=0.02)
    await reply


async def talk(folder, how, prompt, names, together=False, stop=False):
    """The answer that each name has got, or why the message was rejected. After a `stop`, the transcript."""
    ask = asker(how)
    found = {}

    async def one(name):
        found[name] = str(await ask(prompt.format(name=name, now=datetime.now(UTC), id=uuid.uuid4())))

    async def work() -> str:
        """Ask about all."""
        if stop:
            await stopped.wait()
        if together:
            await asyncio.gather(*map(one, names.split()))
        for name in () if together else names.split():
            await one(name)
        return "done"

    stopped = asyncio.Event()
    async with Participant(hosts=[desk(how, work)], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", "DO work()", token="1"))
        if stop:
            await until(lambda: host.cancel("desk/ann"))
            stopped.set()
        try:
            await settling(host, reply)
        except Rejected as rejected:
            return str(rejected)
        except CallCancelled:
            return " ".join(line.text for line in await host.call("desk/ann", History()))
        await until(lambda: not host.busy)
        assert not (left := await host.effects()), left
    return found


async def until_parked(folder, how, names, is_new=False):
    """Pay each name. Returns why the turn waits for an operator, and the names that got an answer in the end."""
    ask = asker(how)
    answered = []

    async def work() -> str:
        """Pay all."""
        for name in names.split():
            await ask(f"DO buy({name})")
            answered.append(name)
            await current().step(act, "between", repeatable=True)
        return "done"

    async with Participant(hosts=[desk(how, work)], folder=folder) as host:
        await host.ingest("desk/ann", "DO work()", token="1")
        (parked,) = await until(lambda: host.parked)
        if is_new:
            await host.settle(parked.token, DidNotHappen())
            await until(lambda: answered or host.parked)
            for skipped_payment in host.parked:
                assert "left over" in skipped_payment.reason
                await host.settle(skipped_payment.token, DidNotHappen())
            await until(lambda: answered and not host.busy)
        return parked.reason, answered


async def reworded(folder, how):
    """A sub-agent gets other words in each attempt of its turn. Returns the number of attempts."""
    ask = asker(how)
    runs = []

    async def work() -> str:
        """Buy tea."""
        runs.append("again")
        await ask(f"{runs}: DO buy(tea)")
        if len(runs) < 3:
            raise ConnectionError
        return "done"

    async with Participant(hosts=[desk(how, work)], folder=folder) as host:
        await settling(host, asyncio.create_task(host.call("desk/ann", "DO work()")))
    return len(runs)


async def slow_approval(_folder, how):
    """A sub-agent whose prompt would change on replay waits for an hour. Returns how often it was started."""
    ask = asker(how)
    runs = []

    async def work() -> str:
        """Buy tea."""
        runs.append("again")
        return str(await ask(f"{runs}: DO confirm() | buy(tea)"))

    async with Cluster(hosts=[desk(how, work)]) as cluster:
        await cluster.send("desk/ann", "DO work()")
        (question,) = await until(cluster.questions)
        await cluster.advance("1h")
        await cluster.answer(question.token, "yes")
        await cluster.idle()
    return len(runs)


async def without_operator(folder, kind):
    """Why the turn has parked, or "" if it has finished."""
    async with Participant(hosts=[kind], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", "DO work()", token="1"))
        await until(lambda: host.parked or reply.done())
        if reply.cancel():
            return host.parked[0].cause
        await reply
        return ""


async def with_prompts(folder, how, prompts, together=False):
    ask = asker(how)

    async def work() -> str:
        """Pay all."""
        if together:
            await asyncio.gather(*map(ask, prompts))
        for prompt in () if together else prompts:
            await ask(prompt)
        return await current().step(act, "tell", repeatable=True)

    return await without_operator(folder, desk(how, work))


async def with_change(folder, how, changed):
    """One sub-agent pays. `changed` names the part of its input that differs."""
    parts = {"system": "Be brief.", "date": "3 May 2026", "earlier": "Hello.", "object": "ann"}
    parts[changed] = "4 May 2026"
    system = parts["system"]  # defined at startup, so a deploy may change it
    text = f"The invoice of {parts['date']}: DO buy(tea)"
    messages = [{"role": "user", "content": content} for content in (parts["earlier"], text)]
    customer = Customer(parts["object"])

    async def work() -> str:
        """Pay."""
        if how == "pydantic_ai":
            clerk = Agent("openai-chat:m", tools=[buy], instructions=system)
            await clerk.run(text, deps=customer, message_history=[ModelRequest.user_text_prompt(parts["earlier"])])
        elif how == "openai_agents":
            await agents.Runner.run(made(how, [buy]).clone(instructions=system), messages, context=customer)
        else:
            await made(how, [buy]).ainvoke({"messages": [("system", system), *messages]}, context=customer)
        return await current().step(act, "tell", repeatable=True)

    return await without_operator(folder, desk(how, work))


async def in_parts(folder, parts):
    """Each part is a way to ask, a text, and whether it runs in a task. Returns the answers."""
    found = []

    async def work():
        for how, text, in_task in parts:
            asking = asker(how)(text)
            found.append(str(await (asyncio.create_task(asking) if in_task else asking)))

    async with Participant(hosts=[desk("graph", work)], folder=folder) as host:
        await settling(host, asyncio.create_task(host.call("desk/ann", "go", token="1")))
    return found


def inputs_of_two_pictures(_folder):
    from pydantic_ai import BinaryContent, ImageUrl

    from cleancut.adapters.inputs import Input

    pictures = [
        *map(ImageUrl, ("a.png", "b.png")),
        *(BinaryContent(image, media_type="image/png") for image in (b"a", b"b")),
    ]
    return len({Input(["What is this?", picture]).digest({}) for picture in pictures})


class Customer:
    def __init__(self, name):
        self.name = name


async def with_one_prompt(folder, how, where, names, together):
    """Sub-agents whose customer is only in `where`."""
    found = {}

    async def one(name):
        HIDDEN["payee"].set(name)

        async def pay() -> str:
            """Pay the customer."""
            return await buy(HIDDEN["payee"].get())

        clerk = made(how, [pay])
        text = "DO pay()"
        context = {"object": Customer(name)}.get(where)
        told = name if where == "settings" else None
        if how == "pydantic_ai":
            found[name] = (await clerk.run(text, deps=context, instructions=told)).output
        elif how == "openai_agents":
            found[name] = (await agents.Runner.run(clerk.clone(instructions=told), text, context=context)).final_output
        else:
            state = await clerk.ainvoke({"messages": text}, {"configurable": {"user": told}}, context=context)
            found[name] = state["messages"][-1].text

    async def work() -> str:
        """Pay all."""
        if together:
            await asyncio.gather(*map(one, names.split()))
        for name in () if together else names.split():
            await one(name)
        return await current().step(act, "tell", repeatable=True)

    async with Participant(hosts=[desk(how, work)], folder=folder) as host:
        await settling(host, asyncio.create_task(host.call("desk/ann", "DO work()", token="1")))
    return found


def clerk_with(how, system, tools):
    if how == "pydantic_ai":
        return Agent("openai-chat:m", name="clerk", tools=tools, instructions=system)
    if how == "openai_agents":
        return made(how, tools).clone(instructions=system)
    return create_agent(ChatOpenAI(model="m"), tools, system_prompt=system)


async def run_clerk(how, clerk, text, context=None):
    if how == "pydantic_ai":
        return (await clerk.run(text, deps=context)).output
    if how == "openai_agents":
        return (await agents.Runner.run(clerk, text, context=context)).final_output
    return (await clerk.ainvoke({"messages": text}, context=context))["messages"][-1].text


async def open_invoices(folder, how, where, names):
    """Pay each name, which only `where` reveals. An operator declares each parked call new.

    Returns the number of decisions about runs, and the answers.
    """
    answers = {}

    async def pay_invoice(name):
        HIDDEN["payee"].set(name)
        customer = name if where == "closure" else None

        async def pay() -> str:
            """Pay the customer."""
            return await buy(customer or HIDDEN["payee"].get())

        clerk = clerk_with(how, f"You serve {name}." if where == "system" else "Be brief.", [pay])
        context = httpx.URL(path=f"/{name}") if where == "library" else None
        answers[name] = await run_clerk(how, clerk, "DO pay()", context)

    async def work() -> str:
        """Pay all."""
        for name in names:
            await pay_invoice(name)
        return await current().step(act, "tell", repeatable=True)

    decisions = 0
    async with Participant(hosts=[desk(how, work)], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", "DO work()", token="1"))
        while await until(lambda: host.parked or reply.done()) and not reply.done():
            decisions += "gets its name" in host.parked[0].step  # a skipped payment may need its own decision
            await host.settle(host.parked[0].token, DidNotHappen())
        await reply
    return decisions, answers


async def with_prebuilt_clerk(folder, how, system):
    """The system prompt is only inside the framework's object, as when it is read from a file at startup."""
    clerk = clerk_with(how, system, [buy])

    async def work() -> str:
        """Pay."""
        await run_clerk(how, clerk, "DO buy(tea)")
        return await current().step(act, "tell", repeatable=True)

    return await without_operator(folder, desk(how, work))
