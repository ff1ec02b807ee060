"""The effect ledger of participants whose logs are in PostgreSQL: the conformance tests, and what only this one
promises.
"""

import asyncio
import itertools
import math

import psycopg
import pytest
from msgspec.structs import replace

from participant.effects.documents import cursor
from participant.effects.entries import Kind, Place, State, effect_token
from participant.effects.ledger import Claimed, Known
from participant.logs.inputs import process_message_ids
from participant.logs.parts import Extent, WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.ledgers import postgres_ledger
from participant.runtime.persistence.ledgers.view import LedgerView
from participant.runtime.persistence.postgres import database, step_rows
from protocol.errors import FencedError, ObjectCorrupt, Refused, StoreError, Unreachable
from protocol.outputs.output import FencingToken
from protocol.postgres.connection import Connection
from tests.conformance.effect_entries import FENCE, LATER, NEWER, entry
from tests.conformance.test_effect_backends import *  # noqa: F403 - all of its tests, with the `reopen` below
from tests.integration.fleet import Fleet
from tests.integration.in_process.agents.on_demand_rig import CHARGED, NAMES, Hosts, Note
from tests.integration.in_process.recovery import fork_rig as forks
from tests.integration.in_process.recovery.fork_rig import coordinator_that_knows_of_no_fork
from tests.integration.in_process.recovery.sync_counts import Disks, Work, syncs_for
from tests.integration.with_servers.database.log_rig import sql
from tests.support.waiting import until

__all__ = ["coordinator_that_knows_of_no_fork"]  # Imported fixtures.

BESIDE = FencingToken("p2", 1, 7)


@pytest.fixture(autouse=True)
def all_steps_are_short(monkeypatch):
    monkeypatch.setattr(postgres_ledger, "SHORT_STEP_SECONDS", math.inf)


@pytest.fixture
async def reopen(in_database):
    """Gives the backend of one more process."""
    logs = []

    async def make(fence=None, *, turns=False, identity="shop", **options):
        folder = in_database("p1" if fence is None else fence.participant)
        logs.append(Log(folder.home))
        logs[-1].has_turns = turns
        backend = postgres_ledger.PostgresEffects(folder, logs[-1], identity=lambda: identity, **options)
        backend.prepare()
        if fence is not None:
            await backend.open(fence)
        return backend

    yield make
    for log in logs:
        await log.close()


async def test_of_two_participants_one_gets_a_step_and_the_other_its_result(reopen):
    one = await reopen(FENCE)
    other = await reopen(BESIDE)
    steps = range(20)
    mine = asyncio.gather(*(one.claim(entry(step), FENCE) for step in steps))
    theirs = asyncio.gather(*(other.claim(entry(step, claim_id=b"two"), BESIDE) for step in steps))
    assert [{type(a), type(b)} for a, b in zip(await mine, await theirs, strict=True)] == [{Claimed, Known}] * 20
    await one.claim(entry(20), FENCE)
    await one.end(entry(20).token, FENCE, b"one", State.DONE, result=b"receipt")
    assert (await other.claim(entry(20, claim_id=b"two"), BESIDE)).entry.result == b"receipt"
    await one.close_turn([entry(20).token], 1, FENCE)
    await one.aclose()
    assert await other.prune(2, BESIDE) == 1, "also if the first one never comes back"


async def test_a_participant_that_has_missed_a_rollback_changes_nothing(reopen):
    old = await reopen(FENCE)
    await old.claim(entry(0), FENCE)
    new = await reopen(NEWER)
    await old.close_turn([entry(0).token], 1, FENCE)
    for attempt in (old.claim(entry(1), FENCE), old.take(entry(0).token, FENCE, b"one", before=b"one")):
        with pytest.raises(FencedError, match="incarnation 2 has begun"):
            await attempt
    assert await new.entries() == [entry(0)]
    stranger = await reopen(FencingToken("p3", 1, 1), identity="shop.other")
    assert await stranger.entries() == [], "another cluster of that name has its own steps and fence"


async def test_a_ledger_call_interrupted_by_a_local_rollback_fails_as_retryable(effects):
    await effects.claim(entry(), FENCE)
    await effects.open(FENCE)
    settling = asyncio.ensure_future(effects.settle(entry().token, FENCE, State.DONE))
    async with effects._reading:
        await asyncio.sleep(0)
        await effects.open(FencingToken("p1", 2, 3))
    with pytest.raises(Unreachable):
        await settling


async def test_writes_queued_in_the_log_during_a_rollback_do_not_stop_the_process(reopen):
    effects = await reopen(FENCE, turns=True)
    token = entry().token
    await effects.claim(entry(), FENCE)
    effects._log.hold()
    await effects.end(token, FENCE, b"one", State.DONE, result=b"mine")
    claiming = asyncio.ensure_future(effects.claim(entry(1), FENCE))
    await effects._log.log.begin(WriterId(2, 3))
    other = await reopen(NEWER)
    effects._log.release()
    with pytest.raises(Unreachable):
        await claiming
    assert (await other.entry(token)).result == b"mine"


async def claim_beside(effects, other_work):
    """Something else happens at the host while a claim is on its way to the server."""
    effects._log.hold()
    before = effects._log.next
    claiming = asyncio.ensure_future(effects.claim(entry(), FENCE))
    await until(lambda: effects._log.next > before)
    await other_work
    effects._log.release()
    assert await claiming == Claimed(entry())


@pytest.mark.parametrize("claimed", ["before the order", "beside the order", "before the incarnation has begun"])
@pytest.mark.parametrize("new_host", ["takes", "places", "releases"])
async def test_a_step_finishing_after_a_rollback_moved_its_agent_does_not_stop_the_process(reopen, claimed, new_host):
    """The old host claims a step around a rollback, and the new host takes, places or releases it.

    When the old host then records its result, it must see the database's entry, and keep a working log.
    """
    old = await reopen(FENCE, turns=True)
    token = entry().token
    entered = FencingToken("p1", 2, 3)
    old.follow(lambda: False)
    if claimed == "before the incarnation has begun":
        await old.open(entered)
        await old.claim(entry(), entered)
    else:
        old.follow(lambda: old._fence.incarnation == 1)
        if claimed == "before the order":
            await old.claim(entry(), FENCE)
            await old.open(entered)
        else:
            await claim_beside(old, old.open(entered))
    old.follow(lambda: True)
    new = await reopen(NEWER)
    if new_host == "takes":
        await new.take(token, NEWER, b"two", before=b"one")
    elif new_host == "places":
        await new.place(token, (Place("other", "buyer/main", b"turn", 1, "p2", 2, 5),), NEWER)
    else:
        await new.end(token, NEWER, b"one", State.RELEASED)
    ended = await old.end(token, entered, b"one", State.DONE, result=b"mine")
    await old._log.log.turns.wait_durable(old._log.log.turns.append(b"\x01"))
    assert ended.entry == await new.entry(token)
    assert isinstance(ended, Claimed) == (new_host == "places")


@pytest.mark.parametrize("closed", ["beside its claim", "before it is taken"])
async def test_a_forgotten_step_that_outlives_its_turn_does_not_stop_the_process(reopen, closed):
    one = await reopen(FENCE, turns=True)
    other = await reopen(BESIDE)
    token = entry().token
    if closed == "beside its claim":
        await claim_beside(one, one.close_turn([token], 1, FENCE))
    else:
        await one.claim(entry(claim_id=b"earlier"), FENCE)
        await one.close_turn([token], 1, FENCE)
        await one.take(token, FENCE, b"one", before=b"earlier")
    assert await other.prune(2, BESIDE) == 1
    with pytest.raises(Refused):
        await one.end(token, FENCE, b"one", State.DONE)
    await one._log.log.turns.wait_durable(one._log.log.turns.append(b"\x01"))


@pytest.mark.parametrize("short", [True, False])
async def test_a_result_that_conflicts_with_another_participants_settlement_is_never_used(reopen, monkeypatch, short):
    one = await reopen(FENCE, turns=True)
    other = await reopen(BESIDE)
    log = one._log.log
    token = entry().token
    await one.claim(entry(), FENCE)
    await other.settle(token, BESIDE, State.DONE, result=b"theirs")
    if short:
        await one.end(token, FENCE, b"one", State.DONE, result=b"mine")
        with pytest.raises(StoreError, match=f"step {token} was settled"):
            await log.turns.wait_durable(log.turns.append(b"\x01"))
        assert (await reopen(LATER))._log.log.turns.extent == Extent()
    else:
        monkeypatch.setattr(postgres_ledger, "SHORT_STEP_SECONDS", 0)
        assert (await one.end(token, FENCE, b"one", State.DONE, result=b"mine")).entry.result == b"theirs"
    assert (await other.entry(token)).result == b"theirs"


@pytest.mark.parametrize("offset", [0, 4])
async def test_lost_response_does_not_make_a_known_step_look_new(reopen, monkeypatch, offset):
    effects = await reopen(FENCE)
    attempt = database.Database._attempt
    turn = itertools.count(offset)

    def cut(*arguments):
        rows = attempt(*arguments)
        if next(turn) % 5 == 0:
            raise psycopg.OperationalError("cut")
        return rows

    monkeypatch.setattr(database.Database, "_attempt", cut)
    for new_entry in map(entry, range(4)):
        assert await effects.claim(new_entry, FENCE) == Claimed(new_entry)
        ended = await effects.end(new_entry.token, FENCE, b"one", State.DONE)
        assert isinstance(ended, Claimed)
        assert await effects.claim(replace(new_entry, claim_id=b"two"), FENCE) == Known(ended.entry)


async def test_after_lost_commits_unknown_steps_are_in_doubt_everywhere_until_that_is_settled(reopen, log_url):
    one = await reopen(FENCE)
    other = await reopen(BESIDE)
    await other.claim(entry(0), BESIDE)
    await other.end(entry(0).token, BESIDE, b"one", State.RELEASED)
    one.is_a_copy()
    [(gap,)] = sql(log_url, "SELECT gap FROM cleancut_ledgers")
    for ledger_entry in (entry(0), entry(1)):
        assert gap in (await other.claim(ledger_entry, BESIDE)).doubt
    assert isinstance(await other.claim(entry(2, kind=Kind.QUESTION), BESIDE), Claimed)
    await other.settle(entry(0).token, BESIDE, State.RELEASED)
    other.is_a_copy()
    assert isinstance(await other.claim(entry(0), BESIDE), Claimed)
    await reopen(settled=[gap])
    assert isinstance(await other.claim(entry(3), BESIDE), Claimed)


async def test_a_reopened_log_has_the_reported_number_of_durable_changes(effects, reopen):
    await effects.claim(entry(), FENCE)
    log = (await reopen())._log.log
    await log.open()
    assert log.effects.extent.next - 1 == effects.durable_in_folder > 0


async def test_the_postgres_ledger_covers_no_other_ledger(reopen, log_url):
    one = await reopen()
    other = await reopen(BESIDE)
    assert other.covers(one.ledger_name)
    sql(log_url, "DELETE FROM cleancut_ledgers")
    empty = await reopen()
    empty.came_late()
    assert not any(map(empty.covers, (one.ledger_name, "shared", "p1/00ff", "p1@0")))
    assert all(map(empty.covers, ("none", "p2@0")))


async def test_searches_go_page_by_page(effects, monkeypatch):
    monkeypatch.setattr(step_rows, "PAGE_ROWS", 3)
    entries = [replace(entry(n), key=b"k" * (n % 2), agent=f"buyer/{n % 3}", claimed_at=n // 4) for n in range(20)]
    await asyncio.gather(*(effects.claim(ledger_entry, FENCE) for ledger_entry in entries))
    for epoch in (1, 2):
        await effects.close_turn([ledger_entry.token for ledger_entry in entries[epoch::3]], epoch, FENCE)
    rows = effects.archived_view()
    whole = LedgerView({ledger_entry.token: ledger_entry for ledger_entry in await effects.entries()})
    assert len(whole.recent) == 20
    for before, agent in ((None, ""), (cursor(entries[13]), ""), (None, "buyer/1")):
        assert rows.newest_steps(before, agent, 5) == whole.newest_steps(before, agent, 5) != []
    assert rows.steps_after(2, 50) == whole.steps_after(2, 50)
    assert rows.first_closed({entry().message_id}, 9) == 1
    assert len(await effects.perhaps_undone(FENCE, closed_from=2, of="buyer/0".__ne__)) == 6
    assert rows.newest_steps(None, "\0\ud800", 5) == []
    assert await effects.entry("\0\ud800") is None


async def test_step_reads_no_other_rows_even_with_stale_planner_statistics(effects):
    async def rows_read_by_a_step(number):
        counted = "SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relid = 'cleancut_steps'::regclass"
        await effects.claim(entry(number), FENCE)
        await effects.end(entry(number).token, FENCE, b"one", State.DONE)
        await effects.close_turn([entry(number).token], 1, FENCE)
        await effects.aclose()
        effects._database.run("SELECT pg_stat_force_next_flush()")
        return effects._database.run(counted)[0][0]

    effects._database.run("ALTER TABLE cleancut_steps SET (autovacuum_enabled = off)")
    before = [await rows_read_by_a_step(number) for number in range(8)][-1]
    effects._rows().add(map(entry, range(100, 600)), lambda _: False)
    assert 0 < await rows_read_by_a_step(8) - before < 10


async def test_a_damaged_row_is_reported(effects, log_url):
    await effects.claim(entry(), FENCE)
    sql(log_url, "UPDATE cleancut_steps SET data = data || 'x'")
    with pytest.raises(ObjectCorrupt, match="cleancut_steps"):
        await effects.entry(entry().token)


@pytest.mark.parametrize("steps", [0, 1, 5])
async def test_a_call_sends_one_statement_and_one_more_for_each_step(log_url, tmp_path, monkeypatch, steps):
    commits = []
    execute = Connection.execute

    def counted(*arguments):
        commits.append(Disks.rounds)
        return execute(*arguments)

    monkeypatch.setattr(Connection, "execute", counted)
    monkeypatch.setattr(Disks, "__init__", lambda self, init=Disks.__init__: (init(self), commits.clear())[0])
    assert await syncs_for(Work(steps), tmp_path, monkeypatch, log=log_url) == steps + 1
    assert commits == list(range(1, steps + 2))
    assert Disks.steps == list(range(1, steps + 1)), "each begins after the commit of its claim"


async def test_the_server_plans_the_commits_of_steps_only_at_first_also_on_a_new_connection(effects):
    for first in (0, 20):
        effects._database._connection.close()
        for new_entry in map(entry, range(first, first + 20)):
            await effects.claim(new_entry, FENCE)
        plans = "SELECT custom_plans, generic_plans FROM pg_prepared_statements WHERE starts_with(name, 'cleancut_')"
        assert effects._database.run(plans) == [(5, 15)]


@pytest.mark.parametrize("server_has", ["forgotten it", "it already"])
async def test_a_commit_counts_once_where_a_pooler_keeps_no_prepared_statement(effects, server_has):
    server = effects._database
    await effects.claim(entry(0), FENCE)
    [(before,)] = server.run("SELECT commits FROM cleancut_logs")
    if server_has == "forgotten it":
        server.run("DEALLOCATE ALL")
    else:
        server._connection._prepared.clear()
    for ledger_entry in (entry(1), entry(2)):
        assert await effects.claim(ledger_entry, FENCE) == Claimed(ledger_entry)
    assert server.run("SELECT commits FROM cleancut_logs") == [(before + 2,)]


async def test_a_commit_that_fails_after_it_has_sent_its_rows_confirms_no_claim(effects, log_url):
    await effects.claim(entry(0), FENCE)
    sql(
        log_url,
        "ALTER TABLE cleancut_steps ADD FOREIGN KEY (agent) REFERENCES cleancut_logs INITIALLY DEFERRED NOT VALID",
    )
    with pytest.raises(StoreError, match="violates foreign key"):
        await effects.claim(entry(1), FENCE)


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_shards_go_to_any_host_and_their_steps_are_known_there(log_url, tmp_path, durability):
    CHARGED.clear()
    async with Hosts("memory", tmp_path) as world:
        world.durability = durability
        first = await world.host("a", log=log_url)
        for name in NAMES:
            await first.ingest(name, Note(1, "keyed"))
        await first.wait_idle()
        second = await world.host("b", log=log_url)
        assert await world.balanced() == {"a": 512, "b": 512}
        await world.leave("a")
        assert await world.balanced() == {"b": 1024}
        for name in NAMES:
            await second.ingest(name, Note(2, "keyed"))
        await world.have({name: [1, 2] for name in NAMES})
        assert list(CHARGED.values()) == [1] * len(NAMES)


async def test_a_fork_in_dry_run_takes_the_results_of_the_original(log_url, tmp_path, reopen):
    teller = forks.Teller("main")
    original = await reopen(FENCE, identity="original")
    async with Fleet("memory", tmp_path, store=forks.fork_store()) as fleet:
        fork = await fleet.join("f1", teller, sinks=[forks.UntouchedSink("receipts")], log=log_url)
        await fork.wait_member()
        _, message = itertools.islice(process_message_ids(fork._boot_id), 2)
        token = effect_token("original", "teller/main", message, Kind.STEP, "charge", 0)
        await original.claim(replace(entry(), token=token, key=b""), FENCE)
        await original.end(token, FENCE, b"one", State.DONE, result=b"\x09")
        for cents in (5, 9):
            await fork.ingest("teller/main", forks.Charge(cents))
        await until(lambda: (teller.refused, teller.charged) == (1, 9))
    assert teller.calls == []
    assert sql(log_url, "SELECT ledger, closed_after FROM cleancut_steps") == [("original", -1)]
