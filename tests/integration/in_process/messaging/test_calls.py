"""Calls between agents and from outside, in a cluster in memory."""

from __future__ import annotations

import asyncio
from decimal import Decimal
from typing import TYPE_CHECKING

import pytest

from participant import (
    Agent,
    CallFailed,
    CallTimeout,
)
from participant.testing import Cluster
from tests.integration.in_process.messaging.calling_agents import (
    BROKEN,
    SINCE,
    Block,
    Buyer,
    History,
    Link,
    Pass,
    Price,
    Pricer,
    Quote,
    Run,
    SoldOut,
)

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture(params=["epoch", "turn"])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Cluster:
    BROKEN.clear()
    return Cluster(Buyer("main"), Pricer("main"), local=str(tmp_path), durability=request.param)


def asked(cluster: Cluster, agent: str = "pricer/main") -> list[str]:
    pricer = cluster[agent]
    assert isinstance(pricer, Pricer)
    return pricer.asked


async def begin_slow(cluster: Cluster, script: str) -> None:
    """Make a call, and give it up when the pricer waits for a person."""
    call = asyncio.ensure_future(cluster.call("buyer/main", Run(script), token="t"))
    while not cluster.questions():
        assert not (await asyncio.wait({call}, timeout=0.005))[0]
    call.cancel()
    await cluster.idle()


async def allow(cluster: Cluster) -> None:
    await cluster.idle()
    await cluster.answer(cluster.questions()[0].token, value=True)
    await cluster.idle()


async def test_answers_come_back_with_their_types(shop: Cluster) -> None:
    async with shop:
        assert await shop.call("buyer/main", Run("gather a a b")) == [Quote("a", 1), Quote("a", 2), Quote("b", 3)]
        assert await shop.call("buyer/main", Block()) == 4
        assert await shop.call("pricer/main", Price("gone")) == SoldOut(since=SINCE)
        assert await shop.call("pricer/main", History()) == {Decimal("1.10"): (Quote("a", 1),)}
        assert await shop.call("pricer/main", Price("c"), answer=dict) == {"item": "c", "number": 6}
        assert shop.statistics()["mailbox_bytes"] == 0


async def test_an_open_call_and_a_reply_move_with_their_agent(shop: Cluster) -> None:
    async with shop:
        await begin_slow(shop, "gather a slow")
        epoch = await shop.epoch()
        assert [step.state for step in epoch.steps("buyer/main")] == ["done", "open"]
        assert epoch.mailbox("pricer/main") == [Price("slow")]
        await shop.restore(epoch, placement={"p1": ["pricer/main"], "p2": ["buyer/main"]})
        await allow(shop)
        await shop.restore(await shop.epoch(), placement={"p2": ["pricer/main"], "p1": ["buyer/main"]})
        assert await shop.call("buyer/main", Run("gather a slow"), token="t") == [Quote("a", 1), Quote("slow", 2)]
        assert asked(shop) == ["a", "slow"]


@pytest.mark.thorough(but=["p1"])
@pytest.mark.parametrize("who", ["p1", "p2"])
async def test_a_call_continues_from_the_log(tmp_path: Path, who: str) -> None:
    async with Cluster(Buyer("main"), Pricer("main"), local=str(tmp_path), durability="turn") as shop:
        await begin_slow(shop, "gather a slow")
        await shop.crash(who)
        await shop.resume()
        await allow(shop)
        for _ in range(2):
            assert await shop.call("buyer/main", Run("gather a slow"), token="t") == [Quote("a", 1), Quote("slow", 2)]
            await shop.crash(who)
            await shop.resume()
        assert asked(shop) == ["a", "slow"]


async def test_a_turn_that_runs_again_in_another_order_asks_nothing_again(shop: Cluster) -> None:
    async with shop:
        assert [quote.item for quote in await shop.call("buyer/main", Run("chains"))] == ["x2", "y2"]
        assert sorted(asked(shop)) == ["x1", "x2", "y1", "y2"]


async def test_call_that_differs_on_retry_follows_its_configured_policy(shop: Cluster) -> None:
    async with shop:
        with pytest.raises(CallFailed, match="has diverged"):
            await shop.call("buyer/main", Run("varies refuse"))
        assert await shop.call("buyer/main", Run("varies replay")) == [Quote("1", 2)]
        assert await shop.call("buyer/main", Run("varies anew")) == [Quote("2", 4)]


async def test_a_dead_letter_fails_the_call_and_retries_fix_both_sides(shop: Cluster) -> None:
    async with shop:
        BROKEN.add("b")
        with pytest.raises(CallFailed, match=r"the call to pricer/main failed.*no such item"):
            await shop.call("buyer/main", Run("gather a b"), token="t")
        BROKEN.clear()
        for agent in ("pricer/main", "buyer/main"):
            assert await shop.retry_dead_letters(agent=agent) == 1
            await shop.idle()
        assert await shop.call("buyer/main", Run("gather a b"), token="t") == [Quote("a", 1), Quote("b", 2)]
        assert asked(shop) == ["a", "b"]


@pytest.mark.parametrize(("script", "wanted"), [("gather slow", Quote("slow", 1)), ("falls_back", Quote("other", 2))])
async def test_a_call_timeout_is_replayed_only_if_the_handler_caught_it(
    shop: Cluster, script: str, wanted: Quote
) -> None:
    async with shop:
        await begin_slow(shop, script)
        await shop.advance(110)
        await allow(shop)
        assert await shop.call("buyer/main", Run(script), token="t") == [wanted]
        assert shop.statistics()["turns_failed"] == 1
        assert asked(shop).count("slow") == 1


async def test_a_call_without_a_reply_reports_the_reason(shop: Cluster) -> None:
    async with shop:
        with pytest.raises(CallFailed, match="'Price'"):
            await shop.call("buyer/main", Price("a"))
        await shop.send("pricer/main", Price("a"), token="plain")
        with pytest.raises(CallFailed, match="not sent as a call"):
            await shop.call("pricer/main", Price("a"), token="plain")
        with pytest.raises(CallTimeout, match="pricer/main has not answered"):
            await shop.call("pricer/main", Price("slow"), timeout=0.1)


async def test_the_call_that_closes_a_cycle_fails_and_names_it() -> None:
    async with Cluster(Link("a"), [Link("b"), Link("c")]) as cluster:
        assert await cluster.call("link/a", Pass(["link/b", "link/c"])) == "end"
        assert "calls itself" in await cluster.call("link/a", Pass(["link/a"]))
        with pytest.raises(CallFailed, match="link/c has withdrawn its call of link/a to break a cycle"):
            await cluster.call("link/a", Pass(["link/b", "link/c", "link/a"]))


async def test_two_turns_that_call_each_other_both_get_their_answers() -> None:
    class Patient(Buyer):
        failure = Agent.failure

    async with Cluster([Patient("a"), Patient("b")], Pricer("main")) as cluster:
        calls = (cluster.call(f"patient/{one}", Run(f"meets patient/{other}")) for one, other in ("ab", "ba"))
        assert {quotes[0].number for quotes in await asyncio.gather(*calls)} == {1, 2}
        assert cluster.statistics()["turns_failed"] == 1


async def test_turn_that_has_handled_a_timeout_ignores_the_late_reply(shop: Cluster) -> None:
    async with shop:
        await begin_slow(shop, "refunds")
        await shop.advance(110)
        await allow(shop)
        with pytest.raises(CallFailed, match="CallTimeout"):
            await shop.call("buyer/main", Run("refunds"), token="t")
        assert asked(shop) == ["slow", "refund"]
