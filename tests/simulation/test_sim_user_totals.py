"""`simulate` with the total of a `Quantity`: it passes a right bank, finds a wrong one, and skips cuts with doubts."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Quantity, handler, rule, simulate, value

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@dataclass
class Deposit:
    cents: int


@dataclass
class Pay:
    fee: int = 0
    """It goes to nobody."""
    commits: bool = False
    seconds: float = 0.3


class Account(Agent, kind="account"):
    balance = value(int, default=100)

    @handler
    def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        self.balance += deposit.cents

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        """Pay again and again, so that most cuts find this turn open."""
        if not ctx.committed:
            self.balance -= 1 + pay.fee
            if pay.commits:
                await ctx.commit()
        await ctx.call("account/bob", Deposit(1))
        await ctx.sleep(pay.seconds)
        ctx.after(0.2 if pay.commits else 0, pay)


MONEY = Quantity({Account: "balance"}, {Deposit: lambda deposit: deposit.cents})


def is_conserved(cut):
    return cut.total(MONEY) == 200


def run(pay, invariant):
    def agents():
        return [Account("ann"), Account("bob")]

    return simulate(agents, start=[("account/ann", pay)], invariant=invariant, seeds=[0], faults=[])


def test_a_bank_that_pays_by_calls_adds_up_only_with_a_quantity():
    assert run(Pay(), is_conserved).cuts
    with pytest.raises(AssertionError, match="Quantity takes back: Deposit from account/ann to account/bob"):
        run(Pay(), lambda cut: cut.total("balance", lambda message: getattr(message, "cents", 0)) == 200)


def test_a_bank_that_loses_money_is_found():
    with pytest.raises(AssertionError, match="is_conserved is broken"):
        run(Pay(fee=1), is_conserved)


@pytest.mark.parametrize("invariant", [is_conserved, rule(is_conserved)], ids=["function", "rule"])
def test_a_cut_with_a_doubt_is_no_violation(invariant):
    assert run(Pay(commits=True), invariant).cuts


def test_an_invariant_that_decides_no_cut_does_not_pass():
    with pytest.raises(AssertionError, match=r"could decide no cut .* has used ctx.commit"):
        run(Pay(commits=True, seconds=3_600), is_conserved)
