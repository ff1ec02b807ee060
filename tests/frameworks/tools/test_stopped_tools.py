"""Stopping a chat does not leave a tool between its payment and the booking of that payment."""

import asyncio
from dataclasses import dataclass

import pytest

from cleancut import Agent, CallCancelled, Context, Participant, Rejected, current, handler, once, value
from cleancut.adapters import History
from participant.effects.entries import plain_name
from participant.runtime.execution.replay import cancellation
from tests.frameworks.operator_views import command
from tests.frameworks.programs.supervisor_programs import ANN, agent_of, kind_of
from tests.frameworks.supervising import alerts_of, each_framework
from tests.support.waiting import until


@dataclass
class Add:
    cents: int


@dataclass
class Balance:
    pass


class World:
    """The bank, and named places at which a test stops the program."""

    def __init__(self):
        self.paid = []
        self.reached = set()
        self.stops_at = ""
        self.go = asyncio.Event()

    async def passes(self, place):
        self.reached.add(place)
        if place == self.stops_at:
            await self.go.wait()


WORLD = World()
UNBOOKABLE = 13
LOST = 99
"""The bank pays this amount, and its answer is lost."""


@pytest.fixture
def world():
    WORLD.__init__()
    return WORLD


class Account(Agent, kind="account"):
    cents = value(int, default=0)

    @handler
    async def on_add(self, ctx: Context, add: Add) -> int:
        await WORLD.passes(ctx.self_id)
        if add.cents == UNBOOKABLE:
            raise Rejected("no such ticket")
        self.cents += add.cents
        return self.cents

    @handler
    async def on_balance(self, ctx: Context, balance: Balance) -> int:
        return self.cents


async def send_money(cents: int) -> None:
    await WORLD.passes("bank")
    WORLD.paid.append(cents)
    if cents == LOST:
        WORLD.reached.add("lost")
        raise ConnectionError


pay = once(send_money)


async def passes(place: str) -> None:
    await WORLD.passes(place)


async def refund(cents: int) -> str:
    """Pay, and book that."""
    await current().call("account/books", Balance())
    await current().step(passes, "price", repeatable=True)
    await pay(cents)
    await passes("between")
    await current().call("account/books", Balance())
    await current().call("account/books", Add(cents))
    return "refunded"


def refund_in_thread(cents: int) -> str:
    """Pay, and book that."""
    current().blocking.step(send_money, cents)
    current().blocking.call("account/books", Add(cents))
    return "refunded"


async def refund_by_key(cents: int) -> str:
    """Pay with an idempotency key, and book that."""
    await current().step(send_with_key, cents, idempotent=True)
    await current().call("account/books", Add(cents))
    return "refunded"


async def send_with_key(cents: int, *, token: str) -> None:
    await send_money(cents)


async def refund_or_take_back(cents: int) -> str:
    """Pay, and take the money back if it cannot be booked."""
    await pay(cents)
    try:
        await current().call("account/books", Add(cents))
    except Rejected:
        await pay(-cents)
        current().write_off()
        raise
    return "refunded"


async def only_book(cents: int) -> str:
    """Book without paying."""
    await current().call("account/books", Add(cents))
    return "booked"


async def refund_thrice(cents: int) -> str:
    """Pay three invoices, and book each."""
    for invoice in range(3):
        await pay(cents + invoice)
        await current().call("account/books", Add(cents + invoice))
    return "refunded"


async def book_thrice(cents: int) -> str:
    """Pay once, and then move money three times."""
    await pay(cents)
    for _ in range(3):
        await current().call("account/books", Add(cents))
    return "booked"


async def refund_and_ask(cents: int) -> str:
    """Pay, and ask before booking that."""
    await pay(cents)
    if await current().ask("Book it?", answer=bool):
        await current().call("account/books", Add(cents))
    return "refunded"


def script(call):
    tool, _, cents = call.said.partition(" ")
    return [(tool, {"cents": int(cents)})] if cents and not call.results else "done"


def host_of(rig, framework, **options):
    rig.model.script = script
    tools = [refund, refund_in_thread, refund_by_key, refund_or_take_back, refund_thrice, refund_and_ask]
    desk = kind_of(framework, agent_of(framework, [*tools, book_thrice, only_book]), **options)
    return Participant(hosts=[desk, Account], folder=rig.folder / "data")


async def stop_at(host, world, place, said, how="message"):
    """Return the call once its cancellation has reached the chat."""
    world.stops_at = place
    call = asyncio.create_task(host.call(ANN, said, token="t"))
    await until(lambda: place in world.reached)
    if how == "task":
        await host.client.task("t").cancel()
    else:
        await host.client.cancel(ANN)
    return call


async def ends_cancelled(call):
    with pytest.raises(CallCancelled):
        await call


async def in_doubt(rig):
    listed = await command(rig, "steps list --in-doubt")
    return sorted(plain_name(step["name"]) for step in listed["effects"])


@pytest.mark.thorough(
    but=[
        "None-bank-message-langgraph",
        "None-account/books-task-pydantic_ai",
        "repeat-between-task-openai_agents",
        "repeat-bank-message-pydantic_ai",
    ]
)
@each_framework
@pytest.mark.parametrize("how", ["message", "task"])
@pytest.mark.parametrize("place", ["bank", "between", "account/books"])
@pytest.mark.parametrize("cut_off", [None, "repeat"])
async def test_a_tool_that_has_paid_books_it(rig, world, framework, place, how, cut_off):
    async with host_of(rig, framework, cut_off=cut_off) as host:
        call = await stop_at(host, world, place, "refund 30", how)
        world.go.set()
        await ends_cancelled(call)
        assert (world.paid, await host.call("account/books", Balance())) == ([30], 30)
        assert await in_doubt(rig) == []
        assert "refunded" in str(await host.call(ANN, History()))
        assert len(rig.model.calls) == 1


@each_framework
@pytest.mark.parametrize("tool", ["refund_in_thread", "refund_thrice", "book_thrice"])
async def test_a_stopped_tool_books_its_payment_and_does_no_more(rig, world, framework, tool):
    async with host_of(rig, framework) as host:
        call = await stop_at(host, world, "bank", f"{tool} 30")
        world.go.set()
        await ends_cancelled(call)
        assert (world.paid, await host.call("account/books", Balance())) == ([30], 30)


@pytest.mark.thorough(but=["message-pydantic_ai"])
@each_framework
@pytest.mark.parametrize("how", ["message", "task"])
async def test_a_tool_that_has_paid_books_it_after_a_restart(rig, world, framework, how):
    async with host_of(rig, framework, cut_off="repeat") as host:
        call = await stop_at(host, world, "account/books", "refund 30", how)
        call.cancel()
    world.go.set()
    async with host_of(rig, framework, cut_off="repeat") as host:
        assert await host.call(ANN, "thanks") == "done"
        assert (world.paid, await host.call("account/books", Balance())) == ([30], 30)


@pytest.mark.thorough(but=["None-epoch-stopped-book-0-True-langgraph", "repeat-turn--book-1-False-openai_agents"])
@each_framework
@pytest.mark.parametrize(
    ("cut_off", "durability", "last_epoch", "killed_at", "booked", "is_in_doubt"),
    [
        ("repeat", "turn", "", "book", 1, False),
        ("repeat", "epoch", "paying", "book", 1, False),
        ("repeat", "epoch", "stopped", "end", 1, False),
        (None, "turn", "", "book", 0, True),
        (None, "epoch", "stopped", "book", 0, True),
        (None, "epoch", "paying", "end", 1, False),
    ],
)
def test_after_a_kill_a_stopped_tool_books_its_payment_or_is_in_doubt(
    rig, framework, cut_off, durability, last_epoch, killed_at, booked, is_in_doubt
):
    programs = "tests.frameworks.programs.team_programs:tests.frameworks.programs.stopped_tool_programs"
    rig.kill_at(killed_at, f"{programs}:stop_refund", framework, cut_off, durability, last_epoch)
    # Nothing waits for the call of a tool that is in doubt, so quick books would race with its cancellation.
    ending = rig.run(f"{programs}:continue_chat", framework, cut_off, durability, is_in_doubt)
    assert ending == [booked, is_in_doubt]
    assert rig.tool_calls()["pay"] == 1


@each_framework
async def test_a_tool_that_has_only_read_stops_at_once_and_pays_nothing(rig, world, framework):
    async with host_of(rig, framework) as host:
        await ends_cancelled(await stop_at(host, world, "price", "refund 30"))
        assert await host.call(ANN, "thanks") == "done"
        assert world.paid == []


async def test_a_tool_that_has_paid_and_waits_for_a_person_is_stopped_and_in_doubt(rig, world):
    async with host_of(rig, "pydantic_ai") as host:
        call = await stop_at(host, world, "bank", "refund_and_ask 30")
        world.go.set()
        await ends_cancelled(call)
        assert await host.call(ANN, "thanks") == "done"
        assert "tool refund_and_ask" in await in_doubt(rig)


async def test_a_tool_that_has_paid_and_hangs_is_stopped_in_the_end_and_in_doubt(rig, world, monkeypatch):
    monkeypatch.setattr(cancellation, "_TOOL_WAIT_NS", 10_000_000)
    async with host_of(rig, "pydantic_ai") as host:
        await ends_cancelled(await stop_at(host, world, "account/books", "refund 30"))
        assert await host.call(ANN, "thanks") == "done"
        assert "tool refund" in await in_doubt(rig)


@each_framework
@pytest.mark.parametrize("tool", ["refund_thrice", "refund_and_ask"])
async def test_the_rest_of_a_repeatable_tool_that_is_stopped_halfway_is_in_doubt(rig, world, framework, tool):
    async with host_of(rig, framework, cut_off="repeat") as host:
        call = await stop_at(host, world, "bank", f"{tool} 30")
        world.go.set()
        await ends_cancelled(call)
        assert await host.call(ANN, "thanks") == "done"
        assert await in_doubt(rig) == [f"rest of tool {tool}"]
        assert len(await alerts_of(host)) == 1


async def test_the_rest_of_a_tool_is_in_doubt_beside_its_payment(rig, world):
    """Settling the payment alone would end the alert, with nothing booked."""
    async with host_of(rig, "pydantic_ai", cut_off="repeat") as host:
        await ends_cancelled(await stop_at(host, world, "lost", f"refund_by_key {LOST}"))
        assert await in_doubt(rig) == ["rest of tool refund_by_key", "send_with_key"]


@pytest.mark.parametrize(
    ("framework", "cut_off", "tool", "is_in_doubt"),
    [
        ("langgraph", None, "refund", True),
        ("pydantic_ai", "repeat", "refund", True),
        ("openai_agents", "repeat", "refund_in_thread", True),
        ("pydantic_ai", "repeat", "refund_or_take_back", False),
        ("pydantic_ai", None, "only_book", False),
    ],
)
async def test_a_rejection_leaves_a_tool_in_doubt_if_its_payment_stands(
    rig, world, framework, cut_off, tool, is_in_doubt
):
    async with host_of(rig, framework, cut_off=cut_off) as host:
        with pytest.raises(Rejected, match="no such ticket"):
            await host.call(ANN, f"{tool} {UNBOOKABLE}")
        assert await host.call(ANN, "thanks") == "done"
        assert sum(world.paid) == (UNBOOKABLE if is_in_doubt else 0)
        assert (f"rest of tool {tool}" in await in_doubt(rig)) == is_in_doubt
        assert len(await alerts_of(host)) == is_in_doubt


def graph_that_refunds():
    from langgraph.graph import START, MessagesState, StateGraph

    async def refund(state):
        if state["messages"][-1].text == "refund":
            await pay(30)
            await current().call("account/books", Add(30))
        return {"messages": [("assistant", "done")]}

    async def bonus(state):
        if state["messages"][-2].text == "refund":
            await pay(5)

    graph = StateGraph(MessagesState).add_sequence([refund, bonus])
    return graph.add_edge(START, "refund").compile()


@pytest.mark.parametrize("how", ["message", "task"])
@pytest.mark.parametrize("place", ["bank", "account/books"])
async def test_a_node_that_has_paid_books_it_and_the_next_pays_nothing(rig, world, place, how):
    async with Participant(hosts=[kind_of("langgraph", graph_that_refunds()), Account], folder=rig.folder) as host:
        call = await stop_at(host, world, place, "refund", how)
        world.go.set()
        await ends_cancelled(call)
        assert await host.call(ANN, "thanks") == "done"
        assert (world.paid, await host.call("account/books", Balance())) == ([30], 30)
