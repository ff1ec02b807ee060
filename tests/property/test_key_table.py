"""The key table behaves like a dict through epochs, compaction, handovers and restores."""

import random
from itertools import count

import msgspec
import pytest
from blake3 import blake3

from participant.logs.inputs import token_message_id
from participant.runtime.base.scratch import ScratchFile
from participant.snapshots.keys import retention
from participant.snapshots.keys.compaction import Compactor, due_for_merge
from participant.snapshots.keys.loading import KeyLoader, Share
from participant.snapshots.keys.saving import SavedKeys
from participant.snapshots.keys.table import KeyTable
from participant.snapshots.packing import ChunkWriter, EncodingLimits, run_to_completion
from protocol.calls import Answer, encode
from protocol.epochs import key_runs
from protocol.epochs.key_runs import NO_DIGEST, Header, owner_of
from protocol.epochs.layers import decode_token_refs
from protocol.epochs.manifest import AgentSnapshot, LocalSnapshot
from protocol.epochs.packs import ChunkReader
from protocol.errors import ObjectCorrupt
from protocol.shards import NO_SHARDS, Shards
from protocol.storage import MemoryStore

AGENTS = [f"till/{number}" for number in range(6)]
ANN, BOB = AGENTS[:2]
DIGEST = b"d" * 16
LIMITS = EncodingLimits(reply_block_bytes=600)


def key(number):
    return token_message_id(blake3(b"%d" % number).digest(16))


class Host:
    """A table, and the little that its driver does."""

    def __init__(self, store=None, agents=AGENTS):
        self.store = MemoryStore("test") if store is None else store
        self.shards = Shards.around(agents)
        self.table = KeyTable()

    def read(self, ref):
        return ChunkReader(self.store).read(ref)

    def call(self, number, agent=ANN, value=b"reply"):
        self.table.add(key(number), agent, DIGEST)
        self.answer(number, agent, value)

    def answer(self, number, agent, value):
        self.table.set_reply(key(number), agent, encode(Answer(key(number), value=value)))

    def reply(self, number, agent=ANN):
        location = self.table.reply(key(number), owner_of(agent))
        return location and location.decode(location.block.local() or self.read(location.block.ref))[1].value

    def upload(self, writer):
        writer.finish_pack()
        for pack in writer.ready:
            self.store.put(pack.key, pack.data)

    def epoch(self, now=1, *, cut=None, commit=True):
        saved = SavedKeys((cut or self.table.cut()).freeze(now), ScratchFile)
        writer = ChunkWriter(LIMITS)
        run_to_completion(saved.write(writer, set()))
        if not commit:
            return None
        self.upload(writer)
        refs = tuple(ref for record in saved.records() for ref in decode_token_refs(record, ""))
        saved.committed(LIMITS)
        self.table.settle()
        return self.snapshot(refs)

    def snapshot(self, refs):
        numbers = dict.fromkeys(("incarnation", "session", "epoch", "topology"), 1)
        empty = dict.fromkeys(("agents", "outgoing", "incoming"), ())
        return LocalSnapshot(cluster="test", participant="p", input_tokens=refs, shards=self.shards, **numbers, **empty)

    def loader(self, snapshot, share=None):
        share = share or Share((), self.shards, is_own=True)
        return KeyLoader(snapshot, share, ChunkReader(self.store), ScratchFile, LIMITS)

    def drive(self, steps):
        """Serve a compaction's reads, and yield after each of its steps."""
        block = None
        while True:
            try:
                block = steps.send(block and self.read(block.ref))
            except StopIteration:
                return
            yield

    def merging(self):
        while segments := due_for_merge(self.table.settle()):
            yield from self.drive(Compactor(self.table, ScratchFile, LIMITS).merge(segments))

    def sweeping(self, keeps=None, **options):
        yield from self.drive(Compactor(self.table, ScratchFile, LIMITS).sweep(self.table.settle(), keeps, **options))

    def expire(self, cutoff, displacing):
        runs = [segment.run for segment in self.table.settle()]
        run_to_completion(self.sweeping(run_to_completion(retention.by_age_and_count(runs, cutoff, displacing))))

    def stored_values(self):
        blocks = key_runs.reply_blocks(self.epoch().input_tokens, self.read)
        return [answer.value for ref in blocks for _, answer in key_runs.decode_block(self.read(ref), "")]


def move(agent, source, target):
    shards = Shards.around([agent])
    target.table.adopt(target.loader(source.epoch(), Share((), shards, is_own=False)).load())
    source.table.release(shards)
    source.shards -= shards
    target.shards |= shards


@pytest.mark.thorough(but=["0", "1", "2"])
@pytest.mark.parametrize("seed", range(12))
def test_it_matches_a_dict_while_compaction_runs_between_all_other_operations(seed):
    generator = random.Random(seed)
    first = Host()
    second = Host(first.store, ())
    background = {first: iter(()), second: iter(())}
    calls = {agent: {} for agent in AGENTS}
    values = (b"%d" % number * generator.choice((1, 60)) for number in count(1000))
    for number in range(400):
        agent = generator.choice(AGENTS)
        host, other = (first, second) if agent in first.shards else (second, first)
        replies = calls[agent]
        old = generator.choice([*replies] or [None])
        action = generator.choice(["call"] * 6 + ["epoch"] * 4 + ["remove", "answer", "forget", "move", "restart"])
        if action == "call" or old is None:
            host.call(number, agent, replies.setdefault(number, next(values)))
        elif action == "epoch":
            host.epoch(commit=generator.random() < 0.8)
        elif action == "remove":
            host.table.remove_reply(key(old), agent)
            replies[old] = None
        elif action == "answer":
            replies[old] = next(values)
            host.answer(old, agent, replies[old])
        elif action == "forget":
            host.table.forget(agent)
            replies.update(dict.fromkeys(replies))
        elif action == "move":
            move(agent, host, other)
            host, other = other, host
        else:
            host.table = host.loader(host.epoch()).load()
            background[host] = iter(())
        if next(background[host], "finished"):
            background[host] = host.sweeping() if generator.random() < seed / 24 else host.merging()
        for call, reply in replies.items():
            assert host.table.digest(key(call)) == DIGEST
            assert host.reply(call, agent) == reply
            assert other.reply(call, agent) is None


def test_runs_stay_few_and_every_key_is_found_on_every_page():
    host = Host()
    for number in range(3000):
        host.table.add(key(number), ANN, DIGEST)
        if number % 30 == 29:
            host.epoch()
            run_to_completion(host.merging())
    assert len(host.table.segments) < 10
    table = host.loader(host.epoch()).load()
    assert [number for number in range(3500) if table.digest(key(number))] == [*range(3000)]


def test_a_cut_includes_replies_but_not_keys_added_between_cut_and_freeze():
    host = Host()
    host.table.add(key(1), ANN, DIGEST)
    cut = host.table.cut()
    host.table.add(key(2), ANN, DIGEST)
    host.answer(1, ANN, b"in time")
    host.table = host.loader(host.epoch(cut=cut)).load()
    assert host.reply(1) == b"in time"
    assert host.table.digest(key(2)) is None


def test_a_sweep_erases_a_forgotten_agents_replies_but_not_its_keys_or_its_successors_replies():
    host = Host()
    for number in range(8):
        host.call(number, BOB if number else ANN, b"bob" if number else b"secret")
    host.epoch()
    host.table.forget(ANN)
    host.call(9, ANN, b"new")
    run_to_completion(host.sweeping())
    assert set(host.stored_values()) == {b"bob", b"new"}
    assert host.table.digest(key(0)) == DIGEST


def test_a_thorough_sweep_erases_a_departed_agents_replies_from_a_shared_block():
    host = Host()
    for number in range(8):
        host.call(number, BOB if number else ANN, b"bob" if number else b"secret")
    target = Host(host.store, ())
    move(ANN, host, target)
    assert target.table.count == 1
    run_to_completion(host.sweeping())
    assert b"secret" in host.stored_values(), "a handover does not rewrite a block that is mostly in use"
    run_to_completion(host.sweeping(thorough=True))
    assert set(host.stored_values()) == {b"bob"}


def test_a_former_hosts_deletion_does_not_hide_the_replies_of_a_recreated_agent():
    former = Host(agents=(ANN, BOB))
    current = Host(former.store, ())
    former.call(1)
    former.epoch()
    former.table.forget(ANN)
    former.call(2, BOB)
    move(ANN, former, current)
    current.call(3, ANN, b"new")
    move(BOB, former, current)
    current.table = current.loader(current.epoch()).load()
    assert current.reply(1) is None
    assert current.reply(3) == b"new"


def test_a_late_reply_is_kept_for_the_full_time():
    host = Host()
    host.call(1)
    host.table.add(key(2), ANN, DIGEST)
    host.epoch(now=99)
    host.answer(2, ANN, b"late")
    host.epoch(now=100)
    run_to_completion(host.sweeping(retention.by_age(100)))
    assert host.table.digest(key(1)) is None
    assert host.table.digest(key(2)) == DIGEST
    assert host.stored_values() == [b"late"]


def test_by_default_the_newest_keys_and_each_agents_newest_replies_outlast_the_lifetime(monkeypatch):
    monkeypatch.setattr(retention, "REPLIES_MAX", 16)
    host = Host()
    host.call(0, BOB)
    for number in range(1, 101):
        host.call(number)
        host.epoch(now=number)
    host.expire(cutoff=91, displacing=60)
    assert [number for number in range(101) if host.table.digest(key(number))] == [0, *range(41, 101)]
    assert [number for number in range(101) if host.reply(number)] == [*range(59, 101)]
    assert host.reply(0, BOB) == b"reply"


@pytest.mark.thorough(but=["0", "1"])
@pytest.mark.parametrize("seed", range(8))
def test_an_old_key_expires_exactly_when_enough_have_followed_it_whatever_the_restarts_and_moves(seed):
    generator = random.Random(seed)
    displacing = 20
    hosts = [Host()]
    hosts.append(Host(hosts[0].store, ()))
    inputs = {}
    followers = {}
    for number in range(200):
        agent = generator.choice(AGENTS)
        host, other = hosts if agent in hosts[0].shards else hosts[::-1]
        forwarded = generator.random() < 0.7
        for old, (old_agent, old_forwarded) in inputs.items():
            followers[old] += old_agent in host.shards and old_forwarded == forwarded
        inputs[number] = agent, forwarded
        followers[number] = 0
        host.table.add(key(number), agent, DIGEST, forwarded=forwarded)
        host.table.remove_reply(key(number), agent)  # replaces the row
        host.epoch()
        run_to_completion(host.merging())
        action = generator.choice(["none", "none", "restart", "move", "expire"])
        if action == "restart":
            host.table = host.loader(host.epoch()).load()
        elif action == "move":
            # The host is replaced, so that it keeps no copy of the departed keys.
            snapshot = host.epoch()
            move(agent, host, other)
            host.table = KeyTable()
            host.table.adopt(host.loader(snapshot, Share((), host.shards, is_own=False)).load())
        elif action == "expire":
            host.expire(cutoff=2, displacing=displacing)
            expected = [old for old in inputs if inputs[old][0] in host.shards and followers[old] < displacing]
            assert [old for old in inputs if host.table.digest(key(old))] == expected


def test_a_key_that_returns_from_a_busy_host_lasts_as_long_as_the_copy_that_stayed():
    quiet = Host(agents=[ANN])
    busy = Host(quiet.store, [BOB])
    quiet.table.add(key(0), ANN, DIGEST)
    move(ANN, quiet, busy)
    busy.call(1, BOB)
    move(ANN, busy, quiet)
    quiet.epoch()
    run_to_completion(quiet.drive(Compactor(quiet.table, ScratchFile, LIMITS).merge(quiet.table.settle())))
    quiet.expire(cutoff=2, displacing=1)
    assert quiet.table.digest(key(0)) == DIGEST


def test_replies_follow_agents_that_swap_names():
    host = Host(agents=())
    host.call(1, ANN, b"first")
    host.call(2, BOB, b"second")
    share = Share((ANN, BOB), NO_SHARDS, is_own=True, renames={ANN: BOB, BOB: ANN})
    host.table = host.loader(host.epoch(), share).load()
    assert host.reply(1, BOB) == b"first"
    assert host.reply(2, ANN) == b"second"
    assert host.reply(1, ANN) is None
    assert host.table.digest(key(1)) == NO_DIGEST


def test_keys_and_replies_of_older_formats_are_converted_and_follow_their_agents():
    host = Host()
    writer = ChunkWriter()
    hashed = b"\x01" * 16
    keys = writer.put(encode([(hashed, DIGEST), (key(1), DIGEST)]), {})
    replies = writer.put(encode([Answer(key(1), value=b"old")]), {})
    host.upload(writer)
    loader = host.loader(host.snapshot((keys.ref(),)))
    assert not loader.has_runs
    missing = msgspec.structs.replace(replies.ref(), pack=keys.digest)
    records = [AgentSnapshot(id=BOB, replies=(missing,)), AgentSnapshot(id=ANN, replies=(replies.ref(),))]
    host.table = loader.convert(records, now=5)
    assert len(loader.unreadable) == 1
    target = Host(host.store, ())
    move(ANN, host, target)
    assert target.table.digest(token_message_id(hashed)) == target.table.digest(key(1)) == DIGEST
    assert target.reply(1) == b"old"


def test_a_damaged_local_copy_is_an_error_instead_of_an_unknown_key():
    host = Host()
    host.call(1)
    host.epoch()
    host.table.segments[0].run._scratch._buffer[12] ^= 1
    with pytest.raises(ObjectCorrupt, match="checksum mismatch"):
        host.table.digest(key(1))


@pytest.mark.parametrize("header", [b"", b"\x81", encode(Header(index=5)), encode(Header(index=1))])
def test_a_malformed_table_is_reported_as_corrupt(header):
    host = Host()
    writer = ChunkWriter()
    chunks = [writer.put(data, {}) for data in (header, b"not a whole row")]
    host.upload(writer)
    with pytest.raises(ObjectCorrupt, match="idempotency keys"):
        host.loader(host.snapshot(tuple(chunk.ref() for chunk in chunks))).load()


def test_a_direct_key_keeps_its_count_of_later_keys_when_moved_and_a_forwarded_key_has_none():
    old = Host()
    old.call(0)
    old.table.add(key(1), ANN, DIGEST, forwarded=True)
    assert [old.table.direct_followers(key(number)) for number in range(3)] == [0, None, None]
    old.epoch()
    for number in range(10, 15):
        old.call(number)
    new = Host(old.store)
    new.table.adopt(new.loader(old.epoch()).load())
    new.call(20)
    assert [new.table.direct_followers(key(number)) for number in range(3)] == [6, None, None]


@pytest.mark.parametrize("filtered_pages", [0, 3, 100])
def test_the_lookup_filter_hides_no_key_and_saves_reads_up_to_its_limit(monkeypatch, filtered_pages):
    monkeypatch.setattr("participant.snapshots.keys.runs._FINGERPRINTED_PAGES_MAX", filtered_pages)
    same_prefix = [key(0)[:8] + key(number)[8:] for number in range(1, 150)]
    messages = [*map(key, range(500)), *same_prefix]
    host = Host()
    for message in messages:
        host.table.add(message, ANN, DIGEST)
    table = host.loader(host.epoch()).load()
    assert set(map(table.digest, messages)) == {DIGEST}

    reads = []
    read = ScratchFile.read
    monkeypatch.setattr(ScratchFile, "read", lambda *arguments: reads.append(1) or read(*arguments))
    assert not any(table.digest(key(number)) for number in range(1000, 2000))
    assert len(reads) in {0: range(950, 1001), 3: range(500, 900), 100: range(10)}[filtered_pages]
