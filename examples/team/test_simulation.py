"""The team in virtual time, under failures that are drawn from seeds."""

import asyncio
import random

import pytest
from agents import TEAM, Order

from participant import Context
from simulations import Cut, simulate

ORDERS = [Order(f"o{number}", "birthday", 2_000 * number) for number in range(1, 9)]


def no_order_is_lost_or_doubled(cut: Cut) -> bool:
    """Each order is either closed, or on its way as exactly one message."""
    closed = sum(outcome != "open" for outcome in cut.state("desk/main")["orders"].values())
    return not cut.put_aside and closed + len(cut.messages()) == len(ORDERS)


def test_every_epoch_holds_each_order_once(monkeypatch: pytest.MonkeyPatch) -> None:
    # A simulated cluster has no world outside. Steps and questions only take time here; `test_team.py` runs them.
    monkeypatch.setattr(Context, "step", lambda *_, **__: asyncio.sleep(random.random(), "text"))
    monkeypatch.setattr(Context, "ask", lambda *_, **__: asyncio.sleep(random.random(), random.random() < 0.5))
    monkeypatch.setattr(Context, "emit", lambda *_: None)
    simulate(
        lambda: [agent("main") for agent in TEAM.values()],
        start=[("desk/main", order) for order in ORDERS],
        invariant=no_order_is_lost_or_doubled,
        # A simulated participant that crashes begins anew, and then the invariant is not asked any more.
        faults=["slow", "partition", "store-slow", "crash-coordinator", "abort"],
        seeds=range(5),
    )
