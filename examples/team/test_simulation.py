"""The team in virtual time, under failures that are drawn from seeds."""

import random
import time

from agents import Cashier, Desk, Mailer, Order, Reviewer, Writer

from cleancut import Cut, DidNotHappen, Question, simulate

ORDERS = [Order(f"o{number}", "birthday", 2_000 * number) for number in range(1, 9)]
DECLINED = "o7"
SOLD = [order.id for order in ORDERS if order.id != DECLINED]


class Outside:
    """A model and a bank that only pretend. No crash or rollback undoes a charge."""

    def __init__(self) -> None:
        self.charges: list[tuple[str, str]] = []

    def write_card(self, occasion: str) -> str:
        time.sleep(random.random())  # virtual time
        return f"Card {random.randrange(1000)} on your {occasion}"

    def charge(self, order: str, cents: int, *, token: str) -> str:
        self.charges.append((order, token))
        time.sleep(0.5)  # a crash now leaves the charge in doubt
        return f"receipt {token}"

    def find_charge(self, token: str) -> str | DidNotHappen:
        return f"receipt {token}" if any(known == token for _, known in self.charges) else DidNotHappen()


def review(asked: Question) -> bool:
    return not asked.question.startswith(f"Sell {DECLINED} ")


def test_each_order_is_charged_and_sent_once() -> None:
    outside = Outside()

    def no_order_is_lost_or_doubled(cut: Cut) -> None:
        """Each order is either closed, or on its way as exactly one message."""
        closed = sum(outcome != "open" for outcome in cut.state("desk/main")["orders"].values())
        assert closed + len(cut.messages()) == len(ORDERS)
        assert not cut.put_aside

    def all_are_charged_and_sent(cut: Cut) -> None:
        assert sorted(order for order, _ in outside.charges) == SOLD
        assert sorted(card["order"] for card in cut.delivered("cards")) == SOLD

    simulate(
        lambda: [Desk("main"), Writer("main", outside), Cashier("main", outside), Mailer("main")],
        hosts=[Reviewer],
        start=[("desk/main", order) for order in ORDERS],
        answer=review,
        sinks=["cards"],
        reset=outside.charges.clear,
        invariant=no_order_is_lost_or_doubled,
        eventually=all_are_charged_and_sent,
        seeds=range(5),
    )
