"""Rules in a running team: verdicts, the savepoint, and outputs that wait. And the wait for quiet."""

import threading
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from cleancut import Agent, Client, ConfigError, Context, Participant, Refused, handler, rule, value
from cleancut.sinks import MemorySink
from cleancut.testing import Cluster
from protocol.epochs.stored import StoredEpoch
from protocol.offline.work import _pending_work
from tests.support.waiting import until


@dataclass(frozen=True)
class Spend:
    cents: int


class Buyer(Agent, kind="buyer"):
    spent = value(int, default=0)

    @handler
    def on_spend(self, ctx: Context, spend: Spend) -> None:
        self.spent += spend.cents
        ctx.emit("orders", spend.cents)


def within_budget(cut):
    return cut.total("spent") <= 200 or f"{cut.total('spent')} cents are spent"


alerts = rule(name="budget")(within_budget)
holds = rule(name="budget", otherwise="hold")(within_budget)


async def spend(cluster, cents, buyer="a"):
    await cluster.send(f"buyer/{buyer}", Spend(cents))
    await cluster.idle()
    epoch = await cluster.epoch()
    await cluster.idle()
    return epoch


def team(*rules, **more):
    sink = MemorySink("orders")
    return Cluster(Buyer("a"), Buyer("b"), sinks=[sink], rules=rules, **more), sink


async def test_a_rule_violation_names_its_epoch_and_retains_the_previous_one():
    cluster, sink = team(alerts)
    async with cluster:
        good = await spend(cluster, 150)
        assert cluster.verdicts["budget"]
        await spend(cluster, 100, "b")
        bad = await spend(cluster, 1)
        verdict = cluster.verdicts["budget"]
        assert verdict.state == "broken"
        assert verdict.epoch == bad.number
        assert verdict.says == "251 cents are spent"
        assert cluster.coordinator.ledger.savepoints.get("held-budget").epoch == good.number
        assert sink.values == [150, 100, 1]
        with pytest.raises(Refused, match="only alerts"):
            await cluster.release_outputs("budget")


async def test_outputs_wait_until_the_rule_holds_again_or_an_operator_releases_them():
    cluster, sink = team(holds)
    async with cluster:
        await spend(cluster, 150)
        await spend(cluster, 100, "b")
        assert sink.values == [150]
        await spend(cluster, -50, "b")
        await spend(cluster, 7)
        assert sink.values == [150, 100, -50]
        await cluster.release_outputs("budget")
        await spend(cluster, 8)
        assert sink.values == [150, 100, -50, 7]


async def test_a_rollback_releases_no_output_that_a_rule_holds():
    cluster, sink = team(holds)
    async with cluster:
        good = await spend(cluster, 150)
        bad = await spend(cluster, 100)
        await cluster.crash("p1")
        await cluster.restore(bad)
        await cluster.idle()
        await spend(cluster, 1)
        assert sink.values == [150]
        await cluster.restore(good)
        await spend(cluster, 2)
        assert sink.values == [150, 2]


async def test_failing_or_hanging_rule_has_an_unknown_verdict_and_blocks_no_agent():
    """One rule blocks its thread, and another raises.

    Agents must keep working while their outputs are held. The blocked rule must not get a new thread for each epoch.
    """
    hangs = threading.Event()
    threads = set()

    @rule(otherwise="hold", timeout=0.05)
    def stuck(cut):
        threads.add(threading.current_thread())
        return hangs.wait()

    @rule
    def faulty(cut):
        return cut.state("buyer/a")["spend"] > 0

    cluster, sink = team(stuck, faulty)
    try:
        async with cluster:
            first = await spend(cluster, 1)
            await spend(cluster, 2)
            assert {verdict.state for verdict in cluster.verdicts.values()} == {"unknown"}
            assert cluster.verdicts["stuck"].says.endswith(f"within 0.05 s, and is still at epoch {first.number}")
            assert cluster.verdicts["faulty"].says.startswith("KeyError in line ")
            assert cluster["buyer/a"].spent == 3
            assert sink.values == []
            hangs.set()
            await until(lambda: holds_after_an_epoch(cluster, "stuck"))
            assert sink.values == [1, 2]
    finally:
        hangs.set()
    assert len(threads) == 1
    assert threading.current_thread() not in threads


async def holds_after_an_epoch(cluster, name):
    await cluster.epoch()
    await cluster.idle()
    return cluster.verdicts[name]


async def test_outputs_that_wait_for_no_epoch_cannot_be_held(tmp_path):
    with pytest.raises(ConfigError, match=r"budget has otherwise='hold'.*use durability='epoch'"):
        Participant(Buyer("a"), folder=tmp_path, rules=[holds])
    with pytest.raises(ConfigError, match="'within_budget' is not a rule"):
        Participant(Buyer("a"), folder=tmp_path, rules=[within_budget])
    with pytest.raises(ConfigError, match="two rules have the name budget"):
        Participant(Buyer("a"), folder=tmp_path, rules=[alerts, holds])


async def test_one_folder_holds_outputs_over_a_restart_until_the_rule_is_removed(tmp_path):
    sink = MemorySink("orders")

    def program(*rules):
        return Participant(Buyer("a"), folder=tmp_path, durability="epoch", sinks=[sink], rules=rules)

    for cents in (150, 100, 1):
        async with program(holds) as shop:
            await shop.ingest("buyer/a", Spend(cents))
            await shop.wait_idle()
        assert sink.values == [150]
    async with program():
        await until(lambda: sink.values == [150, 100, 1])


@dataclass(frozen=True)
class Ball:
    hops: int


class Player(Agent, kind="player"):
    hits = value(int, default=0)

    @handler
    async def on_ball(self, ctx: Context, ball: Ball) -> None:
        self.hits += 1
        if ball.hops < 0:
            await ctx.ask("Again?", answer=bool)
            ctx.after(30, Ball(0))
        elif ball.hops:
            await ctx.sleep(0.01)
            ctx.send("player/b" if self.id == "player/a" else "player/a", Ball(ball.hops - 1))


async def test_a_team_is_quiet_without_turns_messages_and_questions():
    async with Cluster(Player("a"), Player("b")) as cluster:
        await cluster.send("player/a", Ball(9))
        await cluster.wait_quiet()
        assert cluster["player/b"].hits == 5
        await cluster.send("player/a", Ball(-1))
        with pytest.raises(TimeoutError, match="player/a waits for the answer to a question"):
            await cluster.wait_quiet(timeout=1)
        await cluster.answer(cluster.questions()[0].token, value=True)
        await cluster.wait_quiet()
        assert cluster["player/a"].hits == 6
        await cluster.wait_quiet(timers=True)
        assert cluster["player/a"].hits == 7


async def test_messages_in_a_channel_count_as_pending_work():
    async with Cluster(Player("a"), Player("b")) as cluster:
        epoch = await cluster.epoch()
    stored = StoredEpoch(cluster.store, epoch.manifest)
    part = stored.snapshot("p2")
    stored._snapshots["p2"] = replace(part, incoming=(replace(part.incoming[0], messages=1),))
    assert list(_pending_work(stored, None, timers=False)) == ["messages are on their way from p1 to p2"]


async def test_a_program_and_its_clients_wait_for_quiet(tmp_path):
    a = Player("a")
    b = Player("b")
    async with Participant(a, b, folder=tmp_path) as program, Client(folder=tmp_path) as client:
        for round_, waiter in enumerate((program, client), 1):
            await waiter.ingest("player/a", Ball(9))
            await waiter.wait_quiet()
            assert b.hits == 5 * round_
