"""A finished step keeps its result after a rollback, so the calls inside it must happen again, and end as before."""

import contextlib
import itertools
import types

import msgspec
import pytest

from cleancut import Agent, Rejected, Retry, current, handler, value
from cleancut.testing import Cluster
from participant.runtime.execution.steps import dispatch, inner


class Transfer(msgspec.Struct):
    cents: int


class Deposit(msgspec.Struct):
    cents: int


bank = types.SimpleNamespace()
NUMBERS = itertools.count()


class Account(Agent, kind="account"):
    balance = value(int, default=100)
    failure = Retry(attempts=3)

    @handler
    async def on_transfer(self, ctx, transfer: Transfer) -> None:
        if await ctx.step(bank.step, transfer.cents, idempotent=True):
            self.balance -= transfer.cents

    @handler
    async def on_deposit(self, ctx, deposit: Deposit) -> int:
        await ctx.sleep(5)
        if bank.is_slow:
            await ctx.sleep(30)
        if bank.rejects:
            raise Rejected("the account is closed")
        self.balance += deposit.cents
        return next(NUMBERS) if bank.numbers_receipts else 0


async def deposit(cents: int) -> bool:
    await current().call("account/payee", Deposit(cents))
    return True


async def nested_deposit(cents: int) -> bool:
    return await current().step(deposit, cents, idempotent=True)


async def deposit_or_say_no(cents: int) -> bool:
    try:
        return await deposit(cents)
    except Rejected:
        return False


async def deposit_in_a_hurry(cents: int) -> str:
    try:
        await current().call("account/payee", Deposit(cents), timeout=2)
    except TimeoutError:
        return "on its way"
    return "arrived"


async def nested_deposit_in_a_hurry(cents: int) -> str:
    return await current().step(deposit_in_a_hurry, cents, idempotent=True)


async def deposit_with_own_number(cents: int) -> int:
    await deposit(cents)
    return 1 + next(NUMBERS)


async def deposit_and_use_up_a_voucher(cents: int) -> bool:
    await deposit(cents)
    return bank.vouchers.pop()


@pytest.fixture(params=["before the call", "during the call"])
def transferred(request, tmp_path):
    """Finish a transfer of 30 with this step. Yield the cluster, and an epoch that lacks the deposit."""

    @contextlib.asynccontextmanager
    async def transferred(step, *, numbers_receipts=False):
        vars(bank).update(step=step, rejects=False, is_slow=False, vouchers=[True])
        bank.numbers_receipts = numbers_receipts
        async with Cluster([Account("payer"), Account("payee")], local=str(tmp_path)) as cluster:
            epoch = await cluster.epoch()
            await cluster.send("account/payer", Transfer(30), token="transfer")
            if request.param == "during the call":
                await cluster.advance(1)
                epoch = await cluster.epoch()
            await cluster.advance(10)
            assert balances(cluster) == (70, 130)
            yield cluster, epoch

    return transferred


def balances(cluster):
    return cluster["account/payer"].balance, cluster["account/payee"].balance


@pytest.mark.parametrize("step", [deposit, nested_deposit])
@pytest.mark.parametrize("cancelled", ["turn", "task"])
async def test_a_cancellation_spares_the_repeated_call(transferred, cancelled, step):
    async with transferred(step) as (cluster, epoch):
        bank.is_slow = True
        await cluster.restore(epoch)
        await cluster.advance(1)
        assert balances(cluster) == (100, 100)
        await (cluster.task("transfer").cancel() if cancelled == "task" else cluster.cancel("account/payer"))
        await cluster.advance(60)
        assert balances(cluster) == (70, 130)


@pytest.mark.parametrize("step", [deposit, nested_deposit, deposit_or_say_no])
async def test_a_deposit_that_is_now_rejected_is_not_booked_until_an_operator_retries(transferred, step):
    async with transferred(step) as (cluster, epoch):
        bank.rejects = True
        await cluster.restore(epoch)
        await cluster.advance(60)
        assert balances(cluster) == (100, 100)
        (letter,) = cluster.dead_letters
        assert "undone-calls" in letter.reason

        bank.rejects = False
        await cluster.send("account/payee", Deposit(30))
        await cluster.participants["p1"].retry_dead_letters()
        await cluster.advance(10)
        assert balances(cluster) == (70, 130)


@pytest.mark.parametrize("step", [deposit, nested_deposit, deposit_with_own_number, deposit_and_use_up_a_voucher])
async def test_equal_replies_keep_the_result_however_the_function_ends(transferred, step):
    async with transferred(step) as (cluster, epoch):
        await cluster.restore(epoch)
        await cluster.advance(10)
        assert balances(cluster) == (70, 130)


async def test_other_replies_pass_if_the_result_is_the_same(transferred):
    async with transferred(deposit, numbers_receipts=True) as (cluster, epoch):
        await cluster.restore(epoch)
        await cluster.advance(10)
        assert balances(cluster) == (70, 130)


@pytest.mark.parametrize("step", [deposit_in_a_hurry, nested_deposit_in_a_hurry])
async def test_a_call_that_had_timed_out_is_repeated_and_stops_nothing(transferred, step):
    async with transferred(step) as (cluster, epoch):
        await cluster.restore(epoch)
        await cluster.advance(60)
        assert balances(cluster) == (70, 130)


@pytest.fixture
def without_checksums(monkeypatch):
    """Record steps as 0.8.0 does, with only the note on their last call."""
    note_on_calls = inner.note_on_calls
    monkeypatch.setattr(inner, "note_on_calls", lambda run: note_on_calls(run).partition("\n")[0])


@pytest.mark.usefixtures("without_checksums")
@pytest.mark.parametrize("rejects", [False, True])
async def test_a_record_without_a_checksum_stands_only_if_the_result_is_the_same(transferred, rejects):
    async with transferred(deposit_or_say_no) as (cluster, epoch):
        bank.rejects = rejects
        await cluster.restore(epoch)
        await cluster.advance(60)
        assert balances(cluster) == ((100, 100) if rejects else (70, 130))
        assert ["undone-calls" in letter.reason for letter in cluster.dead_letters] == [True] * rejects


async def test_a_message_behind_the_failed_turn_makes_no_money(transferred):
    async with transferred(deposit_or_say_no) as (cluster, epoch):
        bank.rejects = True
        await cluster.restore(epoch)
        await cluster.advance(60)
        bank.rejects = False
        await cluster.send("account/payer", Transfer(5))
        await cluster.advance(60)
        assert balances(cluster) == (95, 105)

        await cluster.send("account/payee", Deposit(30))
        await cluster.participants["p1"].retry_dead_letters()
        await cluster.advance(60)
        assert balances(cluster) == (65, 135)


async def test_an_error_in_the_replay_of_a_turn_that_is_taken_back_is_logged(transferred, monkeypatch, caplog):
    monkeypatch.setattr(dispatch, "is_taken_back", lambda turn: True)
    async with transferred(deposit) as (cluster, epoch):
        bank.rejects = True
        await cluster.restore(epoch)
        await cluster.advance(60)
        assert not cluster.dead_letters
    assert "step deposit failed in its replay, so some of its calls may be missing" in caplog.text
