"""What all adapters share, under seeded crashes, with a framework of twenty lines. The world outside is the oracle.

Each message has a model call one tool, which runs an agent and may pay. The model's next request then works, meets an
outage, is refused, or gets a wrong key. ``ADAPTER_SEEDS=500`` runs more seeds.
"""

import asyncio
import os
import random
from collections import Counter

import pytest

from cleancut import Agent, Backoff, Context, DidNotHappen, Happened, Retry, Say, handler, value
from cleancut.adapters import ToolRules, calling, edge, known_calls, model_step, resumable_tools, tool_step
from cleancut.adapters.conversation import Conversation, _Exchange
from cleancut.adapters.tool_code import Analysis
from cleancut.adapters.transcript import Transcript
from participant.agents.failures import retry_after
from simulations import simulate

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(600)]
ORDERS = [f"order {number}" for number in range(8)]
PAUSE = 1.5


class ModelError(Exception):
    def __init__(self, status):
        super().__init__(f"status {status}")
        self.status_code = status
        self.headers = {"Retry-After": str(PAUSE)} if status == 429 else {}


class World:
    def begin(self, seed, crashes):
        draw = random.Random(seed)
        tools = [only_asks, pays_first, pays_last, pays_last] * 2
        ends = [200, 429, 400, 401] * 2
        self.tools = dict(zip(ORDERS, draw.sample(tools, 8), strict=True))
        self.ends = dict(zip(ORDERS, draw.sample(ends, 8), strict=True))
        self.crashes = crashes
        self.paid = Counter()
        self.wrong = []
        self.asked_at = {}
        self.researched = Counter()

    def expect(self, holds, otherwise):
        self.wrong += [] if holds else [otherwise]

    async def pay(self, order):
        self.paid[order] += 1
        self.expect(self.paid[order] == 1, f"{order} is paid twice")
        await asyncio.sleep(0.2)

    async def research(self, order):
        self.researched[order] += 1
        await asyncio.sleep(0.2)

    async def answer(self, order, memory):
        status = self.ends[order]
        before = self.asked_at.get(order)
        now = asyncio.get_running_loop().time()
        self.asked_at[order] = now
        self.expect({paid for paid in self.paid if paid < order} <= {*memory}, f"at {order}, a payment is forgotten")
        if before is not None and not self.crashes:
            self.expect(status != 400, "a refused request is made again")
            self.expect(status != 429 or now - before >= PAUSE, "the server's pause is not kept")
        if status != 200 and (status == 400 or before is None):
            raise ModelError(status)
        return f"{order} is done"

    def settle(self, turn):
        """A person who looks into the bank's books."""
        order = turn.step.removeprefix("tool ")
        self.expect(not (self.tools[order] is only_asks and self.researched[order]), "a person is asked for nothing")
        return Happened("paid") if order in self.paid else DidNotHappen()

    def is_right(self, _cut):
        assert not self.wrong, self.wrong[0]

    def is_done(self, cut):
        if cut.mailbox("desk/ann") or len(self.asked_at) < len(ORDERS):
            return False
        lines = cut.state("desk/ann")["lines"]
        said = {role: [line["text"] for line in lines if line["role"] == role] for role in ("user", "assistant")}
        assert said["user"] == ORDERS, "a message is forgotten"
        assert said["assistant"] == [f"{order} is done" for order in ORDERS if self.ends[order] != 400], (
            "input is used up"
        )
        return {*self.paid} == {order for order in ORDERS if self.tools[order] is not only_asks}


world = World()


async def run_agent(order):
    await model_step(lambda: world.research(order), retry=None)
    await resumable_tools.run_has_ended()


async def only_asks(order: str):
    await run_agent(order)


async def pays_first(order: str):
    await world.pay(order)
    await run_agent(order)


async def pays_last(order: str):
    await run_agent(order)
    await world.pay(order)


class Desk(Conversation, kind="desk"):
    failure = Retry(attempts=9, backoff=Backoff(first=0.05), order="sender")
    memory = value(list[str], default=[])

    async def remember(self, answers):
        self.memory += [call.id for answer in answers or () for call in answer.calls]

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        order = say.text
        tool = world.tools[say.text]
        memory = [*self.memory]
        async with self.exchange(ctx, say, self.remember) as written:
            try:
                with calling(order, order, "{}") as call:
                    rule = ToolRules().of(order, tool)
                    call.result = str(await tool_step(order, order, {}, lambda: tool(order), cut_off=rule))
                written.answered(await model_step(lambda: world.answer(order, memory), retry=None))
            except ModelError as error:
                raise edge.verdict(error) or error from None
            await self.remember(written.closed())


class User(Agent, kind="user"):
    """Each order has its own sender, so that it could overtake one that has failed."""

    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        ctx.send("desk/ann", say)
        for later in ORDERS[ORDERS.index(say.text) + 1 :][:1]:
            ctx.send(f"user/{later[-1]}", Say(later))


@pytest.fixture(autouse=True)
def _framework(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))
    monkeypatch.setattr(known_calls, "RUNS", {known_calls.name_of(run_agent)})


def run(seed, crashes):
    simulate(
        lambda: [[Desk("ann"), *(User(order[-1]) for order in ORDERS)]],
        start=[("user/0", Say(ORDERS[0]))],
        seeds=[seed],
        crash_points=[],
        faults=["crash"] if crashes else [],
        reset=lambda: world.begin(seed, crashes),
        settle=world.settle,
        invariant=world.is_right,
        eventually=world.is_done,
    )


@pytest.mark.thorough(but=["0", "1"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("ADAPTER_SEEDS", "5"))))
def test_nothing_is_paid_twice_or_forgotten(seed):
    run(seed, crashes=seed % 5 > 0)


async def nothing(*_):
    pass


MUTANTS = {
    "the end of a run is not recorded": (resumable_tools, "run_has_ended", nothing, True, "paid twice"),
    "an act is overlooked": (
        "cleancut.adapters.tools.read",
        lambda _: Analysis(runs_an_agent=True),
        True,
        "paid twice",
    ),
    "no tool resumes": (resumable_tools.SafeSection, "begins_safely", False, True, "asked for nothing"),
    "a message overtakes a failed one": (_Exchange, "_protect_uncommitted_calls", nothing, False, "is forgotten"),
    "a refused message is left out": (Transcript, "led_to_something", False, False, "is forgotten"),
    "a refusal counts as an outage": (edge, "rejection_for", lambda *_: None, False, "made again"),
    "a wrong key counts as a refusal": (Context, "is_call", True, False, "used up"),
    "Retry-After is not read": (retry_after, "_seconds", lambda _: 0, False, "pause is not kept"),
}


@pytest.mark.thorough(but=["the end of a run is not recorded", "Retry-After is not read"])
@pytest.mark.parametrize("bug", MUTANTS)
@pytest.mark.filterwarnings("ignore:simulate. no fault met work")  # it tries one seed at a time
def test_a_mutant_is_caught(monkeypatch, bug):
    *patch, crashes, finding = MUTANTS[bug]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=finding):
        [run(seed, crashes) for seed in range(60)]
