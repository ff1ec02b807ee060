"""The wallet of the demo and the chaos runs: an account that decides by its balance, and fails after it has paid.

On each payday it gets enough for one of two withdrawals. The first pays out, and then its receipt fails, which rolls
the balance back. The second is due during the backoff. If it ran then, the bank would pay out the same money twice.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from participant import Agent, Context, Retry, handler, keyed, value

if TYPE_CHECKING:
    from collections.abc import Sequence

    from simulations.processes.demo.agents import BankClient
    from simulations.processes.demo.outside import Charge

WALLET: Final = "wallet/main"
ALLOWANCE_CENTS: Final = 100
_PAYDAY_SECONDS: Final = 0.7
_SECOND_WITHDRAWAL_SECONDS: Final = 0.02


@dataclass(frozen=True)
class Payday:
    """A wallet's own timer."""

    number: int


@dataclass(frozen=True)
class Withdraw:
    """Asks for the whole allowance."""

    name: str


@dataclass(frozen=True)
class ShowPayouts:
    """Asks for the withdrawals that were paid, in order."""


class Wallet(Agent, kind="wallet"):
    """Pays out at the bank while its money lasts."""

    cents = value(int, default=0)
    payouts = keyed(int, str)

    def __init__(self, name: str, bank: BankClient) -> None:
        super().__init__(name)
        self._bank = bank

    async def on_start(self, ctx: Context) -> None:
        """Begin with the first payday."""
        ctx.after(0, Payday(1))

    @handler
    def on_payday(self, ctx: Context, payday: Payday) -> None:
        """Add the allowance, and let two withdrawals compete for it."""
        self.cents += ALLOWANCE_CENTS
        ctx.after(0, Withdraw(f"{self.id} {payday.number}a"))
        ctx.after(_SECOND_WITHDRAWAL_SECONDS, Withdraw(f"{self.id} {payday.number}b"))
        ctx.after(_PAYDAY_SECONDS, Payday(payday.number + 1))

    @handler
    async def on_withdraw(self, ctx: Context, withdrawal: Withdraw) -> None:
        """Pay out if the money is there, and mail a receipt."""
        if self.cents < ALLOWANCE_CENTS:
            return
        self.cents -= ALLOWANCE_CENTS
        self.payouts[len(self.payouts)] = withdrawal.name
        bank = self._bank
        await ctx.step(bank.charge, withdrawal.name, ALLOWANCE_CENTS, resolve=bank.find_charge, retry=Retry(attempts=5))
        await ctx.step(bank.mail_receipt, withdrawal.name, idempotent=True)

    @handler
    def on_show(self, ctx: Context, show: ShowPayouts) -> list[str]:
        """Answer in a turn, which shows that the wallet is not held."""
        return [self.payouts[number] for number in range(len(self.payouts))]


def audit_wallet(wallet: str, booked: Sequence[str], ledger: Sequence[Charge]) -> list[str]:
    """Describe the first difference between a wallet's payouts and the bank's, if there is one.

    The wallet keeps working, so read the ledger after its state. The ledger may then have further payouts at its end.
    """
    paid = [charge.order for charge in ledger if charge.order.startswith(f"{wallet} ")]
    for number, (ours, theirs) in enumerate(zip_longest(booked, paid[: len(booked)], fillvalue="missing"), 1):
        if ours != theirs:
            return [f"payout {number} is {ours} in the wallet's state, and {theirs} in the bank's ledger"]
    return []
