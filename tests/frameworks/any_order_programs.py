"""Nodes and tools that ask about several people, in an order that each start is given anew, as a set of texts has it."""

import asyncio
import uuid
from datetime import UTC, datetime

import agents
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import ModelRequest, direct

import cleancut.langgraph
from cleancut import CallCancelled, DidNotHappen, History, Participant, Rejected, TakeRecorded, current
from tests.frameworks.nested_programs import buy, made
from tests.frameworks.rig import act
from tests.waiting import until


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
        for each in host.parked:
            print("asked:", each.reason)
            await host.settle(each.token, DidNotHappen() if "left over" in each.reason else TakeRecorded())
        await asyncio.wait([reply], timeout=0.02)
    await reply


async def talk(folder, how, prompt, names, together=False, stop=False):
    """The answer that each name has got, or why the message was rejected. After a `stop`, the transcript."""
    ask, found = asker(how), {}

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
            return " ".join(each.text for each in await host.call("desk/ann", History()))
        await until(lambda: not host.busy)
        assert not (left := await host.effects()), left
    return found


async def until_parked(folder, how, names, resend=False):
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
        if resend:
            await host.cancel("desk/ann")
            await host.call("desk/ann", "DO work()", token="2")
        return parked.reason, answered


async def reworded(folder, how, why):
    """A sub-agent gets other words each time that its turn runs. Returns how often it has run, and how many questions it has asked."""
    ask, runs, asked = asker(how), [], 0

    async def work() -> str:
        """Buy tea."""
        runs.append("again")
        await ask(f"{runs}: DO {'confirm() | ' * (why == 'sleep')}buy(tea)")
        if why == "outage" and len(runs) < 3:
            raise ConnectionError
        return "done"

    async with Participant(hosts=[desk(how, work)], folder=folder, idle_after=0.05) as host:
        reply = asyncio.create_task(host.call("desk/ann", "DO work()"))
        operator = asyncio.create_task(settling(host, reply))
        while await until(lambda: reply.done() or (host.questions() and not host.agents)) and not reply.done():
            asked += 1
            await host.answer(host.questions()[0].token, "yes")
        await operator
    return len(runs), asked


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

    from cleancut.adapters.inputs import input_of

    pictures = [
        *map(ImageUrl, ("a.png", "b.png")),
        *(BinaryContent(each, media_type="image/png") for each in (b"a", b"b")),
    ]
    return len({input_of(["What is this?", each]).exact for each in pictures})


class Customer:
    def __init__(self, name):
        self.name = name


async def with_one_prompt(folder, how, where, names, together):
    """Sub-agents whose customer is only in `where`. With ``prompt``, they have a client whose token each process gets anew."""
    found, client = {}, Customer(uuid.uuid4().hex)

    async def one(name):
        async def pay() -> str:
            """Pay the customer."""
            return await buy(name)

        clerk, text = made(how, [pay]), f"{name * (where == 'prompt')} DO pay()"
        context, told = {"object": Customer(name), "prompt": client}.get(where), name if where == "settings" else None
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
