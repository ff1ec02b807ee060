"""A program with one folder stops as in a crash, and other code starts on its log of turns."""

import re
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Participant, handler, migration, value
from protocol.errors import RecoveryError
from tests.support.waiting import until


@dataclass
class Deposit:
    amount: int


class Euros(Agent, kind="account"):
    balance = value(int, default=0)

    @handler
    def on_deposit(self, ctx: Context, deposit: Deposit) -> int:
        self.balance += deposit.amount
        return self.balance


class Cents(Euros, kind="account", state_version=2):
    @staticmethod
    @migration(1)
    def _to_cents(state):
        return {"balance": 100 * state["balance"]}


class Wallet(Euros, kind="wallet", renamed_from=("account",)):
    pass


@pytest.fixture(params=["declared", "on demand"])
def program(request, tmp_path):
    def program(cls):
        if request.param == "declared":
            return Participant(cls("ann"), folder=tmp_path / "bank")
        return Participant(hosts=[cls], folder=tmp_path / "bank")

    return program


async def deposit(participant, amount, *, crash=False, agent="account/ann"):
    async with participant as bank:
        balance = await bank.call(agent, Deposit(amount), timeout=30)
        if crash:
            await bank.abort()
    return balance


@pytest.mark.parametrize("crashes", [False, True], ids=["in an epoch", "only in the log"])
async def test_logged_state_is_migrated_from_euros_to_cents(program, crashes):
    await deposit(program(Euros), 5, crash=crashes)
    assert await deposit(program(Euros), 2, crash=True) == 7
    assert await deposit(program(Cents), 1, crash=True) == 701
    assert await deposit(program(Cents), 1) == 702


async def test_older_code_is_refused_and_the_log_waits_for_compatible_code(program):
    await deposit(program(Euros), 7)
    await deposit(program(Cents), 1, crash=True)
    with pytest.raises(RecoveryError, match=r"account/ann: it needs code with state_version 2.*Start compatible code"):
        await deposit(program(Euros), 0)
    assert await deposit(program(Cents), 0) == 701


async def test_an_operator_gives_up_the_log_that_the_error_names(tmp_path, monkeypatch):
    def program(cls):
        return Participant(cls("ann"), folder=tmp_path / "bank")

    await deposit(program(Euros), 7)
    await deposit(program(Cents), 0, crash=True)
    with pytest.raises(RecoveryError) as refusal:
        await deposit(program(Euros), 0)
    monkeypatch.setenv(*re.search(r"(CLEANCUT_GIVE_UP_LOG)=(\d+)", str(refusal.value)).groups())
    assert await deposit(program(Euros), 0) == 7


async def test_a_program_with_other_agents_and_kinds_keeps_the_logged_turns(tmp_path):
    await deposit(Participant(Euros("ann"), Euros("bob"), folder=tmp_path / "bank"), 7, crash=True)
    assert await deposit(Participant(Cents("ann"), Cents("eve"), folder=tmp_path / "bank"), 0) == 700


async def test_a_renamed_kind_keeps_its_agents_across_a_crash_and_a_duplicate_name_is_refused(tmp_path, caplog):
    await deposit(Participant(hosts=[Euros], folder=tmp_path / "bank"), 7, crash=True)
    async with Participant(hosts=[Wallet], folder=tmp_path / "bank") as bank:
        assert await bank.call("account/ann", Deposit(0)) == 7
        await bank.ingest("wallet/ann", Deposit(0))
        await until(lambda: "wallet/ann would start with empty state, although account/ann has state" in caplog.text)
