"""Idempotency keys and their replies last for a stated time, and old ones cost neither memory nor a slower wake."""

import asyncio
import random

import msgspec
import pytest

from participant import Agent, CallFailed, Participant, handler, value
from participant.runtime.api.ingress import input_compaction, input_gate, input_log, input_receipts
from participant.runtime.lifecycle.wiring import Wiring
from participant.runtime.persistence.epochs import key_upkeep
from protocol.calls import PENDING
from protocol.epochs.digests import pack_key
from protocol.epochs.packs import ChunkReader
from protocol.errors import ConfigError, ObjectCorrupt, Refused
from protocol.offline.verify import verify_epoch
from tests.integration.in_process.sleep.sleeping_guests import AwayStore, Inn
from tests.integration.in_process.snapshots.scrub_rig import scrub
from tests.support.waiting import keys_compacted, until

ANN = "account/ann"
DAY = 86_400
LARGE = 100_000
"""A reply of this size is not kept in memory."""


class Pay(msgspec.Struct, frozen=True):
    padding: int = 0


class Account(Agent, kind="account"):
    payments = value(int, default=0)

    @handler
    def on_pay(self, ctx, pay: Pay) -> tuple[int, bytes]:
        self.payments += 1
        return self.payments, random.Random(self.payments).randbytes(pay.padding)


async def pay(caller, token, padding=0, agent=ANN):
    return (await caller.call(agent, Pay(padding), token=token))[0]


@pytest.fixture(autouse=True)
def _only_the_table_remembers(monkeypatch):
    monkeypatch.setattr(input_receipts, "RECENT_RECEIPTS", 1)


@pytest.fixture(params=["epoch", "turn"])
async def bank(request, tmp_path):
    async with Inn(hosts=[Account], local=str(tmp_path), durability=request.param, store=AwayStore("test")) as cluster:
        yield cluster


async def compacted(bank):
    await bank.epoch()
    await keys_compacted(bank.host._running().key_upkeep)
    return await bank.epoch()


async def test_keys_leave_memory_and_survive_merges_a_crash_and_a_rollback(bank):
    for number in range(6):
        await pay(bank, f"t{number}", LARGE * (number % 2))
        saved = await compacted(bank)
    assert bank.statistics()["inputs_tokens"] == 1
    with pytest.raises(Refused, match="already used with another"):
        await pay(bank, "t0", 1)
    await pay(bank, "t6")
    for recover in (bank.restart, lambda: bank.restore(saved)):
        await recover()
        assert [await pay(bank, f"t{number}", LARGE * (number % 2)) for number in range(7)] == [*range(1, 8)]
    assert await pay(bank, "new") == 8
    assert verify_epoch(bank.store, saved.number, None).ok


async def test_neither_a_restart_nor_a_wake_reads_old_replies(bank, monkeypatch):
    await pay(bank, "old", LARGE)
    await bank.night()
    turn_log = bank.host._running().turn_log
    await until(lambda: turn_log is None or turn_log.base_epoch)
    sizes = []
    read = ChunkReader.read
    monkeypatch.setattr(ChunkReader, "read", lambda self, ref: sizes.append(ref.bytes) or read(self, ref))
    await bank.restart()
    assert await pay(bank, "new") == 2
    assert 0 < sum(sizes) < 2000
    assert (await bank.host._running().replies._find("old"))["agent"] == ANN
    assert await pay(bank, "old", LARGE) == 1
    assert sum(sizes) > LARGE


async def test_an_old_reply_waits_for_an_unavailable_store(bank):
    await pay(bank, "old", LARGE)
    await bank.epoch()
    bank.store.away = True
    taken = await bank.host.ingest(ANN, Pay(LARGE), token="old")
    assert taken.duplicate
    assert (await bank.host._running().replies.wait(ANN, taken.id, 0)).state == PENDING
    bank.store.away = False
    assert await pay(bank, "old", LARGE) == 1


async def test_a_lost_reply_fails_its_call_without_repeating_it_and_later_epochs_are_intact(bank):
    await pay(bank, "old", LARGE)
    await bank.epoch()
    (block,) = (block for segment in bank.host._running().machine.inputs.settle() for block in segment.run.blocks)
    bank.store.delete(pack_key(block.ref.pack))
    with pytest.raises(CallFailed, match="stored reply is damaged"):
        await pay(bank, "old", LARGE)
    await scrub(bank)
    assert verify_epoch(bank.store, (await compacted(bank)).number, None).ok
    await bank.restart()
    with pytest.raises(CallFailed, match="stored reply is damaged"):
        await pay(bank, "old", LARGE)
    assert await pay(bank, "new") == 2


@pytest.mark.parametrize(("misreads", "cached"), [(3, False), (100, True)])
async def test_a_reply_in_a_suspect_pack_survives_if_a_reread_or_the_cache_has_it(bank, monkeypatch, misreads, cached):
    await pay(bank, "old", LARGE)
    await bank.epoch()
    if cached:
        await pay(bank, "old", LARGE)
    driver = bank.host._running()
    (block,) = (block for segment in driver.machine.inputs.settle() for block in segment.run.blocks)
    errors = [ObjectCorrupt("get", pack_key(block.ref.pack), "misread")] * misreads
    read = ChunkReader.read

    def misread(reader, ref):
        if ref == block.ref and errors:
            raise errors.pop()
        return read(reader, ref)

    with monkeypatch.context() as patch:
        patch.setattr(ChunkReader, "read", misread)
        driver.epoch_writer.capturer.avoid(block.ref.pack, [])
        driver.key_upkeep.compact_if_due()
        await keys_compacted(driver.key_upkeep)
    assert [agent for agent, _ in (await bank.epoch())._reader.replies("p1")] == [ANN]
    await bank.restart()
    assert await pay(bank, "old", LARGE) == 1


@pytest.mark.parametrize("crash", [False, True])
async def test_a_forgotten_agents_replies_leave_the_epochs_and_its_keys_stay(bank, crash):
    await asyncio.gather(pay(bank, "ann's"), pay(bank, "bob's", LARGE, "account/bob"))
    await bank.epoch()
    await bank.host.forget_agent(ANN)
    if crash:
        await bank.restart()
        await bank.host._running().key_upkeep.purge()
    assert [agent for agent, _ in (await compacted(bank))._reader.replies("p1")] == ["account/bob"]
    with pytest.raises(CallFailed, match="no reply is kept"):
        await pay(bank, "ann's")


async def test_a_call_with_the_token_of_plain_input_has_no_reply_and_pays_nothing(bank):
    await bank.client.ingest(ANN, Pay(), token="plain")
    with pytest.raises(CallFailed, match="not sent as a call"):
        await pay(bank, "plain")
    assert await pay(bank, "next") == 2


async def test_keys_and_replies_move_with_their_shards(world):
    agents = [f"account/{number}" for number in range(8)]
    first = await world.host("a", hosts=[Account])
    await asyncio.gather(*(pay(first, agent, LARGE, agent) for agent in agents))
    second = await world.host("b", hosts=[Account])
    await world.balanced()
    # Count keys, not rows: a key has two if an epoch was cut between its call and its reply.
    keys = [(await first.ingest(agent, Pay(LARGE), token=agent)).id for agent in agents]
    arrived = [*filter(second._running().machine.inputs.digest, keys)]
    assert 0 < len(arrived) < len(agents)
    await world.leave("a")
    await world.balanced()
    assert [await pay(second, agent, LARGE, agent) for agent in agents] == [1] * len(agents)


@pytest.mark.parametrize(("setting", "days"), [(None, 7), ("2d", 2), (30 * DAY, 30)])
async def test_a_key_lasts_for_its_lifetime_across_restarts(tmp_path, monkeypatch, setting, days):
    async def run_at(seconds, *tokens):
        """Return whether each token is a duplicate, once the table has been swept."""
        monkeypatch.setattr(Wiring, "_wall_seconds", lambda _: 1_000 * DAY + seconds)
        monkeypatch.setattr(key_upkeep.KeyClock, "latest", lambda _: 1_000 * DAY + seconds)
        async with Participant(hosts=[Account], folder=tmp_path, keep_tokens=setting) as host:
            await host.wait_quiet()
            await host._running().input.log._receipts.drop_recovered()
            host._running().key_upkeep.compact_if_due()
            await keys_compacted(host._running().key_upkeep)
            return [(await host.ingest(ANN, Pay(), token=token)).duplicate for token in tokens]

    assert await run_at(0, "old") == [False]
    assert await run_at(1, "newest") == [False]
    assert await run_at(days * DAY, "old") == [True]
    assert await run_at(days * DAY + 2, "newest") == [setting is None], "by default the newest keys stay longer"


async def wait_log_based_on(host, epoch):
    turn_log = host._running().turn_log
    await until(lambda: turn_log is None or turn_log.base_epoch >= epoch)


async def sweep(host):
    upkeep = host._running().key_upkeep
    await keys_compacted(upkeep)
    upkeep._next_expiry = 0
    upkeep.compact_if_due()
    await keys_compacted(upkeep)


@pytest.fixture
def _all_keys_are_old(monkeypatch):
    monkeypatch.setattr(key_upkeep.KeyClock, "latest", lambda _: 1)
    monkeypatch.setattr(key_upkeep, "KEYS_DISPLACING", 3)


@pytest.mark.usefixtures("_all_keys_are_old")
async def test_old_keys_level_off_across_frequent_restarts_but_outlast_their_logged_input(bank, monkeypatch):
    messages = []
    for number in range(5):
        messages.append((await bank.host.ingest(ANN, Pay(), token=f"t{number}")).id)
        await wait_log_based_on(bank.host, (await bank.epoch()).number)
        await bank.restart()
    table = bank.host._running().machine.inputs
    await bank.epoch()
    await sweep(bank.host)
    assert all(map(table.digest, messages))
    monkeypatch.setattr(input_log.InputLog, "record_count", 0)
    await sweep(bank.host)
    assert [*filter(table.digest, messages)] == messages[-3:]


@pytest.mark.usefixtures("_all_keys_are_old")
@pytest.mark.parametrize("crash", [False, True])
async def test_forwarded_input_does_not_displace_a_hosts_own_old_keys(tmp_path, monkeypatch, crash):
    monkeypatch.setattr(input_log.InputLog, "record_count", 0)
    async with Inn(Account("ann"), Account("bob"), local=str(tmp_path), durability="turn") as bank:
        assert bank.awake() == {ANN}
        own = await bank.host.ingest(ANN, Pay(), token="own")
        await bank.epoch()
        forwarded = []
        for batch in ("a", "bcd"):
            forwarded += [(await bank.participants["p2"].ingest(ANN, Pay(), token=token)).id for token in batch]
            await bank.idle()
            if crash:
                await bank.restart()
            await wait_log_based_on(bank.host, (await bank.epoch()).number)
        await sweep(bank.host)
        table = bank.host._running().machine.inputs
        assert [*filter(table.digest, [own.id, *forwarded])] == [own.id, *forwarded[1:]]


async def test_keys_of_forgotten_agents_move_with_their_empty_shards(world):
    first = await world.host("a", hosts=[Account])
    await pay(first, "t")
    await first.forget_agent(ANN)
    second = await world.host("b", hosts=[Account])
    await world.leave("a")
    await world.balanced()
    assert (await second.ingest(ANN, Pay(), token="t")).duplicate


@pytest.mark.usefixtures("_all_keys_are_old")
async def test_a_returning_host_recognizes_a_key_that_another_host_has_expired(world, monkeypatch):
    monkeypatch.setattr(input_compaction, "LONG_BYTES", 0)
    monkeypatch.setattr(input_compaction, "_COMPACTION_INTERVAL_BYTES", 0)
    monkeypatch.setattr(input_log.InputLog, "record_count", 0)
    first = await world.host("a", hosts=[Account])
    original = await first.ingest(ANN, Pay(), token="old")
    await pay(first, "newer")
    second = await world.host("b", hosts=[Account])
    await world.balanced()
    await world.leave("a")
    await world.balanced()
    for number in range(4):
        await pay(second, f"t{number}")
    await wait_log_based_on(second, await world.coordinator.epoch())
    await sweep(second)
    assert second._running().machine.inputs.digest(original.id) is None

    returned = await world.host("a", hosts=[Account])
    assert (await returned.ingest(ANN, Pay(), token="old")).duplicate
    await world.leave("b")
    await world.balanced()
    assert await pay(returned, "last") == 7


@pytest.mark.parametrize("days", [365, -365])
async def test_neither_a_step_of_the_clock_nor_its_correction_expires_a_key(tmp_path, monkeypatch, days):
    monkeypatch.setattr(key_upkeep, "KEYS_DISPLACING", 0)
    monkeypatch.setattr(input_log.InputLog, "record_count", 0)
    step = 0
    monkeypatch.setattr(Wiring, "_wall_seconds", lambda _: (1_000 + step) * DAY)
    async with Inn(hosts=[Account], local=str(tmp_path)) as bank:
        messages = []
        for number, step in enumerate((0, days, 0)):
            messages.append((await bank.host.ingest(ANN, Pay(), token=f"t{number}")).id)
            await bank.epoch()
            await sweep(bank.host)
            assert all(map(bank.host._running().machine.inputs.digest, messages)), step


@pytest.mark.parametrize("setting", [0, "10ms", "soon", -1])
def test_an_invalid_lifetime_is_refused(tmp_path, setting):
    with pytest.raises(ConfigError, match="keep_tokens"):
        Participant(hosts=[Account], folder=tmp_path, keep_tokens=setting)


async def test_a_key_that_could_expire_before_its_receipt_does_not_replace_it(bank, monkeypatch):
    monkeypatch.setattr(input_gate, "KEYS_DISPLACING", input_gate.TOKENS_KEPT + 1)
    messages = []
    for token in "abc":
        messages.append((await bank.host.ingest(ANN, Pay(), token=token)).id)
        await bank.epoch()
    gate = bank.host._running().input
    assert [gate._replaces_receipt(message) for message in messages] == [False, True, True]
