"""Agents on demand fall asleep, wake, and are forgotten, with both durabilities."""

import asyncio
import weakref

import pytest

from participant import Agent, CallFailed, Participant, handler, migration
from protocol.control.operator_requests import Page, agents_page
from protocol.errors import ConfigError, LocalProtocolError, Refused, UnknownAgent
from tests.integration.in_process.agents.on_demand_rig import Hosts
from tests.integration.in_process.sleep.sleeping_guests import ANN, BOB, Do, Guest, Inn
from tests.support.waiting import until


async def test_an_idle_agent_asks_for_an_epoch_leaves_memory_and_comes_back_as_it_was(inn):
    await inn.do(ANN, "a")
    await inn.do(BOB, "fail")
    ann = weakref.ref(inn[ANN])
    await inn.advance(119)
    assert inn.awake() == {ANN, BOB}
    await inn.advance(35)
    await until(inn.coordinator.ledger.epochs.newest_committed)
    await inn.advance(70)
    assert inn.awake() == {BOB}, "a dead letter stays visible"
    assert ann() is None, "a dead letter stays visible"
    assert (await inn.epoch()).state(ANN)["did"] == inn[ANN].did == ["a"]
    await inn.do(ANN, "b", "a")
    assert inn[ANN].did == ["a", "b", "a"]
    assert dict(inn[ANN].counts) == {"a": 2, "b": 1}
    assert inn[ANN].opened == "sleep"


async def test_heartbeats_inspect_only_agents_needing_attention_even_after_a_restart(inn):
    await asyncio.gather(*(inn.send(f"guest/{number}", Do("a")) for number in range(30)))
    await inn.do(ANN, "fail")
    await inn.do(BOB, "ask")
    for _ in range(2):
        driver = inn.host._running()
        beat = driver.coordinators.heartbeat_message()
        assert beat.questions == 1
        assert ANN in str(beat.alerts)
        assert {host.id for host in driver.scheduler.needing_attention()} == {ANN, BOB}
        await inn.restart()


async def test_sleep_and_timers_continue_over_restarts(inn):
    await inn.do(ANN, "remind")
    await inn.do(BOB, "a")
    await inn.night()
    await inn.restart(epoch=True)
    assert inn.awake() == set()
    await inn.do(BOB, "b")
    await inn.restart()
    await inn.advance(700)
    assert inn[ANN].did == ["remind"]
    assert inn[BOB].did == ["a", "b"]
    await inn.advance(310)  # a log counts real time, so the night may come again
    assert inn[ANN].did == ["remind", "due"]


@pytest.mark.parametrize("then", ["continues", "restarts", "restarts from an epoch"])
async def test_during_a_store_outage_messages_wait_visibly_and_other_agents_work(inn, then):
    await inn.do(ANN, "remind")
    await inn.night()
    inn.store.away = True
    await inn.do(ANN, "b")
    await inn.do(BOB, "x")
    (alert,) = inn.host._running().alerts.collect().listed
    assert alert.kind == "cannot-wake"
    assert alert.agent == ANN
    assert "the store is unavailable" in alert.detail
    assert inn[BOB].did == ["x"]
    epoch = None if then == "restarts" else await inn.epoch()
    await inn.do(ANN, "c")
    inn.store.away = False
    assert epoch is None or (epoch.state(ANN)["did"], epoch.mailbox(ANN)) == (["remind"], [Do("b")])
    if then != "continues":
        await inn.restart()
    await inn.advance(1001)
    assert (await inn.epoch()).state(ANN)["did"] == ["remind", "b", "c", "due"]
    assert inn.host._running().alerts.collect().listed == ()
    assert inn.host.statistics()["mailbox_bytes"] == 0


async def test_a_token_gets_its_reply_from_a_sleeping_agent(inn):
    assert await inn.call(ANN, Do("a"), token="t") == ["a"]
    await inn.night()
    assert (await inn.host._running().replies._find("t"))["agent"] == ANN
    assert inn.awake() == set()
    assert await inn.call(ANN, Do("a"), token="t") == ["a"]


@pytest.mark.parametrize("restart", [False, True])
async def test_a_forgotten_agent_replies_and_emits_but_its_own_messages_do_not_recreate_it(inn, restart):
    await inn.do(ANN, "remind", "forget fail")
    await inn.epoch()
    old = inn[ANN]
    assert await inn.call(ANN, Do("remind self emit forget"), token="t") == ["remind", "remind self emit forget"]
    with pytest.raises(LocalProtocolError):
        old.counts["late"] = 1
    if restart:
        await inn.restart()
    await inn.advance(2000)
    with pytest.raises(CallFailed):
        await inn.call(ANN, Do("remind self emit forget"), token="t")
    assert (await inn.epoch()).agents() == ()
    assert len(inn.sink.outputs) == 1
    assert inn.host.dead_letters == ()
    await inn.do(ANN, "new")
    assert inn[ANN].did == ["new"]
    assert inn[ANN].start != old.start


@pytest.mark.parametrize("behind", [(), ("b", "emit forget", "c")])
async def test_outputs_and_later_messages_survive_a_forgotten_agent_and_a_crash(inn, behind):
    await inn.do(ANN, "a", "emit forget", *behind)
    await inn.restart()
    await inn.do(ANN, "d")
    assert (await inn.epoch()).state(ANN)["did"] == [*behind[-1:], "d"]
    await until(lambda: len(inn.sink.outputs) == 1 + bool(behind))


@pytest.mark.parametrize("state", ["asleep", "waking", "asking", "calling", "called"])
async def test_an_operator_forgets_an_agent_whatever_it_does(inn, state):
    agent = BOB if state == "called" else ANN
    await inn.do(agent, "remind")
    await inn.night()
    inn.store.away = state == "waking"
    if state != "asleep":
        await inn.do(ANN, "call" if "call" in state else "ask", "behind")
    decided = await inn.host.forget_agent(agent)
    assert decided.count == 1
    assert decided.durable is True
    inn.store.away = False
    await inn.idle()
    if state == "calling":
        await inn.host.answer(inn.host.questions()[0].token, True)
    if state == "called":
        assert "it was forgotten" in inn.host.dead_letters[0].reason
    await inn.idle()
    assert inn.host.statistics()["mailbox_bytes"] == 0
    assert len(inn.host.questions()) == 0
    await inn.restart()
    await inn.advance(2000)
    assert agent not in (await inn.epoch()).agents()
    with pytest.raises(UnknownAgent):
        inn[agent]


async def test_a_declared_agent_neither_sleeps_nor_is_forgotten():
    async with Inn(Guest("bob"), hosts=[Guest]) as inn:
        await inn.night()
        assert inn.awake() == {BOB}
        await inn.do(BOB, "forget")
        assert "only agents of hosts=" in inn.host.dead_letters[0].reason
        with pytest.raises(Refused, match="on demand"):
            await inn.host.forget_agent(BOB)


class Own(Agent, kind="own"):
    serializer = "cloudpickle"
    count = 0

    def capture(self):
        return {"count": self.count}

    def restore(self, state):
        self.count = state["count"]

    @handler(blocking=True)
    def on_do(self, ctx, do: Do) -> int:
        self.count += 1
        if do.what == "forget":
            ctx.forget()
        return self.count


async def test_an_agent_that_pickles_its_own_state_and_blocks_sleeps_and_forgets_too():
    async with Inn(hosts=[Own]) as inn:
        assert await inn.call("own/a", Do("a")) == 1
        await inn.night()
        assert inn.awake() == set()
        assert [await inn.call("own/a", Do(what)) for what in ("forget", "a")] == [2, 1]


async def test_an_epoch_with_more_records_than_a_restore_reads_fails(monkeypatch):
    monkeypatch.setattr("participant.snapshots.objects.SNAPSHOT_OBJECT_BYTES_MAX", 1000)
    async with Inn(hosts=[Guest]) as inn:
        await inn.do(ANN, "a")
        await inn.do(BOB, "a")
        with pytest.raises(Refused, match="could not be restored"):
            await inn.epoch()


def test_page_over_several_hosts_ends_at_the_first_host_with_more_rows():
    def page(names, more):
        return Page([{"agent": name, "participant": "p"} for name in names], more)

    merged = agents_page([page("ac", more=True), page("be", more=False)], 10)
    assert [row["agent"] for row in merged["agents"]] == ["a", "b", "c"]
    assert merged["after"] == "c"


class Loud(Guest, kind="guest", state_version=2):
    @staticmethod
    @migration(1)
    def _shout(state):
        return {**state, "did": [what.upper() for what in state["did"]]}


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_sleepers_move_with_their_shards_and_migrate_when_they_wake(tmp_path, durability):
    names = [f"guest/{number}" for number in range(12)]
    async with Hosts("memory", tmp_path) as world:
        world.durability = durability
        old = await world.host("a", hosts=[Guest], idle_after="20ms")
        await asyncio.gather(*(old.ingest(name, Do("a")) for name in names))
        await until(lambda: old.statistics()["agents_asleep"] == 12)
        new = await world.host("b", hosts=[Loud], idle_after=60)
        await world.balanced()
        await until(lambda: 0 < new.statistics()["agents_asleep"] == 12 - old.statistics()["agents_asleep"])
        await world.leave("a")
        await until(lambda: new.statistics()["agents_asleep"] == 12)
        assert await asyncio.gather(*(new.call(name, Do("b")) for name in names)) == [["A", "b"]] * 12


def test_idle_after_is_a_duration(tmp_path):
    def read(given):
        return Participant(hosts=[Guest], folder=tmp_path, idle_after=given).config.idle_after

    assert [read(duration) for duration in (0.5, "30", "10m", None, "never")] == [0.5, 30, 600, None, None]
    for wrong in (0, -1, "soon", True):
        with pytest.raises(ConfigError, match="idle_after"):
            read(wrong)
