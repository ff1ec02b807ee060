"""The rules of guardrails that all adapters share, under seeded crashes. The reviewer's own notes are the oracle.

The reviewer objects to each order once, and agrees if it is asked again. ``ADAPTER_SEEDS=500`` runs more seeds.
"""

import asyncio
import os
import random

import pytest

from cleancut import Backoff, Context, Rejected, Retry, Say, handler, value
from cleancut.adapters import calling, edge, model_step, refusals, tool_step
from cleancut.adapters.conversation import Conversation
from cleancut.adapters.origins import raised_by
from cleancut.adapters.transcript import Transcript
from simulations import simulate

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(600)]
OBJECTIONS = ["refuses the call", "declared error", "unknown error", "outage", "blocks the answer"] * 2
ORDERS = [f"order {number}" for number in range(len(OBJECTIONS))]


class Blocked(TimeoutError):
    """Only ``rejects=`` tells it from an outage."""


ERRORS = {"declared error": Blocked, "unknown error": ValueError, "outage": ConnectionError}


class World:
    def begin(self, seed, crashes):
        self.objections = dict(zip(ORDERS, random.Random(seed).sample(OBJECTIONS, len(ORDERS)), strict=True))
        self.crashes = crashes
        self.reviewed = set()
        self.refused = set()
        self.paid = set()

    def allows(self, order):
        is_first = order not in self.reviewed
        self.reviewed.add(order)
        objection = self.objections[order]
        if is_first and objection in ERRORS:
            # A crash may lose a "no" that has not left the process.
            if objection != "outage" and not self.crashes:
                self.refused.add(order)
            raise ERRORS[objection]
        return not (is_first and objection == "refuses the call")

    async def pay(self, order):
        self.paid.add(order)
        await asyncio.sleep(0.2)

    async def answer(self, order, was_allowed):
        if not was_allowed and order not in self.paid:
            self.refused.add(order)
        await asyncio.sleep(0.5)
        return "a secret" if self.objections[order] == "blocks the answer" else "done"

    def is_right(self, cut):
        assert not self.paid & self.refused, "a no is overruled"
        assert "a secret" not in str(cut.state("desk/ann")), "a blocked answer is kept"

    def is_done(self, cut):
        if cut.mailbox("desk/ann") or len(self.reviewed) < len(ORDERS):
            return False
        due = {order for order in ORDERS if self.objections[order] in {"outage", "blocks the answer"}}
        return due <= self.paid and due <= {*cut.state("desk/ann")["memory"]}


world = World()


async def run_framework(order, transcript):
    await model_step(lambda: asyncio.sleep(0.1), about=order, retry=None)  # the model asks for the call
    is_allowed = world.allows(order) and not refusals.was_refused(order)
    if is_allowed:
        with calling(order, "pay", "{}") as call:
            call.result = str(await tool_step("pay", order, {}, lambda: world.pay(order), cut_off="repeat"))
    else:
        await refusals.record_refusal(order)
    text = await model_step(lambda: world.answer(order, is_allowed), retry=None)
    transcript.answered(text)
    if "secret" in text:
        raise Blocked


class Desk(Conversation, kind="desk"):
    failure = Retry(attempts=9, backoff=Backoff(first=0.05))
    memory = value(list[str], default=[])

    async def remember(self, answers):
        for answer in answers or ():
            self.memory += [answer.text, *(call.id for call in answer.calls)]

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async with self.exchange(ctx, say, self.remember) as transcript:
            try:
                with raised_by("hook"):
                    await run_framework(say.text, transcript)
            except (OSError, ValueError) as error:
                if edge.verdict(error, rejects=Blocked) is None:
                    raise
                raise Rejected from error  # a dead letter would fail the simulation
            await self.remember(transcript.closed())


@pytest.fixture(autouse=True)
def _traces(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))


def run(seed, crashes):
    simulate(
        lambda: [Desk("ann")],
        start=[("desk/ann", Say(order)) for order in ORDERS],
        seeds=[seed],
        crash_points=[],
        faults=["crash"] if crashes else [],
        reset=lambda: world.begin(seed, crashes),
        invariant=world.is_right,
        eventually=world.is_done,
    )


@pytest.mark.thorough(but=["0", "1"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("ADAPTER_SEEDS", "5"))))
def test_no_refused_order_is_paid_and_no_blocked_answer_is_kept(seed):
    run(seed, crashes=seed % 5 > 0)


MUTANTS = {
    "the final text stays": (Transcript, "withdraw", lambda _: None, False, "is kept"),
    "an unknown error is retried": (edge, "may_mean_no", lambda _: False, False, "overruled"),
    "rejects is ignored": (edge, "verdict", lambda error, real=edge.verdict, **_: real(error), False, "overruled"),
    "a replay forgets a refusal": (refusals, "was_refused", lambda _: False, True, "overruled"),
}


@pytest.mark.thorough(but=["the final text stays"])
@pytest.mark.parametrize("bug", MUTANTS)
@pytest.mark.filterwarnings("ignore:simulate. no fault met work")  # it tries one seed at a time
def test_a_mutant_is_caught(monkeypatch, bug):
    *patch, crashes, finding = MUTANTS[bug]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=finding):
        [run(seed, crashes) for seed in range(60)]
