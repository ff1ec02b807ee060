"""The cut that a rule reads, and sums that are kept from epoch to epoch."""

import random
from dataclasses import dataclass
from functools import partial

import pytest

from cleancut import Agent, ConfigError, Context, handler, rule, simulate, value
from cleancut.testing import Cluster
from participant.rules.cut import CutSeries
from participant.runtime.persistence.epochs import writer
from protocol.epochs.stored import read_outline
from protocol.offline import follower
from protocol.offline.reader import EpochReader


@dataclass(frozen=True)
class Pay:
    cents: int


@dataclass(frozen=True)
class Give:
    to: str
    cents: int
    after: float = 0


@dataclass(frozen=True)
class Close:
    pass


class Account(Agent, kind="account"):
    balance = value(int, default=0)
    note = value(str, default="")

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> None:
        self.balance += pay.cents

    @handler
    def on_give(self, ctx: Context, give: Give) -> None:
        self.balance -= give.cents
        if give.after:
            ctx.after(give.after, Pay(give.cents))
        else:
            ctx.send(give.to, Pay(give.cents))

    @handler
    def on_close(self, ctx: Context, close: Close) -> None:
        ctx.forget()


class Clerk(Agent, kind="clerk"):
    balance = value(int, default=1000)

    @handler
    def on_open(self, ctx: Context, pay: Pay) -> None:
        for number in range(pay.cents):
            ctx.send(f"account/{number}", Pay(1))


def money(cut):
    return cut.total("balance", lambda pay: pay.cents)


@rule(reads={Account: ["balance"]}, messages=[Pay])
def nothing_is_made(cut):
    return money(cut) == 0 or f"there are {money(cut)} cents"


def series_of(cluster, of=nothing_is_made):
    series = CutSeries(cluster.store, cluster._registry, of.reads)
    return lambda epoch: of.reads.of(series.cut(read_outline(cluster.store, epoch.number)))


async def test_rule_sees_its_declared_agents_and_describes_a_violation():
    async with Cluster(Account("a"), Clerk("main")) as cluster:
        assert nothing_is_made(await cluster.epoch())
        await cluster.send("account/a", Pay(7))
        epoch = await cluster.epoch()
    verdict = nothing_is_made(epoch)
    assert bool(verdict) is False
    assert verdict.state == "broken"
    assert verdict.says == "there are 7 cents"
    cut = nothing_is_made.reads.of(epoch)
    assert cut.agents() == ("account/a",)
    assert cut.state("account/a") == {"balance": 7}
    with pytest.raises(ConfigError, match=r"clerk/main.*its kind is not listed"):
        cut.state("clerk/main")
    with pytest.raises(ConfigError, match="no agent that is read has a field 'note'"):
        cut.total("note")
    for answer in (None, 7):
        with pytest.raises(TypeError, match=f"returned {answer}"):
            rule(name="vague")(lambda cut, answer=answer: answer)(epoch)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"reads": {Account: ["balanse"]}}, "Account has no field 'balanse'"),
        ({"reads": {"account/a": []}}, "neither a kind"),
        ({"otherwise": "stop"}, "must be 'alert' or 'hold'"),
        ({}, "pass name="),
    ],
)
def test_a_rule_that_cannot_work_is_refused(arguments, said):
    with pytest.raises(ConfigError, match=said):
        rule(**arguments)(lambda cut: True)


def test_a_rule_is_an_invariant_of_the_simulator(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))
    start = [("account/a", Give("account/b", 5)), ("account/b", Pay(3))]
    with pytest.raises(AssertionError, match=r"(?s)nothing_is_made.*there are 3 cents"):
        simulate(lambda: [Account("a"), Account("b")], start=start, invariant=nothing_is_made, seeds=[0], faults=[])


async def test_kept_sums_equal_fresh_ones_through_sleep_forgetting_and_rollbacks(monkeypatch):
    """Accounts pay, sleep, close and roll back at random over 40 epochs.

    Rules update their cut incrementally. It must equal a full read of each epoch, also when epochs are visited out of
    order.
    """
    monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=3, page_bytes=600))
    draw = random.Random(1)
    epochs = []
    filed = False
    async with Cluster([], [], hosts=[Account], idle_after=1) as cluster:
        followed = series_of(cluster)
        for step in range(40):
            for _ in range(draw.randrange(6)):
                give = Give(f"account/{draw.randrange(30)}", draw.randrange(9), draw.choice([0, 0, 5]))
                await cluster.send(f"account/{draw.randrange(30)}", draw.choice([give, give, Pay(step), Close()]))
            if step % 3 == 0:
                await cluster.advance(3)
            if step % 13 == 12:
                await cluster.restore(draw.choice(epochs))
            epochs.append(await cluster.epoch())
            filed |= any(epochs[-1]._reader._stored.without_sleepers(name).sleepers for name in ("p1", "p2"))
    assert filed
    for epoch in epochs + draw.sample(epochs, 10):
        kept = followed(epoch)
        fresh = nothing_is_made.reads.of(epoch)
        assert kept.agents() == fresh.agents()
        assert money(kept) == money(fresh)
        assert [kept.timers(agent) for agent in kept.agents()] == [fresh.timers(agent) for agent in kept.agents()]


async def test_a_sum_reads_only_the_agents_that_have_changed(monkeypatch):
    read = []
    field = EpochReader.field
    monkeypatch.setattr(EpochReader, "field", lambda self, agent, ref: read.append(agent) or field(self, agent, ref))
    async with Cluster(Clerk("main"), hosts=[Account], idle_after=1) as cluster:
        followed = series_of(cluster)
        await cluster.send("clerk/main", Pay(600))
        await cluster.advance(5)
        assert money(followed(await cluster.epoch())) == len(read) == 600
        read.clear()
        await cluster.send("account/1", Give("account/2", 1))
        await cluster.idle()
        assert money(followed(await cluster.epoch())) == 600
    assert read == ["account/1", "account/2"]


async def test_a_merge_of_sleeper_files_touches_no_agent_and_is_read_once(monkeypatch):
    """Accounts fall asleep ten at a time, so their sleeper files are merged repeatedly.

    A merge changes no agent, so a rule's work per epoch must not grow with the size of the merged file.
    """
    monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=10))
    async with Cluster(hosts=[Account], idle_after=1) as cluster:
        for number in range(200):
            await cluster.send(f"account/{number}", Pay(1))
            if number % 10 == 9:
                await cluster.advance(3)
                last = await cluster.epoch()
    looked = []
    files = []
    record = follower._Part.record
    records_in = follower._records_in
    monkeypatch.setattr(follower._Part, "record", lambda self, agent: looked.append(agent) or record(self, agent))
    monkeypatch.setattr(follower, "_records_in", lambda view: files.append(records_in(view)) or files[-1])
    monkeypatch.setattr(follower, "entries", None)  # whole pages are taken
    series = CutSeries(cluster.store, cluster._registry, nothing_is_made.reads)
    most = 0
    for number in range(1, last.number + 1):
        looked.clear()
        total = money(series.cut(read_outline(cluster.store, number)))
        most = max(most, len(looked))
    assert total == 200
    assert most <= 20 < max(map(len, files))
    assert len(files) == len({tuple(file) for file in files})


async def test_a_cached_sum_is_recomputed_if_its_functions_captured_values_change():
    async with Cluster(Account("a")) as cluster:
        await cluster.send("account/a", Pay(1))
        epoch = await cluster.epoch()
        followed = series_of(cluster)
    prices = {}
    clerk = Clerk("main")
    for price in (2, 3):
        prices["now"] = clerk.price = price
        cut = followed(epoch)
        assert cut.total(lambda _, state, price=price: state["balance"] * price) == price
        assert cut.total(lambda _, state: state["balance"] * prices["now"]) == price
        assert cut.total(lambda _, state: state["balance"] * clerk.price) == price
