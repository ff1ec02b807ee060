"""No later attempt erases the doubt about an earlier one, and a step that certainly did nothing leaves none."""

import asyncio
import re
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

import pytest
import sqlalchemy

from cleancut import (
    Agent,
    Backoff,
    BlockingContext,
    CallFailed,
    Context,
    DeadLetter,
    DidNotHappen,
    InDoubt,
    Limit,
    NotDone,
    Participant,
    Rejected,
    Retry,
    StepFailed,
    current,
    handler,
    limited,
    transaction,
    workflow,
)
from cleancut.testing import Cluster
from participant.agents.steps import drain
from participant.effects.entries import plain_name
from tests.support.waiting import until

ANN = "wallet/ann"
TWICE = Retry(attempts=2, backoff=Backoff(first=10, maximum=10, jitter=0))


class Refused(NotDone):
    pass


class Bank:
    """Does with each request what its script says, and refuses the connection once the script has ended."""

    def reset(self):
        self.script = deque()
        self.requests = 0
        self.paid = set()
        self.may_answer = asyncio.Event()
        self.told = []
        """What the handlers have learned from their payments."""

    def will(self, *script):
        self.script.extend(script)

    def receive(self, token):
        self.requests += 1
        action = self.script.popleft() if self.script else "refuse"
        if action == "refuse":
            raise Refused("connection refused")
        if action == "decline":
            raise StepFailed("declined")
        if action == "drop the request":
            raise OSError("the connection was reset")
        if action != "hang, then refuse":
            self.paid.add(token)
        if action == "lose the answer":
            raise OSError("the connection was reset")
        return action


BANK = Bank()


@pytest.fixture(autouse=True)
def _bank():
    BANK.reset()


async def pay(*, token: str) -> None:
    action = BANK.receive(token)
    if action.startswith("hang"):
        await BANK.may_answer.wait()
    if action == "hang, then refuse":
        raise Refused("no connection")


def pay_in_thread(*, token: str) -> None:
    BANK.receive(token)


async def find(token):
    return None if token in BANK.paid else DidNotHappen()


async def check_out() -> None:
    await current().step(pay, idempotent=True)


@dataclass
class Withdraw:
    pass


def wallet(payment, *, catches=(NotDone, Rejected, StepFailed, ConnectionError)):
    """An agent that notes how `payment(ctx)` ends. Any error that it does not catch retries the turn."""

    class Wallet(Agent, kind="wallet"):
        failure = Retry(attempts=3, backoff=Backoff(first=10, maximum=10, jitter=0), then=DeadLetter())

        @handler
        async def on_withdraw(self, ctx: Context, _: Withdraw) -> None:
            try:
                await payment(ctx)
            except catches as error:
                BANK.told.append(type(error))
            else:
                BANK.told.append("paid")

    return Wallet


def plain_payment(ctx):
    return ctx.step(pay, idempotent=True)


def keyed_payment(ctx):
    return ctx.step(pay, idempotent=True, key="rent")


async def withdraw(cluster, token=""):
    await cluster.send(ANN, Withdraw(), token=token)
    await cluster.advance(60)


def outcomes(cluster):
    """What the handlers have learned, and `ConnectionError` for each turn that has failed on an earlier doubt."""
    has_doubt = [
        re.search("ConnectionError: an earlier attempt .* may have", letter.reason) for letter in cluster.dead_letters
    ]
    assert all(has_doubt)
    return [ConnectionError] * len(has_doubt) + BANK.told


async def in_doubt(cluster):
    entries = await cluster.effects.entries()
    return sorted(plain_name(entry.name) for entry in entries if entry.state == "claimed" and entry.kind == "step")


PAYMENTS = {
    "retry of the turn": plain_payment,
    "retry of the step": lambda ctx: ctx.step(pay, idempotent=True, retry=TWICE),
    "plain function": lambda ctx: ctx.step(pay_in_thread, name="pay", idempotent=True, retry=TWICE),
    "without a token": lambda ctx: ctx.step(lambda: pay(token="t"), name="pay", idempotent=True),
    "nested in an idempotent step": lambda ctx: ctx.step(check_out, idempotent=True),
    "nested in a repeatable step": lambda ctx: ctx.step(check_out, repeatable=True),
}


@pytest.mark.parametrize("payment", PAYMENTS)
async def test_a_refusal_after_a_lost_answer_leaves_the_step_in_doubt(payment):
    BANK.will("lose the answer")
    async with Cluster(hosts=[wallet(PAYMENTS[payment])]) as cluster:
        await withdraw(cluster)
        assert outcomes(cluster) == [ConnectionError]
        assert "pay" in await in_doubt(cluster)


@pytest.mark.parametrize("payment", PAYMENTS)
async def test_a_step_that_was_only_refused_raises_its_own_error_and_leaves_no_doubt(payment):
    async with Cluster(hosts=[wallet(PAYMENTS[payment])]) as cluster:
        await withdraw(cluster)
        assert BANK.told == [Refused]
        assert await in_doubt(cluster) == []


@pytest.mark.parametrize(
    ("options", "script", "told", "doubts"),
    [
        ({"idempotent": True}, ["lose the answer", "refuse", "pay"], "paid", []),
        ({"idempotent": True}, ["lose the answer", "refuse", "decline"], StepFailed, []),
        ({"idempotent": True}, ["refuse", "lose the answer"], ConnectionError, ["pay"]),
        ({"repeatable": True}, ["lose the answer"], Refused, []),
        ({"resolve": find}, ["drop the request"], Refused, []),
        ({"resolve": find, "idempotent": True}, ["drop the request"], Refused, []),
        ({"resolve": find, "idempotent": True}, ["lose the answer"], "paid", []),
        ({"resolve": lambda _: InDoubt(), "idempotent": True}, ["lose the answer"], ConnectionError, ["pay"]),
    ],
)
async def test_only_an_answer_about_the_whole_step_ends_the_doubt(options, script, told, doubts):
    BANK.will(*script)
    retry = Retry(attempts=3, backoff=TWICE.backoff)
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(pay, retry=retry, **options))]) as cluster:
        await withdraw(cluster)
        assert BANK.told == [told]
        assert await in_doubt(cluster) == doubts


async def test_a_refusal_after_the_steps_timeout_leaves_it_in_doubt():
    BANK.will("hang")
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(pay, idempotent=True, timeout=0.05))]) as cluster:
        await withdraw(cluster)
        assert outcomes(cluster) == [ConnectionError]
        assert await in_doubt(cluster) == ["pay"]


@pytest.mark.parametrize("recovery", ["resume", "restore"])
async def test_a_refusal_after_a_crash_leaves_the_step_in_doubt(recovery, tmp_path):
    BANK.will("hang")
    durability = "turn" if recovery == "resume" else "epoch"
    async with Cluster(hosts=[wallet(plain_payment)], local=tmp_path, durability=durability) as cluster:
        await cluster.send(ANN, Withdraw())
        await until(lambda: BANK.paid)
        await cluster.crash("p1")
        await getattr(cluster, recovery)()
        await cluster.advance(60)
        assert outcomes(cluster) == [ConnectionError]
        assert await in_doubt(cluster) == ["pay"]


async def test_other_turns_with_the_key_stay_in_doubt_until_an_operator_decides():
    BANK.will("drop the request")
    async with Cluster(hosts=[wallet(keyed_payment, catches=Exception)]) as cluster:
        for _ in range(3):
            await withdraw(cluster)
        assert (BANK.told, outcomes(cluster)) == ([], [ConnectionError] * 3)

        (entry,) = await cluster.effects.entries()
        await cluster.settle(entry.token, DidNotHappen())
        await withdraw(cluster)
        assert BANK.told[-1] is Refused
        assert await in_doubt(cluster) == []


async def test_a_dead_letter_and_its_retry_keep_the_doubt():
    BANK.will("lose the answer")
    async with Cluster(hosts=[wallet(plain_payment, catches=NotDone)]) as cluster:
        await withdraw(cluster)
        await cluster.retry_dead_letters()
        await cluster.advance(60)
        (letter,) = cluster.dead_letters
        assert "an earlier attempt of step pay may have happened" in letter.reason
        assert "connection refused" in letter.reason
        assert (BANK.requests, BANK.told) == (6, [])
        assert await in_doubt(cluster) == ["pay"]


@pytest.mark.parametrize(
    ("script", "told"), [(["lose the answer", "refuse"], ConnectionError), (["refuse", "refuse"], Refused)]
)
async def test_a_shutdown_between_two_attempts_keeps_what_is_known(script, told, tmp_path, monkeypatch):
    monkeypatch.setattr(drain, "_LEAD_IN_SECONDS_MAX", 0)
    BANK.will(*script)
    backoff = Backoff(first=0.001, factor=1e6, maximum=600)

    def payment(ctx):
        retry = Retry(attempts=1) if BANK.requests else Retry(attempts=3, backoff=backoff)
        return ctx.step(pay, idempotent=True, retry=retry)

    kind = wallet(payment)
    async with Participant(hosts=[kind], folder=tmp_path) as desk:
        await desk.ingest(ANN, Withdraw())
        await until(lambda: BANK.requests == 2)
        await desk.leave(drain=False)
    async with Participant(hosts=[kind], folder=tmp_path):
        await until(lambda: BANK.told)
    assert BANK.told == [told]


@pytest.mark.parametrize(("script", "doubts"), [(["lose the answer", "refuse"], ["pay"]), (["refuse", "refuse"], [])])
async def test_a_cancellation_between_two_attempts_keeps_what_is_known(script, doubts):
    BANK.will(*script)
    retry = Retry(attempts=5, backoff=TWICE.backoff)
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(pay, idempotent=True, retry=retry))]) as cluster:
        await cluster.send(ANN, Withdraw())
        await cluster.advance(15)
        await cluster.cancel(ANN)
        await cluster.advance(60)
        assert BANK.requests == 2
        assert await in_doubt(cluster) == doubts


async def test_a_cancellation_does_not_release_a_step_that_has_paid_before_its_nested_step():
    async def pay_and_ask(*, token: str) -> None:
        await pay(token=token)
        await current().ask("Send a receipt?")

    BANK.will("pay")
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(pay_and_ask, idempotent=True, key="rent"))]) as cluster:
        await cluster.send(ANN, Withdraw())
        await until(cluster.questions)
        await cluster.cancel(ANN)
        await cluster.idle()
        assert "has started pay_and_ask" in cluster.stopped[ANN]
        await cluster.client.end_turns(await cluster.client.blocked_turns())
        await withdraw(cluster)
        assert outcomes(cluster) == [ConnectionError]


@pytest.mark.parametrize(("first_call", "told"), [("hang", "paid"), ("hang, then refuse", Refused)])
async def test_a_refusal_says_nothing_about_a_call_that_still_hangs(first_call, told):
    """The turn times out, so its retry calls the step again beside the first call."""

    async def impatient(ctx):
        async with asyncio.timeout(0.05 if ctx.attempt == 1 else None):
            await plain_payment(ctx)

    BANK.will(first_call)
    async with Cluster(hosts=[wallet(impatient, catches=NotDone)]) as cluster:
        await cluster.send(ANN, Withdraw())
        await until(lambda: cluster.statistics()["turns_failed"] == 1)
        cluster.clock.move_to(cluster.clock.now() + 11 * 10**9)
        await until(lambda: cluster.statistics()["turns_failed"] == 2 or BANK.told)
        assert (BANK.requests, BANK.told) == (2, [])
        assert await in_doubt(cluster) == ["pay"]

        BANK.may_answer.set()
        await cluster.advance(60)
        assert BANK.told == [told]
        assert await in_doubt(cluster) == []


@pytest.mark.parametrize("way", ["send", "call"])
async def test_a_limit_that_refuses_a_later_attempt_leaves_the_step_in_doubt(way):
    estimates = limited(Limit("bank", tokens="1000/m"), tokens=lambda **_: 5000 if BANK.requests else 1)

    @estimates
    async def limited_pay(*, token: str) -> None:
        await pay(token=token)

    BANK.will("lose the answer")
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(limited_pay, idempotent=True))]) as cluster:
        with suppress(CallFailed):
            await getattr(cluster, way)(ANN, Withdraw())
        await cluster.advance(60)
        assert (BANK.requests, outcomes(cluster)) == (1, [ConnectionError])
        assert await in_doubt(cluster) == ["limited_pay"]


@pytest.mark.parametrize(
    ("inner", "told"), [({"idempotent": True}, ConnectionError), ({"repeatable": True}, Refused)], ids=str
)
async def test_a_repeatable_step_is_in_doubt_while_a_side_effect_inside_it_is(inner, told):
    """Its second attempt fails before it reaches the payment."""

    async def connect_and_pay() -> None:
        if BANK.requests:
            raise Refused("no session")
        await current().step(pay, **inner)

    BANK.will("lose the answer")
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(connect_and_pay, repeatable=True))]) as cluster:
        await withdraw(cluster)
        assert outcomes(cluster) == [told]


@pytest.mark.parametrize("decider", ["resolver", "operator"])
async def test_a_decision_about_a_nested_step_also_frees_the_step_around_it(decider):
    async def wrapper() -> None:
        await current().step(pay, resolve=find if decider == "resolver" else None)

    BANK.will("drop the request")
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(wrapper, idempotent=True))]) as cluster:
        await withdraw(cluster)
        for turn in cluster.participant_of(ANN).parked:
            await cluster.settle(turn.token, DidNotHappen())
        await cluster.advance(60)
        assert BANK.told == [Refused]
        assert await in_doubt(cluster) == []


async def test_a_step_whose_earlier_attempt_has_finished_a_nested_payment_does_not_pass_a_refusal_on():
    async def pay_two_bills() -> None:
        await current().step(pay, name="rent")
        await current().step(pay, name="power", resolve=find)

    BANK.will("pay", "drop the request")
    async with Cluster(hosts=[wallet(lambda ctx: ctx.step(pay_two_bills, idempotent=True))]) as cluster:
        await withdraw(cluster)
        (letter,) = cluster.dead_letters
        assert "has finished rent, and is not complete" in letter.reason
        assert BANK.told == []


async def test_a_blocking_handler_is_not_told_that_nothing_happened():
    class Wallet(Agent, kind="wallet"):
        @handler(blocking=True)
        def on_withdraw(self, ctx: BlockingContext, _: Withdraw) -> str:
            with suppress(NotDone):
                ctx.step(pay_in_thread, idempotent=True)
                return "paid"
            return "not paid"

    BANK.will("lose the answer", "refuse", "pay")
    async with Cluster(hosts=[Wallet]) as cluster:
        assert await cluster.call(ANN, Withdraw()) == "paid"


@pytest.mark.parametrize("idempotent", [False, True])
async def test_a_transaction_that_a_crash_has_interrupted_still_raises_its_own_error(idempotent, tmp_path):
    """Its table shows that the first attempt has not committed."""
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/books.db")

    @transaction(engine)
    def book(connection) -> None:
        raise LookupError("no such account")

    class NeverCalled:
        def __cleancut_instead__(self, function, call, agent, token):
            return function if BANK.requests else pay

    BANK.will("hang")
    kind = wallet(lambda ctx: ctx.step(book, idempotent=idempotent), catches=Exception)
    async with Cluster(hosts=[kind], local=tmp_path, durability="turn", hooks=[NeverCalled()]) as cluster:
        await cluster.send(ANN, Withdraw())
        await until(lambda: BANK.requests)
        await cluster.crash("p1")
        await cluster.resume()
        await until(lambda: BANK.told)
        assert BANK.told == [LookupError]
        assert await in_doubt(cluster) == []
    engine.dispose()


async def test_a_step_whose_earlier_ledger_is_lost_stays_in_doubt_until_an_operator_decides():
    async def after_a_takeover(ctx):
        ctx.host.add_unreachable_ledgers(["p9/0123"])
        await keyed_payment(ctx)

    async with Cluster(hosts=[wallet(after_a_takeover)]) as cluster:
        await withdraw(cluster)
        (entry,) = await cluster.effects.entries()
        await cluster.settle(entry.token, DidNotHappen())
        await withdraw(cluster)
        assert outcomes(cluster) == [ConnectionError, Refused]


async def test_a_workflow_is_not_told_that_nothing_happened():
    @workflow
    async def rent(ctx: Context, _: Withdraw) -> str:
        with suppress(NotDone):
            await plain_payment(ctx)
            return "paid"
        return "not paid"

    BANK.will("lose the answer", "refuse", "pay")
    async with Cluster(hosts=[rent]) as cluster:
        assert await cluster.call("rent/may", Withdraw()) == "paid"
