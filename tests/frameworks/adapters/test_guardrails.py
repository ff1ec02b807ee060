"""A guardrail's "no" is final, and what it blocks reaches no reader and no later model request."""

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import httpx
import pydantic_ai
import pytest
from langchain_core.messages import AIMessage, RemoveMessage
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.toolsets import FunctionToolset

import cleancut.langgraph
import cleancut.pydantic_ai
from cleancut import Backoff, CallCancelled, History, Participant, Rejected, Restarted, Retry, Say, chat
from cleancut.langgraph import GetState
from tests.frameworks.operator_views import command, step_records
from tests.frameworks.programs.guardrail_programs import (
    CARD,
    MODEL,
    POLITE,
    TRY_AGAIN,
    Blocked,
    desk,
    pay,
    refusing_one_of_two,
    script,
    talk,
    talk_twice,
)
from tests.support.programs.chat_desk import body, events_of
from tests.support.waiting import until

ANN = "desk/ann"
AT_END = ["pydantic end", "langgraph end", "openai end"]
TYPED = ["pydantic typed", "langgraph typed"]
ON_ANSWERS = [
    *AT_END,
    *TYPED,
    *(f"pydantic {hook}" for hook in ("model", "validator", "typed-validator")),
    *(f"langgraph {hook}" for hook in ("model", "wrapper", "node", "subgraph", "classifier")),
    "openai guardrail",
]
ON_CALLS = ["pydantic call", "langgraph call", "openai call"]
ON_PARALLEL_CALLS = [*ON_CALLS, "pydantic skip", "pydantic arguments", "langgraph tool-node"]
ON_RESULTS = ["pydantic result", "pydantic after-tool", "langgraph result", "langgraph unread", "openai result"]


@pytest.fixture
def hosting(rig, monkeypatch):
    rig.model.script = script
    for name, value in rig.environment.items():
        monkeypatch.setenv(name, value)

    @asynccontextmanager
    async def start(kind):
        kind.failure = Retry(attempts=2, backoff=Backoff(first=0.01))
        async with Participant(hosts=[kind], folder=rig.folder / "data") as host:
            yield host.client

    return start


async def block_cards(text):
    if CARD in text:
        raise Blocked("no cards")
    return False


async def refuse_cards(text):
    return CARD in text


class Reviewer:
    """Raises an error the first time, and agrees if it is asked again."""

    def __init__(self, error):
        self.error = error
        self.asked = 0

    async def __call__(self, _text):
        self.asked += 1
        if self.asked == 1:
            raise self.error
        return False


async def readable(team):
    """What `History` and followers, such as chat pages, get now."""
    updates = team.follow(ANN, details=True)
    update = await anext(updates)
    await updates.aclose()
    return repr([await team.call(ANN, History()), update.added])


async def next_request(team, rig):
    await team.call(ANN, "Hello")
    return str(rig.model.calls[-1].body)


async def listen(team, text, heard):
    async for item in team.stream(ANN, text):
        if isinstance(item, Restarted):
            heard.clear()
        elif isinstance(item, str):
            heard.append(item)


# --- what is blocked ---


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("form", ON_ANSWERS)
async def test_a_rejected_turn_keeps_its_calls_and_loses_its_answer(rig, hosting, form, stream):
    heard = []
    async with hosting(desk(form, block_cards, stream=stream, rejects=(Blocked,))) as team:
        for text in ("pay and tell the card", "only tell the card"):
            with pytest.raises(Rejected, match="no cards"):
                await listen(team, text, heard)
            if form.startswith("langgraph"):
                assert CARD not in str(await team.call(ANN, GetState()))
        views = [await readable(team), await next_request(team, rig), await step_records(rig)]
    assert CARD not in "".join(heard)
    for view in views:
        assert CARD not in view
        assert "did pay" in view


@pytest.mark.parametrize("form", AT_END)
async def test_a_message_with_only_a_blocked_answer_is_dropped(rig, hosting, form):
    async with hosting(desk(form, block_cards)) as team:
        await team.call(ANN, "Good morning")
        with pytest.raises(Rejected):
            await team.call(ANN, "tell the card")
        assert [line.text for line in await team.call(ANN, History())] == ["Good morning", POLITE]
        await team.call(ANN, "Hello")
    assert [text for _, text in rig.model.calls[-1].messages] == ["Good morning", POLITE, "Hello"]


@pytest.mark.parametrize(
    "form", ["pydantic validator", "pydantic typed-validator", "pydantic model", "langgraph end", "langgraph subgraph"]
)
async def test_a_refused_draft_is_replaced_by_the_next(rig, hosting, form):
    heard = []
    async with hosting(desk(form, refuse_cards)) as team:
        await listen(team, "pay and tell the card", heard)
        views = [await readable(team), await next_request(team, rig), await step_records(rig)]
    assert CARD not in "".join(heard)
    for view in views:
        assert CARD not in view
        assert POLITE in view


@pytest.mark.parametrize("form", ON_RESULTS)
async def test_a_blocked_result_is_withheld_and_its_call_stays(rig, hosting, form):
    async with hosting(desk(form, Reviewer(Blocked()))) as team:
        with pytest.raises(Rejected):
            await team.call(ANN, "pay")
        assert [line.role for line in await team.call(ANN, History())] == ["user", "call", "result"]
        assert "did pay" not in await readable(team)
        assert "did pay" not in await next_request(team, rig)
        assert "did pay" not in await step_records(rig)


@pytest.mark.parametrize("form", [*ON_RESULTS, "langgraph unread-in-place"])
async def test_a_replaced_result_is_shown_nowhere(rig, hosting, form):
    async def refuse(_text):
        return True

    async with hosting(desk(form, refuse)) as team:
        await team.call(ANN, "pay")
        assert TRY_AGAIN in await readable(team)
        assert "did pay" not in await readable(team)
        assert "did pay" not in await next_request(team, rig)
        assert "did pay" not in await step_records(rig)


@pytest.mark.parametrize("form", [*ON_RESULTS, "langgraph wrapper", "langgraph tool-node-result"])
async def test_a_guardrail_that_agrees_hides_nothing_and_trips_no_check(rig, hosting, caplog, form):
    async with hosting(desk(form, refuse_cards)) as team:
        assert await team.call(ANN, "pay") == POLITE
        assert "withheld" not in await step_records(rig)
    assert "[check:" not in caplog.text


@pytest.mark.parametrize("form", ["pydantic rewrite", "langgraph rewrite", "langgraph wrapper"])
async def test_the_steps_lack_the_original_of_a_rewritten_answer(rig, hosting, form):
    async with hosting(desk(form, refuse_cards)) as team:
        assert await team.call(ANN, "tell the card") == POLITE
        assert CARD not in await step_records(rig)


async def test_no_page_of_steps_has_an_answer_that_a_later_turn_has_blocked(rig, hosting):
    async def pages():
        task = await command(rig, "task show 1")
        older = [await command(rig, f"agent history {ANN} --before {turn['number']}") for turn in task["turns"][1:]]
        newest = (await command(rig, "steps list"))["effects"][0]
        return str([task, older, await command(rig, f"steps list --before {newest['cursor']}")])

    async with hosting(desk("langgraph end", block_cards)) as team:
        with pytest.raises(Rejected):
            await team.call(ANN, "pay and tell the card", token="1")
        assert CARD not in await pages()
    # Now the commands read the folder.
    assert CARD not in await pages()


@pytest.mark.parametrize("form", [*AT_END, *TYPED])
async def test_without_streaming_an_unchecked_answer_stays_hidden_even_after_a_stop(rig, hosting, form):
    is_checking = asyncio.Event()

    async def never_decide(text):
        if CARD in text:
            is_checking.set()
            await asyncio.Event().wait()

    async with hosting(desk(form, never_decide, stream=False)) as team:
        call = asyncio.create_task(team.call(ANN, "pay and tell the card", token="1"))
        await is_checking.wait()
        assert CARD not in await readable(team)
        await team.cancel(ANN, "1")
        with pytest.raises(CallCancelled):
            await call
        assert CARD not in await readable(team)
        assert CARD not in await next_request(team, rig)


@pytest.mark.thorough(but=["langgraph end"])
@pytest.mark.parametrize("form", [*AT_END, *TYPED])
async def test_a_chat_page_gets_an_error_and_not_the_blocked_answer(hosting, form):
    async with hosting(desk(form, block_cards, stream=False)) as team:
        for endpoint, error_event in ((chat.ag_ui, "RUN_ERROR"), (chat.ai_sdk, "error")):
            app = endpoint("desk", team, conversation=lambda _request, _name: "ann")
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as page:
                events = events_of(await page.post("/", json=body("pay and tell the card", name=error_event)))
            assert events[-1]["type"] == error_event
            assert CARD not in json.dumps(events)


class Books(MessagesState):
    charged: int


def graph_of(*nodes):
    graph = StateGraph(Books).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile()
    return cleancut.langgraph.kind("desk", graph, rejects=Blocked, reply=lambda _: "")


def answer(_state):
    return {"messages": [AIMessage(CARD, additional_kwargs={"reasoning_content": f"I know {CARD}"})], "charged": 1}


def block(_state):
    raise Blocked


async def test_a_graph_keeps_the_rest_of_its_state(hosting):
    async with hosting(graph_of(answer, block)) as team:
        with pytest.raises(Rejected):
            await team.call(ANN, "Hello")
        assert await team.call(ANN, GetState()) == {"messages": [], "charged": 1}


async def test_the_reasoning_goes_with_its_answer_and_an_earlier_answer_stays(hosting):
    def greet(_state):
        return {"messages": [AIMessage("One moment.")]}

    async with hosting(graph_of(greet, answer, block)) as team:
        with pytest.raises(Rejected):
            await team.call(ANN, "Hello")
        assert CARD not in await readable(team)
        assert "One moment." in await readable(team)


async def test_clearing_the_models_memory_withdraws_no_answer(hosting):
    def clear(state):
        return {"messages": [RemoveMessage(message.id) for message in state["messages"]]}

    async with hosting(graph_of(answer, clear)) as team:
        await team.call(ANN, "Hello")
        assert [line.text for line in await team.call(ANN, History())] == ["Hello", CARD]


# --- which errors mean "no" ---


@pytest.mark.parametrize(
    ("error", "rejects"),
    [(Blocked, (Blocked,)), (Rejected, ()), (ConnectionError, (ConnectionError,))],
)
@pytest.mark.parametrize("form", ON_CALLS)
async def test_a_no_is_not_asked_again_even_with_the_same_token(rig, hosting, form, error, rejects):
    reviewer = Reviewer(error("declined"))
    async with hosting(desk(form, reviewer, rejects=rejects)) as team:
        for _ in range(2):
            with pytest.raises(Rejected, match="declined"):
                await team.call(ANN, "pay", token="1")
        assert await team.call(ANN, History()) == []
    assert reviewer.asked == 1
    assert not rig.tool_calls()


@pytest.mark.parametrize("error", [Blocked, PermissionError])
@pytest.mark.parametrize("form", ON_CALLS)
async def test_an_undeclared_error_is_not_retried_unless_the_caller_asks(rig, hosting, form, error):
    reviewer = Reviewer(error("declined"))
    async with hosting(desk(form, reviewer)) as team:
        with pytest.raises(Rejected, match="declined"):
            await team.call(ANN, "pay", token="1")
        assert await team.call(ANN, History()) == []
    assert reviewer.asked == 1
    assert not rig.tool_calls()


@pytest.mark.parametrize("form", ON_CALLS)
async def test_an_outage_of_the_reviewer_is_retried(rig, hosting, form):
    async with hosting(desk(form, Reviewer(ConnectionError()))) as team:
        await team.call(ANN, "pay")
    assert rig.tool_calls() == {"pay": 1}


async def outage():
    raise ConnectionError


@pytest.mark.parametrize("form", [*ON_PARALLEL_CALLS, "langgraph sync-tool-node"])
async def test_a_call_stays_refused_if_a_parallel_check_meets_an_outage(rig, hosting, form):
    async with hosting(desk(form, refusing_one_of_two(outage))) as team:
        await team.call(ANN, "pay twice")
    assert rig.tool_calls() == {"pay": 1}
    # The outage may cancel the record before it has the guardrail's own words.
    assert any(reason in str(rig.model.calls[-1].results) for reason in (TRY_AGAIN, "has refused"))


@pytest.mark.parametrize(
    "form",
    ["pydantic result", "pydantic after-tool", "langgraph result", "langgraph tool-node-result", "openai result"],
)
async def test_a_result_stays_replaced_if_a_parallel_check_meets_an_outage(rig, hosting, form):
    async with hosting(desk(form, refusing_one_of_two(outage))) as team:
        await team.call(ANN, "pay twice")
    assert rig.tool_calls() == {"pay": 2}
    assert str(rig.model.calls[-1].results).count("did pay") == 1


async def test_an_answer_stays_rewritten_if_a_later_check_meets_an_outage(rig, hosting):
    async with hosting(desk("pydantic rewrite-and-end", refusing_one_of_two(outage))) as team:
        assert await team.call(ANN, "tell the card") == POLITE
        assert CARD not in await readable(team)
        assert CARD not in await next_request(team, rig)
        assert CARD not in await step_records(rig)


async def test_a_result_returns_if_its_hook_is_retried_and_agrees(rig, hosting):
    async with hosting(desk("langgraph unread", Reviewer(ConnectionError()))) as team:
        await team.call(ANN, "pay")
        assert "did pay" in await readable(team)
    assert rig.tool_calls() == {"pay": 1}


async def test_a_plain_node_is_no_hook_and_is_retried(hosting):
    async with hosting(desk("langgraph node", Reviewer(KeyError()))) as team:
        assert await team.call(ANN, "Hello") == POLITE


@pytest.mark.parametrize("form", ["pydantic call", "langgraph call"])
async def test_a_repeatable_tool_below_a_hook_is_retried(hosting, monkeypatch, form):
    service = Reviewer(KeyError())
    monkeypatch.setattr("tests.frameworks.programs.guardrail_programs.act", service)
    async with hosting(desk(form, block_cards, cut_off="repeat")) as team:
        await team.call(ANN, "pay")
    assert service.asked == 2


async def test_without_a_caller_an_undeclared_error_leaves_a_dead_letter_and_no_answer(rig, hosting):
    kind = desk("langgraph end", block_cards)
    kind.failure = Retry(attempts=2, backoff=Backoff(first=0.01))
    async with Participant(hosts=[kind], folder=rig.folder / "data") as host:
        await host.ingest(ANN, Say("pay and tell the card"))
        await until(lambda: host.dead_letters)
        assert CARD not in await readable(host.client)
        assert CARD not in await step_records(rig)
        assert CARD not in str(await command(rig, "dead-letters list"))


@pytest.mark.usefixtures("hosting")
@pytest.mark.parametrize("form", AT_END)
def test_rejects_takes_only_exception_classes(form):
    with pytest.raises(TypeError, match="tuple of exception classes"):
        desk(form, block_cards, rejects=("Blocked",))


# --- crashes ---


@pytest.mark.thorough
@pytest.mark.parametrize("form", ON_PARALLEL_CALLS)
def test_a_call_stays_refused_after_a_crash_during_a_parallel_check(rig, form):
    rig.model.script = script
    rig.kill_at("judge", talk, form, "pay twice", "refuse one")
    rig.run(talk, form, "pay twice", "allow")
    assert rig.tool_calls()["pay"] == 1


@pytest.mark.thorough(but=["pydantic call", "openai call"])
@pytest.mark.parametrize("form", ON_CALLS)
def test_a_refused_call_stays_refused_after_a_crash(rig, form):
    rig.model.script = script
    rig.kill_at("pay #1", talk, form, "pay", "refuse")
    reply, _ = rig.run(talk, form, "pay", "allow")
    assert reply == POLITE
    assert not rig.tool_calls()
    assert TRY_AGAIN in rig.model.calls[-1].results[0]


@pytest.mark.thorough
@pytest.mark.parametrize("form", ON_RESULTS)
def test_a_result_that_a_recorded_judge_has_replaced_stays_so_after_a_crash(rig, form):
    rig.model.script = script
    rig.kill_at("pay #1", talk, form, "pay", "moderate")
    reply, history = rig.run(talk, form, "pay", "moderate")
    assert reply == POLITE
    assert "did pay" not in history
    assert rig.tool_calls() == {"pay": 1, "moderate": 1}


@pytest.mark.thorough(but=["pydantic after-tool", "openai result"])
@pytest.mark.parametrize("form", ON_RESULTS)
def test_a_replaced_result_stays_so_although_the_guardrail_agrees_after_a_crash(rig, form):
    rig.model.script = script
    rig.kill_at("pay #1", talk, form, "pay", "refuse")
    reply, history = rig.run(talk_twice, form, "pay", "allow")
    assert reply == POLITE
    assert "did pay" not in history
    assert "did pay" not in str([call.body for call in rig.model.calls])
    assert TRY_AGAIN in str(rig.model.calls[-1].body)
    assert rig.tool_calls() == {"pay": 1}


@pytest.mark.thorough
def test_a_refused_draft_stays_refused_after_a_crash(rig):
    rig.model.script = script
    rig.kill_at(lambda label: label != "card #0", talk, "pydantic validator", "card", "refuse")
    assert rig.run(talk, "pydantic validator", "card", "allow") == [POLITE, ["card", POLITE]]


@pytest.mark.thorough
@pytest.mark.parametrize("form", [*AT_END, *TYPED])
def test_an_answer_from_before_a_crash_is_blocked_and_stays_so(rig, form):
    rig.model.script = script
    rig.kill_at("judge", talk, form, "pay and tell the card", "block")
    for decision in ("block", "allow"):
        reply, history = rig.run(talk, form, "pay and tell the card", decision)
        assert reply == "Blocked"
        assert CARD not in str(history)
    assert rig.tool_calls()["pay"] == 1


# --- the state of capabilities ---


@dataclass
class SharedBudget(AbstractCapability):
    spent: int = 0

    async def before_run(self, _ctx):
        self.spent += 1


class BudgetOfRun(SharedBudget):
    async def for_run(self, _ctx):
        return BudgetOfRun()


@dataclass
class PlanOfRun(AbstractCapability):
    steps: list = field(default_factory=list)

    async def for_run(self, _ctx):
        return PlanOfRun()

    def get_toolset(self):
        async def pay() -> None:
            self.steps.append("pay")

        return FunctionToolset([pay])


@pytest.mark.parametrize(
    ("capability", "tools", "warnings"), [(SharedBudget, [pay], 1), (PlanOfRun, [], 1), (BudgetOfRun, [pay], 0)]
)
async def test_state_that_a_replay_would_not_rebuild_warns_once(hosting, caplog, capability, tools, warnings):
    agent = pydantic_ai.Agent(MODEL, tools=tools, capabilities=[capability()])
    async with hosting(cleancut.pydantic_ai.kind("desk", agent)) as team:
        for _ in range(2):
            await team.call(ANN, "pay")
    assert caplog.text.count("[check: capability-state]") == warnings
