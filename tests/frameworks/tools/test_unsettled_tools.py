"""A chat continues while one of its side effects is in doubt, but does not start that side effect again."""

import asyncio

import pytest

from cleancut import Backoff, CallCancelled, DidNotHappen, NotDone, Participant, Rejected, Retry, current, once
from participant.effects.entries import plain_name
from tests.frameworks.operator_views import command
from tests.frameworks.programs.supervisor_programs import ANN, agent_of, kind_of
from tests.frameworks.rig import auto_answering
from tests.frameworks.supervising import each_framework
from tests.support.waiting import until

NOT_STARTED = "was not started"


class Bank:
    """Pays once for each key. It loses its next `losses` answers."""

    def __init__(self):
        self.paid = {}
        self.requests = 0
        self.losses = 0
        self.tool_starts = 0
        self.is_slow = False

    def pay(self, cents, key=None):
        self.requests += 1
        self.paid.setdefault(key or self.requests, cents)
        if self.losses:
            self.losses -= 1
            raise ConnectionError("the answer is lost")

    @property
    def total(self):
        return sum(self.paid.values())


BANK = Bank()
ALWAYS = 1_000_000
STOPPABLE = Retry(backoff=Backoff(first=3600, maximum=3600))
"""A stop comes before the second attempt."""


@pytest.fixture
def bank():
    BANK.__init__()
    return BANK


async def send_with_key(cents: int, *, token: str) -> None:
    BANK.pay(cents, token)


async def send_money(cents: int) -> None:
    BANK.pay(cents)


pay = once(send_money)


async def price() -> None:
    if BANK.is_slow:
        await asyncio.Event().wait()


async def refund_by_key(cents: int) -> str:
    """Pay with an idempotency key."""
    BANK.tool_starts += 1
    await current().step(send_with_key, cents, idempotent=True)
    return "refunded"


async def refund(cents: int) -> str:
    """Look a price up, and pay."""
    BANK.tool_starts += 1
    await current().step(price, repeatable=True)
    await pay(cents)
    return "refunded"


def refund_in_thread(cents: int) -> str:
    """Pay."""
    current().blocking.step(send_money, cents)
    return "refunded"


async def refund_directly(cents: int) -> str:
    """Pay without a step."""
    BANK.pay(cents)
    return "refunded"


async def refund_and_fail(cents: int) -> str:
    """Pay, and fail to book that."""
    await pay(cents)
    raise ConnectionError("the books are down")


async def refund_and_wait(cents: int) -> str:
    """Pay, and ask whether to book that."""
    await pay(cents)
    await current().ask("Book it?", answer=bool)
    return "refunded"


async def try_refund(cents: int) -> str:
    """Pay, and tell the model of an error."""
    try:
        await current().step(send_money, cents)
    except ConnectionError:
        return "try again"
    return "refunded"


async def refund_three(cents: int) -> str:
    """Pay three invoices, whatever becomes of each."""
    for _ in range(3):
        try:
            await current().step(send_money, cents, retry=Retry(attempts=1))
        except ConnectionError:
            continue
    return "refunded"


async def refuse(*, token: str) -> None:
    BANK.requests += 1
    raise NotDone("the bank is closed")


async def try_closed_bank(cents: int) -> str:
    """Ask a bank that certainly does nothing."""
    try:
        await current().step(refuse, idempotent=True)
    except NotDone:
        return "closed"
    return "refunded"


async def search(cents: int) -> str:
    """Look something up."""
    BANK.tool_starts += 1
    if BANK.losses:
        BANK.losses -= 1
        raise ConnectionError
    return "found"


TOOLS = [refund_by_key, refund, refund_in_thread, refund_directly, refund_and_fail, refund_and_wait]
TOOLS += [try_refund, refund_three, try_closed_bank, search]


def script(call):
    """For "refund 30", call that tool and reply with its result. Call it once more if it says so."""
    tool, _, cents = call.said.partition(" ")
    if cents and list(call.results) in ([], ["try again"]):
        return [(tool, {"cents": int(cents)})]
    return call.results[-1] if call.results else "done"


def host_of(rig, framework, agent=None, *, failure=None, **options):
    rig.model.script = script
    kind = kind_of(framework, agent or agent_of(framework, TOOLS), **options)
    kind.failure = failure or kind.failure
    return Participant(hosts=[kind], folder=rig.folder / "data")


async def stop_when(host, said, condition):
    call = asyncio.create_task(host.call(ANN, said))
    await until(condition)
    await host.client.cancel(ANN)
    with pytest.raises(CallCancelled):
        await call


async def in_doubt(rig):
    listed = await command(rig, "steps list --in-doubt")
    return {plain_name(step["name"]): step["token"] for step in listed["effects"]}


async def settle_all(rig, host):
    for token in (await in_doubt(rig)).values():
        await host.settle(token, DidNotHappen())


@pytest.mark.thorough(but=["None-langgraph", "None-openai_agents", "repeat-pydantic_ai"])
@each_framework
@pytest.mark.parametrize("cut_off", [None, "repeat"])
async def test_a_stopped_payment_that_has_lost_its_answer_is_not_made_again(rig, bank, framework, cut_off):
    bank.losses = 1
    async with host_of(rig, framework, cut_off=cut_off, failure=STOPPABLE) as host:
        await stop_when(host, "refund_by_key 30", lambda: bank.paid)
        bank.tool_starts = 0
        reply = await host.call(ANN, "refund_by_key 31")
        assert (bank.total, bank.tool_starts) == (30, 0)
        assert any(f"cleancut steps settle {token}" in reply for token in (await in_doubt(rig)).values())
        assert await host.call(ANN, "search 1") == "found"

    async with host_of(rig, framework, cut_off=cut_off) as host:
        assert NOT_STARTED in await host.call(ANN, "refund_by_key 30")
        assert await host.call("desk/bob", "refund_by_key 5") == "refunded"
        await settle_all(rig, host)
        assert await host.call(ANN, "refund_by_key 7") == "refunded"
        assert bank.total == 30 + 5 + 7


@each_framework
async def test_an_idempotent_step_in_a_tool_without_a_rule_is_repeated_with_its_key(rig, bank, framework):
    bank.losses = 2
    async with host_of(rig, framework) as host:
        assert await host.call(ANN, "refund_by_key 30") == "refunded"
        assert (bank.total, bank.requests, bank.tool_starts) == (30, 3, 1)
        assert await in_doubt(rig) == {}


async def test_an_idempotent_step_that_has_certainly_done_nothing_raises_at_once(rig, bank):
    async with host_of(rig, "pydantic_ai") as host:
        assert await host.call(ANN, "try_closed_bank 30") == "closed"
        assert bank.requests == 1


@pytest.mark.parametrize(
    ("framework", "tool", "cut_off", "losses"),
    [
        ("langgraph", "refund", None, 1),
        ("pydantic_ai", "refund_by_key", None, ALWAYS),
        ("langgraph", "refund_in_thread", None, 1),
        ("openai_agents", "refund_directly", {"refund_directly": "doubt"}, 1),
        ("pydantic_ai", "refund_and_fail", None, 0),
    ],
)
async def test_a_tool_that_has_failed_after_it_may_have_paid_does_not_pay_again(
    rig, bank, framework, tool, cut_off, losses
):
    bank.losses = losses
    async with host_of(rig, framework, cut_off=cut_off, attempts=3) as host:
        with pytest.raises(Rejected, match="has failed"):
            await host.call(ANN, f"{tool} 30")
        bank.losses = 0
        assert NOT_STARTED in await host.call(ANN, f"{tool} 30")
        assert bank.total == 30


async def test_a_tool_that_was_stopped_after_its_payment_does_not_pay_again(rig, bank):
    async with host_of(rig, "pydantic_ai") as host:
        await stop_when(host, "refund_and_wait 30", host.questions)
        assert NOT_STARTED in await host.call(ANN, "refund_and_wait 30")
        assert bank.total == 30


@each_framework
async def test_a_model_cannot_repeat_a_payment_whose_error_a_tool_has_caught(rig, bank, framework):
    bank.losses = 1
    async with host_of(rig, framework) as host:
        assert NOT_STARTED in await host.call(ANN, "try_refund 30")
        assert NOT_STARTED in await host.call(ANN, "refund_in_thread 30")
        assert bank.total == 30
        assert list(await in_doubt(rig)) == ["send_money"]


async def test_a_step_in_doubt_outlasts_the_epochs_of_its_turn(rig, bank):
    bank.losses = 1
    async with host_of(rig, "pydantic_ai", cut_off={"refund_and_wait": "repeat", "refund_directly": "doubt"}) as host:
        await host.call(ANN, "try_refund 30")
        for tool in ("search", "refund_directly"):
            bank.losses = 1
            with pytest.raises(Rejected):
                await host.call(ANN, f"{tool} 1")
        await stop_when(host, "refund_and_wait 5", host.questions)
        await host.call(ANN, "thanks")
        steps = host._effect_ledger()
        await until(lambda: not steps.busy)
        steps.retention.expire(oldest=ALWAYS)
        await until(lambda: not steps.busy)
        assert sorted(await in_doubt(rig)) == ["rest of tool refund_and_wait", "send_money", "tool refund_directly"]


async def test_the_default_error_function_of_the_sdk_hides_no_lost_answer(rig, bank):
    import agents

    agent = agent_of("openai_agents", []).clone(tools=[*map(agents.function_tool, [refund, refund_by_key])])
    async with host_of(rig, "openai_agents", agent) as host:
        bank.losses = 1
        assert await host.call(ANN, "refund_by_key 5") == "refunded"
        bank.losses = 1
        await host.call(ANN, "refund 30")
        await host.call(ANN, "refund 30")
        assert bank.total == 5 + 30


@pytest.mark.thorough(but=["pydantic_ai"])
@each_framework
async def test_a_replay_does_not_make_a_refused_call_although_the_doubt_is_settled(rig, bank, framework):
    async def confirm() -> bool:
        """Ask the user."""
        return await current().ask("Anything else?", answer=bool)

    def host():
        kind = kind_of(framework, agent_of(framework, [refund, confirm]), cut_off={"confirm": "repeat"})
        return Participant(hosts=[kind], folder=rig.folder / "data")

    said = 'DO refund({"cents": 30}) | confirm()'
    bank.losses = 1
    async with host() as first:
        with pytest.raises(Rejected):
            await first.call(ANN, said)
        call = asyncio.create_task(first.call(ANN, said, token="again"))
        await until(first.questions)
        call.cancel()
        await settle_all(rig, first)
    async with host() as second, auto_answering(second):
        assert NOT_STARTED in await second.call(ANN, said, token="again")
        assert bank.total == 30


async def test_a_tool_that_catches_an_error_makes_its_other_payments(rig, bank):
    bank.losses = 1
    async with host_of(rig, "pydantic_ai") as host:
        assert await host.call(ANN, "refund_three 10") == "refunded"
        assert bank.total == 30


@each_framework
async def test_a_tool_without_a_rule_that_has_no_side_effect_in_doubt_runs_again(rig, bank, framework):
    async with host_of(rig, framework) as host:
        bank.losses = 1
        with pytest.raises(Rejected):
            await host.call(ANN, "search 1")
        assert await host.call(ANN, "search 1") == "found"

        bank.is_slow = True
        bank.tool_starts = 0
        await stop_when(host, "refund 30", lambda: bank.tool_starts)
        bank.is_slow = False
        assert await host.call(ANN, "refund 30") == "refunded"
        assert bank.total == 30


def graph_that_refunds():
    from langgraph.graph import START, MessagesState, StateGraph

    async def desk(state):
        if state["messages"][-1].text == "refund":
            await current().step(send_with_key, 30, idempotent=True)
        return {"messages": [("assistant", "done")]}

    return StateGraph(MessagesState).add_node(desk).add_edge(START, "desk").compile()


async def test_a_node_does_not_pay_again_and_its_caller_can_retry_once_that_is_settled(rig, bank):
    bank.losses = 1
    async with host_of(rig, "langgraph", graph_that_refunds(), failure=STOPPABLE) as host:
        await stop_when(host, "refund", lambda: bank.paid)
    async with host_of(rig, "langgraph", graph_that_refunds()) as host:
        assert await host.call(ANN, "hello") == "done"
        with pytest.raises(Rejected, match="cleancut steps settle"):
            await host.call(ANN, "refund", token="again")
        assert bank.total == 30
        await settle_all(rig, host)
        assert await host.call(ANN, "refund", token="again") == "done"
        assert bank.total == 60
