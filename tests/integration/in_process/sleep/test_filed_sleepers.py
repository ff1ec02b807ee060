"""Many sleeping agents have their records in files.

What that saves is counted, and all that knows sleepers finds them there.
"""

import gc
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from cleancut.streams import MemorySource
from participant import Participant
from participant.runtime.base import clock
from participant.runtime.cluster.operators.agent_list import list_agents
from participant.runtime.persistence.epochs import writer
from protocol.control.operator_requests import ListAgents
from protocol.epochs import layers
from protocol.epochs.digests import pack_key
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import stored_view
from protocol.errors import UnknownAgent
from protocol.limits import SLEEPERS_FILED_AT
from protocol.offline.reader import EpochReader, read_outline
from protocol.offline.sources import SavedPosition, positions_in
from protocol.offline.verify import verify_epoch
from tests.integration.in_process.sleep import damaged_packs, test_sleep
from tests.integration.in_process.sleep.sleeping_guests import ANN, BOB, Do, Guest, crowd, filed
from tests.integration.in_process.snapshots import test_scrub
from tests.integration.in_process.snapshots.scrub_rig import damage, next_is_whole, scrub
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _each_sleeper_is_filed(request, monkeypatch):
    if "many" not in request.node.name:
        monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=1, page_bytes=600))


test_timers = test_sleep.test_sleep_and_timers_continue_over_restarts
test_store_away = test_sleep.test_during_a_store_outage_messages_wait_visibly_and_other_agents_work
test_reply_by_token = test_sleep.test_a_token_gets_its_reply_from_a_sleeping_agent
test_forgetting = test_sleep.test_an_operator_forgets_an_agent_whatever_it_does
test_moves = test_sleep.test_sleepers_move_with_their_shards_and_migrate_when_they_wake
test_damaged_state = test_scrub.test_damaged_sleeping_agent_is_reported_and_its_neighbour_stays_asleep


def files_of(inn, epoch):
    sleepers = EpochReader.open(inn.store, epoch.number).snapshot("p1").sleepers
    return sleepers.files if sleepers else ()


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_restart_with_many_sleeping_agents_costs_the_same_as_with_few(durability, tmp_path, monkeypatch):
    count = 12 * SLEEPERS_FILED_AT
    decoded = []
    decode = layers._record.decode
    async with Participant(hosts=[Guest], folder=tmp_path, durability=durability, idle_after=0.01) as host:
        await host.call(ANN, Do("remind"))
        await until(lambda: host.statistics()["agents_asleep"])
        await crowd(host, ANN, count - 1)
        await host.leave(timeout=600)
    monkeypatch.setattr(layers, "_record", SimpleNamespace(decode=lambda data: decoded.append(1) or decode(data)))
    async with Participant(hosts=[Guest], folder=tmp_path, durability=durability) as host:
        assert await host.call("guest/77", Do("b")) == ["remind", "b"]
        driver = host._running()
        page = await list_agents(driver.core, driver.scheduler, driver.sleepers, ListAgents(after="guest/768", limit=3))
        assert [row["agent"] for row in page["agents"]] == ["guest/769", "guest/77", "guest/770"]
        assert host.statistics()["agents_asleep"] == count - 1
        assert host.statistics()["agents_filed"] == count - 1
        await host.leave(timeout=600)
    capturer = driver.epoch_writer.capturer
    reader = EpochReader.open(driver.waker._store, driver.core.machine.newest_epoch)
    shown = reader.document("guest/78")
    assert shown["fields"]["did"] == ["remind"]
    assert len(shown["timers"]) == 1
    with pytest.raises(UnknownAgent):
        reader.state("guest/nobody")
    assert len(decoded) < 200, f"only samples of the {count} records"
    assert capturer._base.table.size < 5000
    assert driver.statistics()["capture_new_bytes"] < 10_000
    assert held_by(driver.sleepers.asleep, capturer._base.table) < 200_000, "their records have 5 MB"


async def test_positions_are_found_without_reading_many_other_sleepers(tmp_path, monkeypatch):
    source = MemorySource("orders", [0], route=lambda _: (ANN, Do("a")))
    async with Participant(hosts=[Guest], sources=[source], folder=tmp_path, idle_after=0.01) as host:
        await until(lambda: host.statistics()["agents_asleep"] == 2)
        await crowd(host, ANN, SLEEPERS_FILED_AT)
        driver = host._running()
        await host.leave(timeout=600)
    store = driver.waker._store
    outline = read_outline(store, driver.core.machine.newest_epoch)
    decoded = []
    decode = layers._record.decode
    monkeypatch.setattr(layers, "_record", SimpleNamespace(decode=lambda data: decoded.append(1) or decode(data)))
    assert positions_in(store, outline).sources == [SavedPosition("orders", "0", "0", 1)]
    assert len(decoded) < 20


def held_by(*roots):
    """Bytes of all data that can be reached from these."""
    seen = set()
    todo = list(roots)
    size = 0
    while todo:
        each = todo.pop()
        if id(each) not in seen and not isinstance(each, type) and not hasattr(each, "__globals__"):
            seen.add(id(each))
            size += sys.getsizeof(each)
            todo += gc.get_referents(each)
    return size


async def test_a_leaving_host_files_its_idle_agents_and_their_timers_continue_in_the_next_process(
    tmp_path, monkeypatch
):
    def ten_hours_old(self):
        begin(self)
        self._origin -= 36_000 * 10**9

    begin = clock.LoopClock.__init__
    monkeypatch.setattr(clock.LoopClock, "__init__", ten_hours_old)
    async with Participant(hosts=[Guest], folder=tmp_path) as host:
        monkeypatch.setattr(clock.LoopClock, "__init__", begin)
        await host.call(ANN, Do("remind"))
        await host.call(BOB, Do("a"), token="t")
        driver = host._running()
        due = driver.core.roster.get(ANN).timers[0][0] + driver.core.clock._origin
        await host.leave()
    async with Participant(hosts=[Guest], folder=tmp_path) as host:
        await until(lambda: host.statistics()["agents_filed"] == 2)
        driver = host._running()
        assert driver.sleepers.asleep.filed.next_due() + driver.core.clock._origin == pytest.approx(due, abs=3600e9)
        await host.wait_idle()
        assert (found := await driver.replies._find("t")).get("agent") == BOB, found
        await host.leave()
    async with Participant(hosts=[Guest], folder=tmp_path, idle_after=None) as host:
        await until(lambda: {agent.id for agent in host.agents} == {ANN, BOB})
        assert await host.call(BOB, Do("b")) == ["a", "b"]


async def test_an_idle_host_requests_the_epoch_that_frees_the_filed_records(inn):
    await inn.do(ANN, "a")
    await inn.night()
    await inn.advance(20)
    await until(lambda: not inn.host._running().epoch_writer.capturer._base.table.get(ANN).data)
    assert inn.statistics()["agents_filed"] == 1


async def test_the_name_of_a_forgotten_agent_leaves_the_files(inn):
    await inn.do(ANN, "a")
    await inn.do(BOB, "a")
    await filed(inn, 2)
    await inn.host.forget_agent(ANN)
    await inn.restart(epoch=True)
    for _ in range(3):
        await inn.epoch()
        await inn.host._running().sleepers.file_all()
    (ref,) = files_of(inn, await inn.epoch())
    file = stored_view(ChunkReader(inn.store), ref).file
    assert file.firsts == [BOB]
    assert [*file.keys(0)] == [BOB]


async def test_a_damaged_file_is_rewritten_from_the_local_copy(inn):
    await inn.do(ANN, "a")
    (ref,) = files_of(inn, await filed(inn, 1))
    damage(inn.store, pack_key(ref.chunks[0].pack))
    findings = verify_epoch(inn.store, (await inn.epoch()).number, None).findings
    assert [finding.key for finding in findings] == [pack_key(ref.chunks[0].pack)]
    await scrub(inn)
    assert await next_is_whole(inn)
    await inn.restart(epoch=True)
    assert await inn.call(ANN, Do("b")) == ["a", "b"]


async def test_a_restore_names_a_filed_agent_whose_state_is_damaged(inn):
    await inn.do(ANN, "a")
    await inn.do(BOB, "fragile")
    await filed(inn, 2)
    damaged_packs.damage(inn.store, b"fragile")
    await inn.restart(epoch=True)
    await until(lambda: [alert.agent for alert in inn.host._running().waker.alerts()] == [BOB])


async def test_an_agent_that_wakes_from_a_file_writes_only_what_it_changes(inn):
    await inn.do(ANN, "a")
    before = EpochReader.open(inn.store, (await filed(inn, 1)).number).agent_snapshot(ANN)
    await inn.do(ANN, "b")
    after = EpochReader.open(inn.store, (await inn.epoch()).number).agent_snapshot(ANN)
    assert [old.name for old, new in zip(before.fields, after.fields, strict=True) if old == new] == ["start"]
