"""The demo's agents: accounts that send money to each other, and a pipeline of orders whose handlers await.

Two quantities are conserved in every cut: money (balances plus transfers in flight) and orders (made = waiting + at a
stage + in flight + done). If an external bank is configured, each order is charged there. The charge is a step, so it
happens once even if processes crash.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from participant import Agent, Context, DidNotHappen, EpochView, Retry, handler, keyed, rule, value
from protocol.lazy import import_quickly
from simulations.processes.demo.wallet import Wallet

START_CENTS = 1_000_00
"""Every account begins with this much."""
TRANSFERS_PER_TICK = 8
TICK_SECONDS = 0.02
ORDER_SECONDS = 0.05
STAGES = ("kitchen/main", "courier/main")
KINDS = ("account", "intake", "cashier", "kitchen", "courier", "wallet")
CASHIER = "cashier/main"
BANK_SECONDS = 10.0
"""Longest time of a request to the bank. After that the resolver asks the bank whether it made the charge."""


@dataclass(frozen=True)
class Transfer:
    """Money in flight: it has left the sender's balance and is not in the receiver's yet."""

    cents: int


@dataclass(frozen=True)
class Tick:
    """An account's own timer."""


@dataclass(frozen=True)
class Order:
    """One order on its way through the pipeline."""

    number: int


@dataclass(frozen=True)
class Delivered:
    """The pipeline's answer to the intake."""

    number: int


class Account(Agent, kind="account"):
    """An account. At each tick it sends a few small amounts to its peers; its balance never falls below zero."""

    balance = value(int, default=START_CENTS)
    moved = value(int, default=0)

    def __init__(self, name: str, *, peers: tuple[str, ...]) -> None:
        super().__init__(name)
        self._peers = peers

    async def on_start(self, ctx: Context) -> None:
        """Begin to tick when the participant has become a member."""
        ctx.after(TICK_SECONDS, Tick())

    @handler
    def on_tick(self, ctx: Context, tick: Tick) -> None:
        """Send a few transfers. Amounts and peers follow from the message's id, so a repeated turn does the same."""
        random_bytes = ctx.message_id
        for index in range(TRANSFERS_PER_TICK):
            cents = 1 + random_bytes[index]
            if self.balance >= cents and self._peers:
                self.balance -= cents
                ctx.send(self._peers[random_bytes[-1 - index] % len(self._peers)], Transfer(cents))
        ctx.after(TICK_SECONDS, Tick())

    @handler
    def on_transfer(self, ctx: Context, transfer: Transfer) -> None:
        """Add a transfer to the balance."""
        self.balance += transfer.cents
        self.moved += 1


@rule(reads={Account: ["balance"]}, messages=[Transfer])
def money(cut: EpochView) -> bool | str:
    """Balances and transfers on their way add up to what the accounts began with."""
    total = cut.total("balance", lambda transfer: transfer.cents)
    expected = len(cut.agents()) * START_CENTS
    return bool(total == expected) or f"{total} cents instead of {expected}"


class Intake(Agent, kind="intake"):
    """Makes orders, and counts those that come back."""

    made = value(int, default=0)
    done = value(int, default=0)

    def __init__(self, name: str, *, first: str = STAGES[0]) -> None:
        super().__init__(name)
        self._first = first

    async def on_start(self, ctx: Context) -> None:
        """Begin with the first order."""
        ctx.after(ORDER_SECONDS, Tick())

    @handler
    def on_tick(self, ctx: Context, tick: Tick) -> None:
        """Make one more order."""
        self.made += 1
        ctx.send(self._first, Order(self.made))
        ctx.after(ORDER_SECONDS, Tick())

    @handler
    def on_delivered(self, ctx: Context, delivered: Delivered) -> None:
        """Count an order that has passed the whole pipeline."""
        self.done += 1


class Stage(Agent, kind="kitchen"):
    """A pipeline stage. It awaits for a while, as a model call would, and forwards the order."""

    log = keyed(int, str)

    def __init__(self, name: str, *, then: str) -> None:
        super().__init__(name)
        self._then = then

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        """Process and forward the order. A cut taken meanwhile records the order as the next message to handle."""
        await asyncio.sleep(0.02 + ctx.message_id[0] / 5000)
        self.log[order.number % 100] = f"order {order.number}"
        ctx.send(self._then, Delivered(order.number) if self._then.startswith("intake/") else Order(order.number))


class Courier(Stage, kind="courier"):
    """The last stage."""


class BankClient:
    """A client of the external bank (`simulations.processes.demo.outside`)."""

    def __init__(self, url: str, cards: str = "") -> None:
        """Create a client without connecting.

        Args:
            url: Address of the bank, ``http://host:port``.
            cards: Address of a service that is asked before each charge; "": there is none.
        """
        # Import now: at the first charge it would block the event loop, and be reported as a snapshot stall.
        self._http = import_quickly("aiohttp")
        self._url = url
        self.cards = cards

    async def look_up(self, order: str) -> None:
        """Ask whether an order's card is good. That changes nothing, and may take long."""
        async with self._http.ClientSession() as session:
            await session.get(f"{self.cards}/{order}", raise_for_status=True)

    async def charge(self, order: str, cents: int, *, token: str) -> str:
        """Charge a card. Each call that reaches the bank is one more charge.

        Returns:
            The receipt.
        """
        async with (
            self._http.ClientSession(timeout=self._http.ClientTimeout(total=BANK_SECONDS)) as session,
            session.post(
                f"{self._url}/charges",
                json={"token": token, "order": order, "cents": cents},
                raise_for_status=True,
            ) as response,
        ):
            return str((await response.json())["receipt"])

    async def mail_receipt(self, order: str) -> None:
        """Have the receipt of a payout mailed."""
        async with self._http.ClientSession(timeout=self._http.ClientTimeout(total=BANK_SECONDS)) as session:
            await session.post(f"{self._url}/mail", data=order, raise_for_status=True)

    async def repair_mail(self) -> None:
        """End the mail server's deliberate failures."""
        async with self._http.ClientSession(timeout=self._http.ClientTimeout(total=BANK_SECONDS)) as session:
            await session.post(f"{self._url}/mail/repair", raise_for_status=True)

    async def find_charge(self, token: str) -> str | DidNotHappen:
        """Ask the bank whether it made a charge whose answer was lost."""
        async with (
            self._http.ClientSession(timeout=self._http.ClientTimeout(total=BANK_SECONDS)) as session,
            session.get(f"{self._url}/charges/{token}") as response,
        ):
            if response.status == 404:
                return DidNotHappen()
            response.raise_for_status()
            return str((await response.json())["receipt"])


class Cashier(Agent, kind="cashier"):
    """Charges each order at the bank, then sends it to the kitchen."""

    paid = keyed(int, str)
    """Order -> the bank's receipt."""

    def __init__(self, name: str, *, bank: BankClient, careless: bool = False) -> None:
        super().__init__(name)
        self._bank = bank
        self._careless = careless

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        """Charge the order once. If a crash or rollback interrupts the step, the resolver asks the bank about it."""
        name = f"order-{order.number}"
        if self._bank.cards:
            await ctx.step(self._bank.look_up, name, idempotent=True, retry=Retry(attempts=5))
        if self._careless:
            receipt = await self._bank.charge(name, price(order.number), token=ctx.message_id.hex())
        else:
            receipt = await ctx.step(
                self._bank.charge,
                name,
                price(order.number),
                resolve=self._bank.find_charge,
                retry=Retry(attempts=5),
            )
        self.paid[order.number] = receipt
        ctx.send(STAGES[0], order)


def price(number: int) -> int:
    """Price of an order, in cents."""
    return 500 + 37 * number % 1000


def place(participants: int, *, cashier: bool = False) -> list[list[tuple[str, str]]]:
    """Which agents each participant hosts: two accounts each, and the pipeline spread over the first three or four.

    Args:
        participants: Number of participants.
        cashier: Whether there is a bank. Then orders are charged, and a wallet runs beside the cashier.

    Returns:
        For each participant, (kind, name) pairs.
    """
    hosts: list[list[tuple[str, str]]] = [[] for _ in range(participants)]
    for index in range(2 * participants):
        hosts[index % participants].append(("account", f"a{index + 1}"))
    pipeline = ("intake", "cashier", "kitchen", "courier") if cashier else ("intake", "kitchen", "courier")
    for index, kind in enumerate(pipeline):
        hosts[index % participants].append((kind, "main"))
        if kind == "cashier":
            hosts[index % participants].append(("wallet", "main"))
    return hosts


def make(
    kind: str, name: str, accounts: tuple[str, ...], bank: str = "", *, careless: bool = False, cards: str = ""
) -> Agent:
    """Create one of the demo's agents.

    Args:
        kind: One of `KINDS`.
        name: Its name.
        accounts: Ids of all accounts, as a ring. An account's peers are its two neighbours and the one opposite.
        bank: Address of the bank where orders are charged; "": they are not charged.
        careless: The cashier charges without a step, which is wrong. For demos that must fail.
        cards: See `BankClient`.
    """
    match kind:
        case "account":
            index = accounts.index(f"account/{name}")
            count = len(accounts)
            peers = {accounts[(index + step) % count] for step in (1, count - 1, count // 2)} - {f"account/{name}"}
            return Account(name, peers=tuple(sorted(peers)))
        case "intake":
            return Intake(name, first=CASHIER if bank else STAGES[0])
        case "cashier":
            return Cashier(name, bank=BankClient(bank, cards), careless=careless)
        case "wallet":
            return Wallet(name, BankClient(f"{bank}/payouts"))
        case "kitchen":
            return Stage(name, then=STAGES[1])
        case _:
            return Courier(name, then="intake/main")
