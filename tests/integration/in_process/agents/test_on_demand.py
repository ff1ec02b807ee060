"""Agents that begin on demand, and shards that move between their hosts, with both durabilities."""

import asyncio

import pytest

from participant import Agent, Context, Participant, handler
from participant.effects.backend import MemoryEffects
from participant.sinks import MemorySink
from participant.testing import Cluster
from protocol.errors import ConfigError, Refused, UnknownAgent
from protocol.offline.verify import verify_all
from protocol.shards import SHARDS, shard_of
from tests.integration.fleet import KEYS
from tests.integration.in_process.agents.on_demand_rig import CHARGED, NAMES, Customer, Note, charge
from tests.support.waiting import until

LOW = next(name for name in NAMES if shard_of(name) < SHARDS // 4)
"""A host gives its lowest shards away first."""


class Picky(Customer, kind="customer"):
    def __init__(self, name):
        super().__init__(str(int(name)))


async def test_joins_and_leaves_under_load_lose_and_duplicate_nothing_and_keep_the_order(world):
    await world.host("a")
    door = await world.start("door", messages=[Note])
    rounds = []
    over = asyncio.Event()

    async def write():
        while not over.is_set():
            rounds.append(len(rounds))
            pairs = zip(NAMES, reversed(NAMES), strict=True)
            await asyncio.gather(*(door.ingest(name, Note(rounds[-1], "pass", to)) for name, to in pairs))
            await asyncio.sleep(0.02)

    writing = asyncio.create_task(write())
    await until(lambda: len(rounds) > 2)
    await world.host("b")
    assert await world.balanced() == {"a": 512, "b": 512, "door": 0}
    await world.host("c")
    await world.balanced()
    await world.leave("a", drain=False)
    assert await world.balanced() == {"b": 512, "c": 512, "door": 0}
    over.set()
    await writing
    await world.have(dict.fromkeys(NAMES, rounds))
    assert set(CHARGED.values()) == {1}
    assert world.coordinator.ledger.state.incarnation == 1
    reader = world.reader(await world.coordinator.epoch())
    assert reader.agents() == tuple(sorted(NAMES))
    assert "example.com" not in world.coordinator.ledger.dump() + repr(reader.manifest)
    assert all(report.ok for report in verify_all(world.store, KEYS))


async def test_timers_questions_dead_letters_and_tokens_move_with_their_shard(world):
    effects = MemoryEffects()
    sink = MemorySink("out")
    first = await world.host("a", effects=effects, sinks=[sink])
    for number, how in enumerate(("emit", "fail", "later", "ask")):
        await first.ingest(LOW, Note(number, how), token=how)
    await until(first.questions)
    await world.coordinator.epoch()
    await world.idle()
    second = await world.host("b", effects=effects, sinks=[sink])
    await world.balanced()
    assert not first.agents
    assert [letter.agent for letter in second.dead_letters] == [LOW]
    assert (await second.ingest(LOW, Note(0, "emit"), token="emit")).duplicate
    await second.answer(second.questions()[0].token, value=True)
    await until(lambda: sorted(world.notes().get(LOW, ())) == [0, 2, 3])


async def test_a_question_that_has_moved_is_listed_at_once_and_answered_when_new_code_asks_it_again(world):
    effects = MemoryEffects()
    gate = asyncio.Event()

    class Slow(Customer, kind="customer"):
        @handler
        async def on_note(self, ctx: Context, note: Note) -> int:
            await gate.wait()
            return await super().on_note(ctx, note)

    first = await world.host("a", effects=effects)
    await first.ingest(LOW, Note(1, "ask"))
    (asked,) = await until(first.questions)
    second = await world.host("b", hosts=(Slow,), effects=effects)
    await world.balanced()
    assert [entry.token for entry in await until(second.questions)] == [asked.token]
    with pytest.raises(Refused, match="cannot be answered yet"):
        await second.answer(asked.token, value=True)
    gate.set()
    await second.answer(asked.token, value=True)
    await world.have({LOW: [1]})


async def test_a_shard_that_needs_its_hosts_own_effect_ledger_stays_and_waits_for_it(world):
    first = await world.host("a")
    await first.call(LOW, Note(1, "keyed"))
    second = await world.host("b")
    await world.balanced()
    await world.leave("a")
    await until(lambda: world.coordinator.ledger.state.suspended_shards().count("customer") == 1)
    await second.ingest(LOW, Note(2, "keyed"))
    await world.host("a")
    await world.have({LOW: [1, 2]})
    assert CHARGED.total() == 1


async def test_steps_of_an_unsaved_agent_are_in_doubt_at_another_host(world):
    await world.host("a")
    door = await world.start("door", messages=[Note])
    epoch = await world.coordinator.epoch()
    await door.ingest(LOW, Note(1, "charge"))
    await world.have({LOW: [1]})
    await world.crash("a")
    second = await world.host("b", wait=False)
    await world.coordinator.wait_registered("b", "door")
    await world.coordinator.roll_back(epoch)
    await until(lambda: second.parked)
    assert CHARGED.total() == 1


async def test_a_rollback_needs_a_host_for_the_kind_unless_it_is_given_up(world):
    await (await world.host("a")).call(LOW, Note(1))
    await world.start("door")
    epoch = await world.coordinator.epoch()
    await world.crash("a")
    with pytest.raises(Refused, match=r"customer/\* \(on a before\)"):
        await world.coordinator.roll_back(epoch)
    assert (await world.coordinator.restore(epoch, "gone", (), allow_unclaimed=True))["ok"]
    assert await (await world.host("b")).call(LOW, Note(2)) == 1


async def test_declared_agents_keep_their_state_when_their_kind_begins_on_demand(world):
    await (await world.start("a", Customer(LOW))).call(LOW, Note(1))
    await world.leave("a")
    again = await world.host("a")
    for name in (LOW, "customer/new"):
        await again.ingest(name, Note(2))
    await world.have({LOW: [1, 2], "customer/new": [2]})
    late = await world.start("late", Customer("new"), wait=False)
    with pytest.raises(Refused, match="customer/new may exist already"):
        await late.wait_member()
    late._lifetime.failure = None


async def test_an_agent_that_cannot_be_made_blocks_nobody_and_keeps_its_messages(world):
    first = await world.host("a", hosts=[Picky])
    await first.ingest(LOW, Note(1))
    assert await first.call("customer/7", Note(2)) == 1
    assert "invalid literal" in first.retrying[0].reason
    await world.leave("a")
    await world.host("a")
    await world.have({LOW: [1], "customer/7": [2]})


async def test_adopter_starts_undeclared_agents_and_a_late_participant_runs_without_them(world, monkeypatch):
    monkeypatch.setattr("coordinator.leader.handovers.UNDECLARED_NS", 0)
    monkeypatch.setattr("participant.runtime.shared.alerts.MISSING_AGENT_NS", 0)
    taker = await world.start("a", takes=[Customer])
    await taker.ingest(LOW, Note(1, "charge"))
    await world.have({LOW: [1]})
    late = await world.start("late", Customer(LOW), Customer("other"))
    await late.ingest(LOW, Note(2))
    await world.have({LOW: [1, 2], "customer/other": []})
    await world.leave("a")
    await until(lambda: len(late.agents) == 2)
    await world.have({LOW: [1, 2], "customer/other": []})


async def test_agents_discarded_when_their_host_left_start_as_new_agents(world):
    class Paying(Customer, kind="customer"):
        async def on_start(self, ctx: Context) -> None:
            await ctx.step(charge, self.id, 0)

    for _ in range(2):
        assert await (await world.host("a", hosts=[Paying])).call(LOW, Note(1)) == 1
        await world.leave("a", keep_agents=False)
    assert CHARGED.total() == 2


async def test_shards_go_back_if_the_new_host_cannot_load_them(world):
    class WithoutMigration(Customer, kind="customer", state_version=2):
        pass

    first = await world.host("a")
    await first.call(LOW, Note(1))
    await world.host("b", hosts=[WithoutMigration])
    await until(lambda: world.coordinator.ledger.state.participants["a"].resumed)
    await first.ingest(LOW, Note(2))
    await world.have({LOW: [1, 2]})


async def test_a_function_can_make_the_agents(world):
    await world.host("a", hosts={Customer: lambda name: Customer(name)})  # noqa: PLW0108 - not the class
    await (await world.start("door")).ingest(LOW, Note(1))
    await world.have({LOW: [1]})


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_test_cluster_hosts_a_kind_over_crashes(tmp_path, durability):
    async with Cluster([], [], hosts=[Customer], local=str(tmp_path), durability=durability) as cluster:
        with pytest.raises(UnknownAgent, match="does not exist"):
            cluster[LOW]
        assert await cluster.call("customer/caller", Note(0, "call", LOW)) == 1
        epoch = await cluster.epoch()
        assert epoch.state(LOW)["notes"] == [0]
        for name in NAMES:
            await cluster.send(name, Note(1))
        await cluster.idle()
        assert {cluster.participant_of(name).id for name in NAMES} == {"p1", "p2"}
        await cluster.crash("p2")
        await (cluster.resume() if durability == "turn" else cluster.restore(epoch))
        await cluster.idle()
        assert {name: cluster[name].notes for name in NAMES} == {name: [1] for name in NAMES} | {LOW: [0, 1]}
        assert {cluster[name].starts for name in NAMES} == {1}


async def test_one_folder_keeps_its_agents(tmp_path):
    for number in (1, 2):
        async with Participant(hosts=[Customer], folder=tmp_path / "shop") as shop:
            assert await shop.call("customer/安", Note(number)) == number


class Needy(Agent):
    def __init__(self, name, database):
        super().__init__(name)


@pytest.mark.parametrize(
    ("hosts", "why"), [(Customer, "not a list"), (["customer"], "not an agent class"), ([Needy], "from its name alone")]
)
def test_unhostable_kinds_are_refused_immediately(tmp_path, hosts, why):
    with pytest.raises(ConfigError, match=why):
        Participant(hosts=hosts, folder=tmp_path)
