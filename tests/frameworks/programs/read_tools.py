"""Tools as people write them, each with what `tool_code.read` must find. None of them is called."""

import asyncio
import functools
import json
import logging
import queue
import sqlite3
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain.tools import ToolRuntime
from langchain_core.messages import HumanMessage, ToolMessage
from langchain_core.output_parsers import StrOutputParser
from langchain_core.prompts import ChatPromptTemplate
from langchain_openai import ChatOpenAI
from langgraph.prebuilt import InjectedState
from langgraph.types import Command
from pydantic import BaseModel

from cleancut import current, once
from cleancut.adapters.tool_code import read

log = logging.getLogger(__name__)
outbox = queue.Queue()
sent = []
database = sqlite3.connect(":memory:")
llm = ChatOpenAI(api_key="dummy", base_url="http://127.0.0.1:9")
graph = create_agent(llm)
clerk = agents.Agent("Clerk")
typed = pydantic_ai.Agent("test")
prompt = ChatPromptTemplate.from_template("{q}")
experts = {"a": graph, "b": create_agent(llm)}
chain = prompt | llm | StrOutputParser()
EXPECTED = {}


def finds(act="", after=0):
    """`act`: the beginning of its first one. `after`: how many runs have certainly ended by then."""
    return lambda function: EXPECTED.setdefault(function, (act, after))


def wrong_readings():
    def fits(found, act, after):
        if act:
            return found.act.startswith(f"`{act}") and found.runs_ended == after
        return not found.act and (found.runs_an_agent or found.only_steers)

    return [
        f"{function.__name__}: {read(function)}"
        for function, wanted in EXPECTED.items()
        if not fits(read(function), *wanted)
    ]


def pay(*_):
    database.execute("insert into payments values (1)")


@dataclass
class Note:
    text: str


class Order(BaseModel):
    text: str

    def model_post_init(self, _):
        pay()


class Desk:
    def __init__(self):
        self.agent = typed

    @property
    def next_number(self):
        return pay()

    async def ask(self, q):
        return (await self.agent.run(q)).output


@functools.wraps(typed.run)
async def billed_run(q):
    pay()


def perhaps_ask(q):
    if q:
        return q
    return graph.invoke(q)


desk = Desk()
pay_once = once(pay)
paying_chain = llm | pay


# --- they only compute and run agents
# ----------------------------------------------------------------------------------------


@finds()
async def logs_and_formats(q: str):
    log.info("asked %s at %s", q.strip().title(), datetime.now(UTC).isoformat())
    result = await agents.Runner.run(clerk, json.dumps({"q": q}), run_config=agents.RunConfig(), context=Note(q))
    return ", ".join(word.upper() for word in str(result.final_output).split())


@finds()
def picks_an_expert(name: str, q: str, runtime: ToolRuntime):
    if (expert := experts.get(name)) is None:
        raise ValueError(f"there are only {sorted(experts)}")
    first = next(message for message in runtime.state.get("messages", []) if message.type == "human")
    return expert.invoke({"messages": [first, HumanMessage(q)]})["messages"][-1].content


@finds()
async def fans_out(ctx: pydantic_ai.RunContext, questions: list[str]):
    runs = []
    found = {}
    for question in questions:
        runs.append(typed.run(question, deps=ctx.deps, usage=ctx.usage))  # noqa: PERF401
    try:
        for number, result in enumerate(await asyncio.gather(*runs)):
            found[number] = result.output.strip()
    except pydantic_ai.UsageLimitExceeded as error:
        raise pydantic_ai.ModelRetry(str(error)) from error
    return found


@finds()
async def makes_its_agents(q: str):
    await pydantic_ai.Agent("test").run(q)
    await agents.Runner.run(agents.Agent("New"), q)
    await ChatOpenAI().with_structured_output(Note).ainvoke(q)
    return await asyncio.to_thread(create_agent(llm, tools=[pay]).invoke, q)


@finds()
def uses_chains(q: str):
    return chain.invoke({"q": q}) + (ChatPromptTemplate.from_template(q) | llm).invoke({}).content


@finds()
async def streams(q: str):
    text = ""
    async for item in graph.astream(q):
        text += str(item)
    async with typed.run_stream(text) as run:
        return await run.get_output()


@finds()
async def acts_in_steps(q: str):
    pay_once(q)
    await current().step(pay, q)
    return await desk.ask(q)


@finds()
def steers(q: str, state: Annotated[dict, InjectedState]):
    return Command(update={"notes": [*state.get("notes", []), q], "messages": [ToolMessage(q, tool_call_id="1")]})


# --- they act
# ------------------------------------------------------------------------------------------------------------------


@finds("Path", after=2)
async def saves_a_report(q: str):
    draft = await desk.ask(q)
    result = await agents.Runner.run(clerk, draft)
    Path("report").write_text(result.final_output)  # noqa: ASYNC240


@finds("pay", after=1)
def pays_after_a_chain(q: str):
    pay(chain.invoke(q))


@finds("pay")
async def pays_beside_its_run(q: str):
    task = asyncio.create_task(typed.run(q))
    pay()
    await task


@finds("pay")
def pays_if_its_run_fails(q: str):
    try:
        graph.invoke(q)
    finally:
        pay()


@finds("pay")
def pays_after_a_run_that_need_not_happen(q: str):
    pay(perhaps_ask(q), q and graph.invoke(q), [graph.invoke(query) for query in q])


@finds("step")
def pays_in_the_second_round(q: str):
    step = graph.invoke
    for _ in range(2):
        step(q)
        step = pay


@finds("ctx.deps.rows[q] = ")
def writes_an_item(ctx, q: str):
    ctx.deps.rows[q] = 1


@finds("mine += ")
def adds_under_another_name(q: str):
    mine = sent
    mine += [q]


@finds("graph.invoke")
async def blocks_the_loop_so_that_no_step_is_taken(q: str):
    return graph.invoke(q)


@finds("note.additional_kwargs['web'].get")
def hides_a_client_in_a_message(ctx):
    note = HumanMessage("", additional_kwargs={"web": ctx.deps.web})
    note.additional_kwargs["web"].get("/charge")


finds("database.execute")(lambda q: (database.execute(q), graph.invoke(q)))
finds("outbox.put")(lambda q: (outbox.put(q), graph.invoke(q)))
finds("sent.append")(lambda q: (sent.append(q), graph.invoke(q)))
finds("ctx.deps.web.get")(lambda ctx: ctx.deps.web.get("/charge"))
finds("ctx.deps.shell.run")(lambda ctx: ctx.deps.shell.run("ls"))
finds("path.replace")(lambda path: path.replace("other"))
finds("sorted")(lambda orders: sorted(orders, key=pay))
finds("print")(lambda q: print(q, file=outbox))
finds("[pay][0]")(lambda q: [pay][0](q.text))
finds("Order")(lambda q: Order(text=q))
finds("desk.next_number")(lambda: desk.next_number)
finds("billed_run")(lambda q: billed_run(q.text))
finds("paying_chain.invoke", after=1)(lambda q: paying_chain.invoke(q.text))
finds("asyncio.to_thread")(lambda: asyncio.to_thread(pay))
