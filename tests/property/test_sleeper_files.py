"""Sleeper files against a dict: whatever is filed, superseded, forgotten, merged and moved, each reader finds the same
agents.
"""

import os
import random
from functools import partial

import msgspec
import pytest

from coordinator.leader.collector_jobs import Delete, ListStore, Mark
from coordinator.retention import Retention
from coordinator.runtime.collector.work import StoreWork
from participant.runtime.base.scratch import ScratchFile
from participant.snapshots.agents import state_bytes_of
from participant.snapshots.capture import Capturer
from participant.snapshots.filed import SleeperIndex
from participant.snapshots.packing import ChunkWriter, EncodingLimits, run_to_completion
from participant.snapshots.sleepers import first_timer
from participant.state.fields import CutClock
from protocol.epochs.digests import pack_key, snapshot_key
from protocol.epochs.documents import agent_refs
from protocol.epochs.manifest import AgentSnapshot, FieldRef
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import SleeperFile, tombstone
from protocol.epochs.stored import read_snapshot
from protocol.epochs.walk import Seen, walk_snapshot
from protocol.errors import ObjectCorrupt
from protocol.shards import Shards
from protocol.storage import MemoryStore

ALL = Shards.all_of(["a", "b"])


class Host:
    """A capturer whose agents all sleep, and the dict that says what it has."""

    def __init__(self, page_bytes=700):
        self.capturer = Capturer(CutClock(), EncodingLimits(page_bytes=page_bytes, piece_bytes=200))
        self.store = MemoryStore("c")
        self.epoch = 0
        self.agents = {}
        self.waiting = {}

    @property
    def filed(self):
        return self.capturer.filed

    def keep(self, packs):
        for pack in filter(None, packs):
            self.store.put(pack.key, pack.data)

    def write(self, dues):
        """New state for these agents, in one pack."""
        writer = ChunkWriter()
        chunks = {agent: writer.put(os.urandom(100), {}) for agent in dues}
        writer.finish_pack()
        self.keep(writer.ready)
        for agent, due in dues.items():
            field = FieldRef(name="x", shape="value", segments=((chunks[agent].ref(),),))
            record = AgentSnapshot(id=agent, fields=(field,), timers_at=due)
            self.filed.take(agent)
            self.capturer.adopt(record)
            self.agents[agent] = self.waiting[agent] = record

    def forget(self, agent):
        self.capturer.remove(agent)
        self.agents.pop(agent, None)
        self.waiting.pop(agent, None)
        if agent in self.filed.superseded:
            self.waiting[agent] = tombstone(agent)

    def file(self):
        if self.waiting:
            self.capturer.file([*self.waiting.values()], ScratchFile)
        self.waiting = {}
        self.filed.tombstones = 0

    def merge(self, *, purge=False):
        views = self.filed.begin_merge(purge=purge)
        return self.filed.merge(views, ScratchFile, self.capturer.limits.page_bytes) if views else iter(())

    def commit(self):
        self.epoch += 1
        frozen = self.capturer.freeze(self.epoch, [], now=0)
        self.keep(frozen.slices())
        self.keep(frozen.channel_slices([]))
        head = frozen.head(cluster="c", participant="p", incarnation=1, session=1, topology=1, outgoing=(), channels=())
        objects = run_to_completion(frozen.objects(msgspec.structs.replace(head, shards=ALL)))
        for name, data in objects.new.items():
            self.store.put(snapshot_key(name), data)
        self.capturer.committed(self.epoch)
        return objects.name

    def collect(self, *snapshots, thorough=False):
        work = StoreWork(self.store)
        job = Mark(
            listed=run_to_completion(work.steps(ListStore())).sizes,
            through=0,
            kept={},
            started_at={},
            retired=frozenset(),
            uncommitted=frozenset(),
            snapshots=snapshots,
            unfinished=False,
            thorough=thorough,
            rules=Retention(),
        )
        garbage = run_to_completion(work.steps(job))
        for collector_job in (Delete(tuple(garbage.sizes)), *garbage.repacks):
            run_to_completion(work.steps(collector_job))
        return garbage

    def read_all(self, name):
        """The agents of a snapshot. All their chunks must be there."""
        agents = read_snapshot(self.store, name).agents
        reader = ChunkReader(self.store)
        assert all(reader.read(ref) for agent in agents for ref in agent_refs(agent))
        return {agent.id: agent for agent in agents}


@pytest.mark.parametrize("seed", range(3))
def test_host_store_walks_and_collector_agree_with_a_dict(seed):
    chance = random.Random(seed)
    host = Host()
    names = [f"{kind}/{number}" for kind in "ab" for number in range(25)]
    merges = []
    kept = {}
    walked = Seen()
    yielded = set()
    for _ in range(200):
        draw = chance.random()
        if draw < 0.3:
            host.write(
                {kept_epoch: chance.choice((None, 0, chance.randrange(99))) for kept_epoch in chance.sample(names, 4)}
            )
        elif draw < 0.45:
            host.forget(chance.choice(names))
        elif draw < 0.65:
            host.file()
            merges.append(steps := host.merge(purge=chance.random() < 0.1))
            next(steps, None)
        elif draw < 0.8 and merges:
            list(merges.pop(chance.randrange(len(merges))))
        elif draw < 0.83:
            gone = Shards.around(chance.sample(names, 5))
            for agent in (*host.filed.drop(gone), *(other_name for other_name in names if other_name in gone)):
                host.forget(agent)
        else:
            name = host.commit()
            kept = {**dict([*kept.items()][-2:]), name: dict(host.agents)}
            assert read_snapshot(host.store, name).state_bytes == sum(map(state_bytes_of, host.agents.values()))
            for kept_epoch in chance.sample(sorted(kept), len(kept)):
                found = {named.chunk for named in walk_snapshot(host.store, kept_epoch) if named.agent}
                assert found == {ref for agent in kept[kept_epoch].values() for ref in agent_refs(agent)}
                yielded |= {named.chunk for named in walk_snapshot(host.store, kept_epoch, seen=walked)}
                assert found <= yielded
            if chance.random() < 0.3:
                host.collect(*kept, thorough=chance.random() < 0.5)
                walked = Seen()
            assert {kept_epoch: host.read_all(kept_epoch) for kept_epoch in kept} == kept
        filed = sorted(host.agents.keys() - host.waiting.keys())
        start = chance.choice(names)
        assert len(host.filed) == len(filed)
        assert [*host.filed.after(start)] == [filed_id for filed_id in filed if filed_id > start]
        assert host.filed.get(start) == (host.agents[start] if start in filed else None)
    host.file()
    for now in range(99):
        due = {agent_entry for agent_entry, record in host.agents.items() if first_timer(record) == now}
        while host.filed.next_due() is not None and host.filed.next_due() <= now:
            for agent in host.filed.take_due(now):
                due.remove(host.filed.take(agent).id)
        assert not due


def test_a_restore_changes_clock_ledgers_and_shards_without_writing_a_record():
    host = Host()
    host.write({f"a/{number}": 1000 + number for number in range(40)})
    host.file()
    half = ALL.first("a", 512)
    stored = read_snapshot(host.store, host.commit(), sleepers=False).sleepers
    taker = Host()
    taker.store = host.store
    taker.epoch = 5
    taker.capturer.filed = SleeperIndex.copy_of(stored, half, host.store, ScratchFile)
    taker.filed.restored(-300, lambda _: False)
    taker.filed.add_ledger("lost", ALL)
    expected = {
        agent: msgspec.structs.replace(record, timers_at=record.timers_at - 300, ledgers=("lost",))
        for agent, record in host.agents.items()
        if agent in half
    }
    packs = {*host.store.list("packs/")}
    assert taker.read_all(taker.commit()) == expected
    assert {*host.store.list("packs/")} == packs
    assert len(taker.filed) == len(expected)
    assert taker.filed.next_due() == 700
    assert taker.filed.needs_purge
    list(taker.merge(purge=True))
    assert taker.read_all(taker.commit()) == expected
    taker.filed.restored(0, "lost".__eq__)
    assert {record.ledgers for record in taker.filed.records()} == {()}


def test_the_collector_reads_records_only_to_repack_and_keeps_what_they_name(monkeypatch):
    host = Host(page_bytes=10_000)
    pages = []
    names = [f"a/{number}" for number in range(300)]
    host.write(dict.fromkeys(names))
    host.file()
    (pack,) = {pack_key(ref.pack) for agent in host.agents.values() for ref in agent_refs(agent)}
    records = SleeperFile.records
    monkeypatch.setattr(SleeperFile, "records", lambda self, page: pages.append(page) or records(self, page))
    assert host.collect(host.commit()).repacks == ()
    assert pages == []
    host.write(dict.fromkeys(names[30:]))
    host.file()
    list(host.merge(purge=True))
    name = host.commit()
    size = host.store.size(pack)
    host.collect(name)
    assert host.store.size(pack) < size / 8
    assert host.read_all(name) == host.agents


def test_a_thorough_collection_erases_a_forgotten_agent_whose_record_is_still_filed():
    host = Host()
    host.write({"a/stays": None, "a/goes": None})
    host.file()
    (ref,) = agent_refs(host.agents["a/goes"])
    host.forget("a/goes")
    name = host.commit()
    host.collect(name, thorough=True)
    assert ref.digest not in ChunkReader(host.store).pack(ref.pack)
    assert [*host.read_all(name)] == ["a/stays"]


def test_each_damaged_byte_of_a_local_copy_is_noticed_or_harmless():
    host = Host()
    host.write({"a/1": 5, "a/2": None})
    host.file()
    file = host.filed.views[0].file
    whole = file.read(0, file.size)

    def content(data):
        copy = SleeperFile(lambda start, end: data[start:end], file.directory, len(data), "copy")
        return copy.keys(0), copy.records(0), copy.packs(), copy.summary()

    noticed = 0
    for at in range(len(whole)):
        try:
            assert content(whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1 :]) == content(whole)
        except ObjectCorrupt:
            noticed += 1
    assert noticed > 0.9 * len(whole)


@pytest.mark.parametrize("how", ["plain", "encrypted", "no folder"])
def test_a_scratch_file_gives_its_bytes_back_and_leaves_nothing(how, tmp_path, caplog):
    scratch = ScratchFile(tmp_path / "gone" if how == "no folder" else tmp_path, encrypted=how == "encrypted")
    chance = random.Random(1)
    whole = b""
    for number in range(60):
        whole += (data := b"secret %d " % number * chance.randrange(1000))
        scratch.append(data)
        start, end = sorted(map(partial(chance.randrange, 0), [len(whole) + 1] * 2))
        assert scratch.read(start, end) == whole[start:end]
    assert scratch.read(0, len(whole) + 9) == whole
    assert [*tmp_path.iterdir()] == []
    assert caplog.text.count("stays in memory") == (how == "no folder")
    if how != "no folder":
        assert (b"secret" in os.pread(scratch._descriptor, 1 << 20, 0)) == (how == "plain")
        assert len(scratch._buffer) < len(whole) / 4
