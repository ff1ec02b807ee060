"""What a graph keeps over a crash, a stop and a deploy, so that it behaves as it does alone."""

import asyncio
import operator
import threading
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Any, NotRequired

import pytest

from cleancut import Attachment, CallCancelled, CallFailed, History, Line, Participant, Rejected, Say, Words
from cleancut.adapters import NOT_MADE, UNKNOWN, ToolRules
from cleancut.testing import Cluster
from protocol.errors import Refused
from tests.frameworks.graphs.graph_rig import Gate, answer, crashing
from tests.frameworks.rig import act, act_blocking, follow_plan
from tests.support.waiting import until


async def stop(host, text, when):
    turn = asyncio.create_task(host.call("desk/ann", text))
    await until(when)
    await host.cancel("desk/ann")
    with pytest.raises(CallCancelled):
        await turn


def results(rig):
    return [text for role, text in rig.model.calls[-1].messages if role == "tool"]


def around(lg, agent):
    return lg.StateGraph(lg.MessagesState).add_node("agent", agent).add_edge(lg.START, "agent").compile()


async def test_what_a_tool_writes_to_the_state_is_there_once_after_an_answer_and_a_crash(lg, llm, rig, tmp_path):
    from langchain.agents import AgentState
    from langchain.agents.middleware import wrap_tool_call
    from langgraph.config import get_config

    class State(AgentState):
        notes: Annotated[list, operator.add]

    async def save(text: str) -> str:
        """Keep a note."""
        get_config()["configurable"]["__pregel_send"]([("notes", [text])])
        return await act(text) if text == "tea" or lg.interrupt("sure?") else ""

    @wrap_tool_call
    async def audit(request, call):
        return (await call(request), await gate())[0]

    gate = Gate()
    kind = lg.kind("desk", lg.create_agent(llm, [save], state_schema=State, middleware=[audit]))
    _, state = await crashing(kind, "DO save(tea)", gate, tmp_path / "a", lg.GetState())
    assert state["notes"] == ["tea"]
    assert rig.tool_calls() == {"tea": 1}
    async with Participant(hosts=[kind], folder=tmp_path / "b") as host:
        turn = asyncio.create_task(host.call("desk/ann", lg.Run({"messages": ["DO save(milk)"]})))
        await answer(host, "sure?", True)
        assert (await turn)["notes"] == ["milk"]


@pytest.mark.parametrize("nested", [False, True])
async def test_untracked_values_survive_a_restart_of_their_run_or_are_reported(lg, tmp_path, caplog, nested):
    from langgraph.channels import UntrackedValue

    lock = f"lock_{nested}"
    fields = {"count": Annotated[int, UntrackedValue], lock: Annotated[Any, UntrackedValue], "seen": Any}
    state = lg.TypedDict("State", fields, total=False)

    def first(state):
        return {"count": state.get("count", 0) + 1, lock: threading.Lock()}

    def second(state):
        return {"seen": [lg.interrupt("go on?"), state.get("count"), lock in state]}

    graph = lg.chain(first, second, state=state)
    if nested:
        graph = lg.StateGraph(state).add_node("inner", graph).add_edge(lg.START, "inner").compile()
    hosts = [lg.kind("desk", graph, input=lambda _: {"seen": 0}, reply=lambda output: output["seen"])]
    async with Participant(hosts=hosts, folder=tmp_path) as host:
        await host.ingest("desk/ann", "go", token="1")
        await until(host.questions)
    async with Participant(hosts=hosts, folder=tmp_path) as host:
        await answer(host, "go on?", True)
        turn = asyncio.create_task(host.call("desk/bob", "again"))
        await answer(host, "go on?", False)
        assert await turn == [False, 1, True]
        assert (await host.call("desk/ann", lg.GetState()))["seen"] == [True, 1, False]
        turn = asyncio.create_task(host.call("desk/ann", "again"))
        await answer(host, "go on?", False)
        assert await turn == [False, 1, True], "the next run begins without them"
    assert f"untracked value {lock} of a graph is a lock" in caplog.text


async def test_a_tool_may_return_what_cannot_be_saved_until_a_crash_needs_it(lg, tmp_path, caplog):
    @lg.tool
    async def connect() -> Any:
        """Connect."""
        return threading.Lock()

    async def node(state):
        made = await connect.ainvoke({})
        await gate()
        return {"messages": [("ai", type(made).__name__)]}

    gate = Gate()
    kind = lg.kind("desk", lg.chain(node))
    with pytest.raises(Rejected, match="the result of tool connect cannot be saved"):
        await crashing(kind, "go", gate, tmp_path)
    async with Cluster([], hosts=[kind]) as cluster:
        assert await cluster.call("desk/ann", "go") == "lock"
    assert "the result of tool connect cannot be saved" in caplog.text


async def test_a_state_that_cannot_be_saved_is_reported_by_name(lg):
    def node(state):
        return {"total": threading.Lock()}

    async with Cluster([], hosts=[lg.kind("desk", lg.chain(node, state=lg.Sums))]) as cluster:
        with pytest.raises(Rejected, match="the value total of a graph cannot be saved"):
            await cluster.call("desk/ann", lg.Run({"add": 1}))


async def test_a_graph_in_a_tool_continues_after_a_crash_without_a_setting(lg, llm, rig, tmp_path):
    async def wait(state):
        await gate()

    helper = lg.StateGraph(lg.MessagesState).add_sequence([("agent", lg.create_agent(llm, [lg.buy])), wait])
    gate = Gate()
    helper = helper.add_edge(lg.START, "agent").compile()

    async def delegate(what: str) -> str:
        """Let a helper buy."""
        return (await helper.ainvoke({"messages": [f"DO buy({what})"]}))["messages"][-1].text

    kind = lg.kind("desk", lg.create_agent(llm, [delegate]))
    reply, lines = await crashing(kind, "DO delegate(tea)", gate, tmp_path, History())
    assert reply.startswith("did buy tea")
    assert [line.role for line in lines] == ["user", "call", "result", "assistant"]
    assert rig.tool_calls() == {"buy tea": 1}
    assert set(rig.model_calls().values()) == {1}


async def test_graphs_in_the_tool_of_another_framework_are_made_of_steps(lg, llm, rig, tmp_path):
    from cleancut.adapters import tool_step

    helper = lg.create_agent(llm, [lg.buy])
    gate = Gate()

    async def tool():
        runs = await asyncio.gather(
            *(helper.ainvoke({"messages": [f"DO buy({product})"]}) for product in ("tea", "milk"))
        )
        await gate()
        return [run["messages"][-2].text for run in runs]

    class Desk(lg.Agent, kind="desk"):
        @lg.handler
        async def on_say(self, ctx: lg.Context, say: Say) -> list[str]:
            return await tool_step("shop", "1", {}, tool, cut_off="repeat")

    assert await crashing(Desk, Say("go"), gate, tmp_path) == [["did buy tea", "did buy milk"]]
    assert rig.tool_calls() == {"buy tea": 1, "buy milk": 1}
    assert set(rig.model_calls().values()) == {1}


def test_tools_that_cannot_act_outside_are_repeated(lg):
    from langchain.agents.middleware import TodoListMiddleware
    from langchain_core.messages import ToolMessage
    from langgraph.types import Command

    from cleancut.langgraph.harmless import rule_of

    paid = []
    target = "sales"

    def transfer(state: dict, tool_call_id: str):
        """Hand off."""
        done = [message for message in state["messages"] if message.id] + [
            ToolMessage(f"to {target}", tool_call_id=tool_call_id)
        ]
        return Command(goto=target, update={"messages": done}, graph=Command.PARENT)

    def pays():
        """Pay."""
        paid.append(1)
        return Command(goto=target)

    def calls():
        """Pay."""
        return Command(update=[act(letter) for letter in "a"])

    def stores(runtime: Any):
        """Store."""
        return Command(update=runtime.store.put((), "a", {}))

    def marked(**metadata):
        return lg.buy.model_copy(update={"metadata": metadata})

    mcp = [marked(mcp={"tool": {"annotations": {"read_only_hint": True}}}), marked(idempotentHint=True)]
    harmless = [lg.tool(transfer), *TodoListMiddleware().tools, marked(__handoff_destination="sales"), *mcp]
    others = [*map(lg.tool, (pays, calls, stores)), marked(readOnlyHint=False), marked(mcp={"server": {}})]
    assert {rule_of(harmless_tool, ToolRules()) for harmless_tool in harmless} == {"repeat"}
    assert {rule_of(other, ToolRules()) for other in others} == {"doubt"}
    assert rule_of(harmless[0], ToolRules("tell")) == "tell"


@pytest.mark.parametrize("in_tool", [False, True])
async def test_a_payment_in_a_subgraph_is_remembered_after_a_refusal(lg, llm, rig, in_tool):
    worker = lg.create_agent(llm, [lg.buy])

    async def delegate(what: str) -> str:
        """Let a helper buy."""
        return (await worker.ainvoke({"messages": [f"DO buy({what})"]}))["messages"][-1].text

    rig.model.script = lambda call: 401 if call.said == "DO buy(tea)" and call.results else follow_plan(call)
    graph = lg.create_agent(llm, [delegate]) if in_tool else around(lg, worker)
    async with Cluster([], hosts=[lg.kind("desk", graph)]) as cluster:
        with pytest.raises(Rejected, match="401"):
            await cluster.call("desk/ann", "DO delegate(tea)" if in_tool else "DO buy(tea)")
        await cluster.call("desk/ann", "Hello?")
        lines = await cluster.call("desk/ann", History())
    assert [line.role for line in lines] == ["user", "call", "result", "user", "assistant"]
    assert results(rig) == [lines[2].text]
    assert lines[2].text.endswith("did buy tea")


@pytest.mark.parametrize("nested", [False, True])
async def test_a_stop_keeps_the_state_written_by_finished_calls_parallel_to_an_approval(lg, llm, rig, tmp_path, nested):
    from langchain.agents import AgentState
    from langchain.agents.middleware import TodoListMiddleware, wrap_tool_call
    from langgraph.channels import DeltaChannel
    from langgraph.graph.message import _messages_delta_reducer

    class State(AgentState):
        messages: Annotated[list, DeltaChannel(_messages_delta_reducer)]
        todos: NotRequired[list]

    ended = []
    todos = [{"content": "pay", "status": "pending"}]

    @wrap_tool_call
    async def watch(request, call):
        return ended.append(await call(request)) or ended[-1]

    calls = [("write_todos", {"todos": todos}), ("pay", {"what": "ann"})]
    rig.model.script = lambda call: calls if call.said == "go" else "Well."
    graph = lg.create_agent(llm, [lg.pay], middleware=[TodoListMiddleware(), watch], state_schema=State)
    if nested:
        graph = lg.StateGraph(State).add_node("agent", graph).add_edge(lg.START, "agent").compile()
    async with Participant(hosts=[lg.kind("desk", graph)], folder=tmp_path) as host:
        await host.call("desk/ann", "first")
        await stop(host, "go", lambda: ended and host.questions())
        for text in ("and now?", "thanks"):
            await host.call("desk/ann", text)
        assert (await host.call("desk/ann", lg.GetState()))["todos"] == todos
    assert results(rig) == [f"Updated todo list to {todos}", NOT_MADE]
    assert [text for role, text in rig.model.calls[-1].messages if role == "user"] == [
        "first",
        "go",
        "and now?",
        "thanks",
    ]


async def test_a_stop_in_a_subgraph_keeps_the_streamed_text_and_its_speaker(lg, llm, rig, tmp_path):
    rig.hold("a story #0")
    kind = lg.kind("desk", around(lg, lg.create_agent(llm, [])), stream=True)
    async with Participant(hosts=[kind], folder=tmp_path) as host:
        shown = []
        with pytest.raises(CallCancelled):  # noqa: PT012
            async for item in host.stream("desk/ann", "a story"):
                shown.append(item)
                await host.cancel("desk/ann")
        await host.call("desk/ann", "go on")
        assert (await host.call("desk/ann", History()))[1] == Line("assistant", "".join(shown))
    assert {(type(line), line.speaker) for line in shown} == {(Words, "agent/model")}
    assert [text for _, text in rig.model.calls[-1].messages] == ["a story", "".join(shown), "go on"]


async def test_a_replayed_line_keeps_its_speaker(lg, llm, tmp_path):
    gate = Gate()

    async def wait(state):
        await gate()

    inner = lg.StateGraph(lg.MessagesState).add_sequence([("clerk", lg.create_agent(llm, [])), wait])
    kind = lg.kind("desk", around(lg, inner.set_entry_point("clerk").compile()))
    *_, lines = await crashing(kind, "replayed", gate, tmp_path, "live", History())
    assert [line.speaker for line in lines if line.role == "assistant"] == ["agent/clerk/model"] * 2


async def test_transcript_includes_private_subgraph_messages_but_no_summary(lg, llm, rig, tmp_path):
    from langchain_core.messages import RemoveMessage

    worker = lg.create_agent(llm, [lg.buy])

    async def work(state):
        return {"messages": (await worker.ainvoke(state))["messages"][-1:]}

    async def summarize(state):
        await gate()
        return {"messages": [*(RemoveMessage(message.id) for message in state["messages"]), ("user", "a summary")]}

    gate = Gate()
    _, lines = await crashing(lg.kind("desk", lg.chain(work, summarize)), "DO buy(tea)", gate, tmp_path, History())
    assert [line.role for line in lines] == ["user", "call", "result", "assistant"]


async def test_an_unusable_answer_repeats_the_question_and_fails_if_given_twice(lg, llm, rig, tmp_path):
    from langchain.agents.middleware import HumanInTheLoopMiddleware

    graph = lg.create_agent(llm, [lg.buy], middleware=[HumanInTheLoopMiddleware({"buy": True})])
    refusal = {"decisions": [{"type": "reject", "message": "too dear"}]}
    async with Participant(hosts=[lg.kind("desk", graph)], folder=tmp_path) as host:
        turns = []
        for values in ([True, {"decisions": []}, refusal], [True, True]):
            turns.append(asyncio.create_task(host.call("desk/ann", "DO buy(tea)")))
            for value in values:
                await answer(host, (await until(host.questions))[0].question, value)
        assert "too dear" in await turns[0]
        with pytest.raises(Rejected, match="TypeError"):
            await turns[1]
    assert not rig.tool_calls()


@pytest.mark.parametrize("way", ["edge", "send", "subgraph"])
async def test_an_open_approval_whose_node_was_removed_fails_with_the_node_name(lg, tmp_path, way):
    def hosts(name):
        graph = lg.StateGraph(lg.MessagesState).add_node("draft", lambda _: {"messages": [("ai", "I will.")]})
        graph.add_node(name, lambda _: {"messages": [("ai", str(lg.interrupt("Refund?")))]}).add_edge(lg.START, "draft")
        graph.add_conditional_edges("draft", lambda state: lg.Send(name, state) if way == "send" else name)
        return [lg.kind("desk", around(lg, graph.compile()) if way == "subgraph" else graph.compile())]

    async with Participant(hosts=hosts("approve"), folder=tmp_path) as host:
        turn = asyncio.create_task(host.call("desk/ann", "It is broken.", token="1"))
        await until(host.questions)
        turn.cancel()
    async with Participant(hosts=hosts("review"), folder=tmp_path) as host:
        with pytest.raises(Rejected, match="node approve, which the graph no longer has"):
            await host.call("desk/ann", "It is broken.", token="1")
        await until(lambda: not host.questions())
        turn = asyncio.create_task(host.call("desk/ann", "It is broken."))
        await answer(host, "Refund?", True)
        assert await turn == "True"


@pytest.mark.parametrize(
    ("order", "mistake"),
    [
        ("draft ask review pay", None),
        ("draft note ask review pay", None),
        ("draft ask note review pay", None),
        ("note draft ask pay review", None),
        ("draft review ask pay", "moved past review. That node would be skipped"),
        ("pay draft ask review", "moved past pay. That node would be skipped"),
        ("ask draft review pay", "moved past draft. That node would run twice"),
    ],
)
@pytest.mark.parametrize("is_subgraph", [False, True])
async def test_a_run_skips_and_repeats_no_node_that_a_deploy_has_moved(lg, tmp_path, order, mistake, is_subgraph):
    ran = []

    def hosts(order):
        def node(name):
            async def run(_state):
                if name == "ask":
                    lg.interrupt("Refund?")
                ran.append(name)
                return {"messages": [("ai", name)]}

            return name, run

        names = order.split()
        graph = lg.StateGraph(lg.MessagesState).add_sequence([*map(node, names)]).add_edge(lg.START, names[0])
        if is_subgraph:
            graph = lg.StateGraph(lg.MessagesState).add_node("refund", graph.compile()).add_edge(lg.START, "refund")
        return [lg.kind("desk", graph.compile())]

    if is_subgraph and order.startswith("ask"):
        mistake = "moved past ask. That node would be skipped"  # a subgraph is replayed from its first node
    original = "draft ask review pay"
    async with Participant(hosts=hosts(original), folder=tmp_path) as host:
        await host.ingest("desk/ann", "It is broken.", token="1")
        await until(host.questions)
    if mistake:
        async with Participant(hosts=hosts(order), folder=tmp_path) as host:
            with suppress(Refused):  # the answer wakes the turn, which does not reach its question
                await host.answer(host.questions()[0].token, True)
            assert mistake in (await until(lambda: host.retrying))[0].reason
        assert ran == ["draft"]
    async with Participant(hosts=hosts(original if mistake else order), folder=tmp_path) as host:
        await answer(host, "Refund?", True)
        assert (await host.client.task("1").wait(timeout=60)).state == "done"
    assert sorted(name for name in ran if name != "note") == sorted(original.split())


async def test_a_long_conversation_is_not_read_again_and_follows_changes_in_place_and_rollbacks(lg, tmp_path):
    seen = []

    async def node(state):
        first = state["messages"][0]
        said = state["messages"][-1].text
        seen.append((first, first.text))
        if said != "look":
            first.content = said
        if said == "fail":
            raise Rejected("no")
        return {"messages": [("ai", "ok")]}

    async with Cluster([], hosts=[lg.kind("desk", lg.chain(node))], local=tmp_path) as cluster:
        await cluster.call("desk/ann", lg.Run({"messages": [*map(str, range(300)), "look"]}))
        before = await cluster.epoch()
        for text in ("look", "changed"):
            await cluster.call("desk/ann", text)
        with pytest.raises(Rejected):
            await cluster.call("desk/ann", "fail")
        await cluster.call("desk/ann", "look")
        await cluster.restore(before)
        await cluster.call("desk/ann", "look")
        assert (await cluster.call("desk/ann", lg.GetState()))["messages"][1]["content"] == "1"
    assert [text for _, text in seen[:5]] == ["0", "0", "0", "changed", "changed"]
    assert seen[0][0] is seen[1][0]


async def test_images_and_documents_reach_the_model(lg, llm, rig):
    files = [Attachment.of(b"png", "image/png"), Attachment.of(b"pdf", "application/pdf", "bill.pdf")]
    async with Cluster([], hosts=[lg.kind("desk", lg.create_agent(llm, []))]) as cluster:
        await cluster.call("desk/ann", Say(["Look.", *files]))
    _, picture, document = rig.model.calls[0].body["messages"][0]["content"]
    assert picture["image_url"]["url"] == files[0].url
    assert document["file"] == {"file_data": files[1].url, "filename": "bill.pdf"}


async def test_the_next_message_closes_a_call_that_a_finished_run_has_left_open(lg, llm, rig):
    async def model(state):
        return {"messages": [await llm.bind_tools([lg.buy]).ainvoke(state["messages"])]}

    async with Cluster([], hosts=[lg.kind("desk", lg.chain(model))]) as cluster:
        for text in ("DO buy(tea)", "Hello?"):
            await cluster.call("desk/ann", text)
        assert (await cluster.call("desk/ann", History()))[2] == Line("result", UNKNOWN, "buy")
    assert results(rig) == [UNKNOWN]


@pytest.mark.parametrize("error", [OSError, Rejected])
async def test_what_a_tool_has_written_before_it_raised_survives_a_crash(lg, llm, tmp_path, error):
    from langgraph.config import get_config

    calls = []
    seen = []
    text = "".join(map(str, range(50_000)))

    @lg.tool
    async def save() -> str:
        """Keep a note."""
        calls.append(get_config()["configurable"]["__pregel_send"]([("messages", [("ai", text)])]))
        raise error("full")

    async def node(state):
        with pytest.raises(error) as raised:
            await save.ainvoke({})
        seen.extend(vars(raised.value))
        await lg.buy.ainvoke("tea")
        await gate()

    gate = Gate()
    _, state = await crashing(lg.kind("desk", lg.chain(node)), "go", gate, tmp_path, lg.GetState())
    assert [message["content"] for message in state["messages"]] == ["go", text]
    assert len(calls) == 1
    assert not [name for name in seen if "writes" in name]


@pytest.mark.parametrize("restart", [False, True])
async def test_a_stopped_sub_agent_leaves_its_files_and_not_its_own_values(lg, llm, rig, tmp_path, restart):
    from deepagents import create_deep_agent
    from langchain.agents.middleware import TodoListMiddleware

    work = [
        ("write_file", {"file_path": "/a.txt", "content": "tea"}),
        ("write_todos", {"todos": [{"content": "pay", "status": "pending"}]}),
    ]
    plans = {
        "go": [[("task", {"description": "work", "subagent_type": "clerk"})]],
        "work": [work, [("pay", {"what": "ann"})]],
    }
    rig.model.script = lambda call: plans[call.said][call.round]
    clerk = {"name": "clerk", "description": "Works.", "system_prompt": "Work.", "middleware": [TodoListMiddleware()]}
    hosts = [lg.kind("desk", create_deep_agent(llm, [lg.pay], subagents=[clerk], middleware=[TodoListMiddleware()]))]
    for stops in [False] * restart + [True]:
        async with Participant(hosts=hosts, folder=tmp_path) as host:
            turn = asyncio.create_task(host.call("desk/ann", "go", token="1"))
            await until(host.questions)
            if stops:
                await host.cancel("desk/ann")
                with pytest.raises(CallCancelled):
                    await turn
                state = await host.call("desk/ann", lg.GetState())
            turn.cancel()
    assert state["files"]["/a.txt"]["content"] == "tea"
    assert state.get("todos") is None


@pytest.mark.thorough(but=["node-model", "node-graph in a task", "entrypoint-tool", "entrypoint of 3126c19-graph"])
@pytest.mark.parametrize("what", ["model", "tool", "graph", "graph in a task"])
@pytest.mark.parametrize("where", ["node", "entrypoint", "entrypoint of 3126c19"])
async def test_work_in_parallel_finds_its_own_records_in_any_order(lg, llm, rig, tmp_path, monkeypatch, what, where):
    from langchain_core.runnables import RunnableLambda
    from langgraph.func import entrypoint

    from participant.runtime.execution.replay.nested_records import NestedRecords

    if stored := "3126c19" in where:  # its records go by order, so that stays the same
        inside = NestedRecords.inside_any_step
        monkeypatch.setattr(
            NestedRecords, "inside_any_step", lambda run: inside(run) if runs else {"a step without the mark"}
        )

    @lg.tool
    def order(name: str) -> str:
        """Order something."""
        return act_blocking(name)

    helper = lg.create_agent(llm, [])
    gate = Gate()
    runs = []
    work = {
        "model": lambda name: llm.invoke([("system", f"It is {datetime.now(UTC)}."), ("user", name)]).content,
        "tool": order.invoke,
        "graph": lambda name: helper.invoke({"messages": [name]})["messages"][-1].content,
    }

    async def node(state):
        first = "milk" if runs and not stored else "tea"
        done = threading.Event()

        def in_thread(name):
            assert name == first or done.wait(30)
            return (work[what](name), done.set())[0]

        async def in_task(name):
            assert name == first or await asyncio.to_thread(done.wait, 30)
            return ((await helper.ainvoke({"messages": [name]}))["messages"][-1].content, done.set())[0]

        both = RunnableLambda(in_thread, in_task)
        runs.append(
            await (asyncio.to_thread(both.batch, ["tea", "milk"]) if what in work else both.abatch(["tea", "milk"]))
        )
        await gate()

    kind = lg.kind("desk", lg.chain(node)) if where == "node" else lg.kind("desk", entrypoint()(node), input=str)
    await crashing(kind, "go", gate, tmp_path)
    assert runs[1] == runs[0]
    assert (rig.model_calls() + rig.tool_calls()).total() == 2


async def test_async_node_that_waits_for_threads_fails_and_does_not_hang(lg, llm):
    from langchain_core.runnables import RunnableParallel

    def ask(state):
        return {"messages": [llm.invoke("e")]}

    both = lg.StateGraph(lg.MessagesState).add_node("a", ask).add_node("b", ask)
    both = both.add_edge(lg.START, "a").add_edge(lg.START, "b").compile()

    async def node(state):
        answers = [*llm.batch(["a", "b"]), *RunnableParallel(c=llm, d=llm).invoke("c").values()]
        return {"messages": [*answers, *both.invoke({"messages": []})["messages"]]}

    async with Cluster([], hosts=[lg.kind("desk", lg.chain(node))]) as cluster:
        with pytest.raises(CallFailed, match="Await ainvoke"):
            await cluster.call("desk/ann", lg.Run({"messages": []}))


async def test_requests_with_several_choices_or_the_nostream_tag_are_not_streamed(lg, llm, rig):
    async def node(state):
        await llm.ainvoke("two", n=2), await llm.ainvoke("quiet", {"tags": ["nostream"]}), await llm.ainvoke("one")

    async with Cluster([], hosts=[lg.kind("desk", lg.chain(node), stream=True)]) as cluster:
        await cluster.call("desk/ann", "go")
    assert [call.said for call in rig.model.calls if call.body.get("stream")] == ["one"]
