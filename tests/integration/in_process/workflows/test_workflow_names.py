"""A workflow's name lasts for ever, however its run has started and ended, until `keep=` or an operator frees it."""

import contextlib
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partialmethod

import pytest

from cleancut import (
    Agent,
    CallCancelled,
    CallFailed,
    Context,
    DeadLetter,
    Participant,
    Refused,
    Rejected,
    WorkflowContext,
    handler,
    workflow,
)
from cleancut.streams import MemorySource
from cleancut.testing import Cluster
from participant.runtime.cluster.hosting import forgetting
from tests.support.waiting import until

PAID: list[str] = []
TOKENS: list[str] = []
both_modes = pytest.mark.parametrize("durability", ["turn", "epoch"])


@pytest.fixture(autouse=True)
def _empty_bank():
    PAID.clear()
    TOKENS.clear()


def keep_tokens_for(monkeypatch, duration):
    monkeypatch.setattr(Participant, "__init__", partialmethod(Participant.__init__, keep_tokens=duration))


@pytest.fixture(params=[None, "1d"], ids=["key kept", "key expired"])
def _any_key_lifetime(request, monkeypatch):
    keep_tokens_for(monkeypatch, request.param)


@dataclass
class Invoice:
    ending: str = "done"


@dataclass
class Note:
    pass


async def pay(name: str, ending: str = "done") -> None:
    PAID.append(name)
    if ending == "lost answer":
        raise TimeoutError("the bank has not answered")


@workflow(failure=DeadLetter())
async def settle(ctx: WorkflowContext, invoice: Invoice) -> str:
    if invoice.ending == "fails at once":
        raise ValueError("a bug")
    await ctx.step(pay, ctx.name, invoice.ending)
    if invoice.ending == "rejected":
        raise Rejected("no receipt")
    if invoice.ending == "fails":
        ctx.set_status("paid")
        raise ValueError("a bug")
    if invoice.ending == "waits":
        await ctx.receive(Note)
    return "paid"


@workflow
async def statement(ctx: WorkflowContext, how: str) -> str:
    if how == "call":
        return await ctx.call_workflow(settle, "7", Invoice())
    return await (await ctx.start(settle, "7", Invoice())).result(timeout=10)


class Importer(Agent, kind="importer"):
    @handler
    def on_invoice(self, ctx: Context, invoice: Invoice) -> None:
        ctx.start(settle, "7", invoice)


async def pass_eight_days(cluster, token="settle/7"):
    """With `keep_tokens`, also wait until this key is gone. Keys are removed in the background, after epochs."""
    await cluster.advance("8d")
    participant = cluster.participants["p1"]

    async def has_expired():
        await cluster.advance("10m")
        await cluster.epoch()
        return not participant._running().input.has_received(token)

    if participant.config.keep_tokens:
        await until(has_expired)


async def restart(cluster, durability):
    epoch = await cluster.epoch()
    await cluster.crash("p1")
    await (cluster.resume() if durability == "turn" else cluster.restore(epoch))
    await cluster.idle()


@pytest.mark.usefixtures("_any_key_lifetime")
@pytest.mark.parametrize("starter", ["client", "message", "agent", "source", "call", "start"])
async def test_an_invoice_is_paid_once_whoever_submits_it_again(starter):
    source = MemorySource("invoices", route=lambda _: ("settle/7", Invoice()))
    async with Cluster(hosts=[settle, statement, Importer], sources=[source], durability="turn") as cluster:
        team = cluster.client
        for number in ("first", "second"):
            if starter == "client":
                assert await (await team.start(settle, "7", Invoice())).result(timeout=10) == "paid"
            elif starter == "source":
                source.append(number)
            elif starter in {"call", "start"}:
                assert await (await team.start(statement, number, starter)).result(timeout=10) == "paid"
            else:
                await team.ingest("settle/7" if starter == "message" else "importer/main", Invoice(), token=number)
            await pass_eight_days(cluster)
        assert PAID == ["7"]
        assert await team.workflow(settle, "7").result(timeout=10) == "paid"
        assert not cluster.dead_letters


@both_modes
@pytest.mark.usefixtures("_any_key_lifetime")
@pytest.mark.parametrize(
    ("ending", "action", "error"),
    [
        ("done", "", None),
        ("rejected", "", Rejected),
        ("waits", "cancel", CallCancelled),
        ("fails", "", CallFailed),
        ("lost answer", "", CallFailed),
        ("fails", "drop", Rejected),
        ("lost answer", "drop", Rejected),
    ],
)
async def test_a_run_keeps_its_name_however_it_has_ended(durability, ending, action, error):
    async with Cluster(hosts=[settle], durability=durability) as cluster:
        team = cluster.client
        run = await team.start(settle, "7", Invoice(ending))
        await cluster.idle()
        if action == "cancel":
            await run.cancel()
        elif action == "drop":
            assert await cluster.drop_dead_letters() == 1
        await restart(cluster, durability)
        await pass_eight_days(cluster)

        await team.start(settle, "7", Invoice(ending))
        await team.ingest("settle/7", Invoice(ending), token="under another key")
        await cluster.advance("1m")
        assert PAID == ["7"]
        with contextlib.nullcontext() if error is None else pytest.raises(error):
            assert await team.workflow(settle, "7").result(timeout=10) == "paid"


@pytest.mark.usefixtures("_any_key_lifetime")
async def test_other_arguments_are_refused_after_eight_days():
    async with Cluster(hosts=[settle], durability="turn") as cluster:
        await cluster.client.start(settle, "7", Invoice())
        await pass_eight_days(cluster)
        with pytest.raises((Refused, Rejected), match=r"token|other arguments"):
            await (await cluster.client.start(settle, "7", Invoice("waits"))).result(timeout=10)
        assert PAID == ["7"]


@pytest.mark.parametrize("is_open", [False, True], ids=["dead letter", "open"])
@pytest.mark.parametrize("second", [5, 6], ids=["same arguments", "other arguments"])
async def test_a_start_whose_key_has_expired_leaves_the_first_runs_records(monkeypatch, second, is_open):
    """Such a start has the same message id as the first."""
    keep_tokens_for(monkeypatch, "1d")

    async def transfer(cents, token):
        TOKENS.append(token)
        if len(TOKENS) == 1:
            raise TimeoutError("the bank has not answered")

    @workflow(failure=DeadLetter())
    async def refund(ctx: WorkflowContext, cents: int) -> int:
        await ctx.step(pay, "fee")
        await ctx.sleep("10d" if is_open else 0)
        await ctx.step(transfer, cents, idempotent=True)
        return cents

    async with Cluster(hosts=[refund], durability="turn") as cluster:
        team = cluster.client
        await team.start(refund, "7", 5)
        await pass_eight_days(cluster, "refund/7")
        await team.start(refund, "7", second)
        await cluster.advance("3d")
        await cluster.crash("p1")
        await cluster.resume()
        await team.ingest("refund/7", refund.definition.input_message((5,)), token="under another key")
        await cluster.idle()
        await cluster.retry_dead_letters()
        await cluster.idle()
        assert await team.workflow(refund, "7").result(timeout=10) == 5
        assert PAID == ["fee"]
        first, retried = TOKENS
        assert first == retried


async def test_the_outcome_of_a_dropped_run_survives_a_crash_before_it_is_saved():
    async with Cluster(hosts=[settle], durability="turn") as cluster:
        run = await cluster.client.start(settle, "7", Invoice("fails"))
        await cluster.idle()
        await cluster.participants["p1"].drop_dead_letters(agent="settle/7", timeout=0)
        await cluster.crash("p1")
        await cluster.resume()
        await cluster.drop_dead_letters()  # if the crash has undone the drop
        await cluster.idle()
        with pytest.raises(Rejected, match="dead letter was dropped"):
            await cluster.client.workflow(settle, "7").result(timeout=10)
        assert (await run.status()).status == "paid"


async def test_a_dropped_start_that_has_recorded_nothing_leaves_its_name_free():
    async with Cluster(hosts=[settle]) as cluster:
        await cluster.send("settle/7", Invoice("fails at once"))
        await cluster.idle()
        assert await cluster.drop_dead_letters() == 1
        assert await cluster.call("settle/7", Invoice()) == "paid"


async def test_dropping_a_second_start_leaves_the_first_run_retryable():
    async with Cluster(hosts=[settle]) as cluster:
        for token in ("first", "second"):
            await cluster.client.ingest("settle/7", Invoice("fails"), token=token)
            await cluster.idle()
        _, second = cluster.dead_letters
        assert await cluster.drop_dead_letters([second.id]) == 1
        await cluster.idle()
        with pytest.raises(CallFailed, match="task retry first"):
            await cluster.client.workflow(settle, "7").result(timeout=10)


async def test_a_timer_that_was_set_for_seven_days_follows_the_new_code(monkeypatch):
    """Runs that have ended under 0.8.0 have such a timer."""
    async with Cluster(hosts=[settle], durability="turn") as cluster:
        with monkeypatch.context() as old_code:
            old_code.setattr(settle.definition, "keep_seconds", 7 * 86_400)
            await cluster.client.start(settle, "7", Invoice())
            await cluster.advance("6d")
        await restart(cluster, "turn")
        await pass_eight_days(cluster)
        await (await cluster.client.start(settle, "7", Invoice())).result(timeout=10)
        assert PAID == ["7"]


@pytest.mark.parametrize(
    ("keep_tokens", "keep", "days"),
    [(None, None, 7), ("3d", None, 7), ("3650d", None, 7), (None, "2d", 2), (None, "9d", 9)],
)
async def test_only_runs_that_the_schedule_has_started_expire_by_default(monkeypatch, keep_tokens, keep, days):
    keep_tokens_for(monkeypatch, keep_tokens)

    @workflow(schedule="0 0 1 * *", keep=keep)
    async def payroll(ctx: WorkflowContext) -> str:
        return "paid"

    async with Cluster(hosts=[payroll], now=datetime(2027, 2, 28, 23, tzinfo=UTC)) as cluster:
        scheduled = cluster.client.workflow(payroll, "2027-03-01T00:00:00Z")
        by_hand = await cluster.client.start(payroll, "2027-02-01T00:00:00Z")
        await cluster.advance(f"{days}d")
        assert await scheduled.result(timeout=10) == "paid"
        await cluster.advance("2h")
        with pytest.raises(CallFailed, match="forgotten"):
            await scheduled.result(timeout=10)
        with contextlib.nullcontext() if keep is None else pytest.raises(CallFailed, match="forgotten"):
            assert await cluster.client.workflow(payroll, by_hand.name).result(timeout=10) == "paid"


@pytest.mark.parametrize("idle_after", [None, 60], ids=["awake", "asleep"])
async def test_deleting_ended_workflows_spares_all_that_have_not_ended(monkeypatch, idle_after):
    monkeypatch.setattr(forgetting, "_PAGE_MAX", 2)
    async with Cluster(hosts=[settle, Importer], durability="turn", idle_after=idle_after) as cluster:
        team = cluster.client
        for ending in ("done", "rejected", "waits", "fails"):
            await team.start(settle, ending, Invoice(ending))
        await team.ingest("settle/not-started", Note(), token="early")
        await cluster.advance("3d")
        await team.ingest("importer/main", Invoice(), token="recent")
        await cluster.advance("1h")
        await cluster.epoch()
        await cluster.advance("1h")
        assert ("settle/done" in cluster.participants["p1"]._running().sleepers.asleep) == bool(idle_after)

        assert await team.forget_agents("importer/*", ended_ago=0) == []
        assert await team.forget_agents("settle/*", ended_ago="2d") == ["settle/done", "settle/rejected"]
        await restart(cluster, "turn")
        assert await team.forget_agents("settle/*", ended_ago=0, dry_run=True) == ["settle/7"]
        left = await team.forget_agents("settle/*", dry_run=True)
        assert left == ["settle/7", "settle/fails", "settle/not-started", "settle/waits"]

        await team.ingest("settle/waits", Note(), token="continue")
        assert await team.workflow(settle, "waits").result(timeout=10) == "paid"
        assert await (await team.start(settle, "done", Invoice())).result(timeout=10) == "paid"
        assert PAID.count("done") == 2
