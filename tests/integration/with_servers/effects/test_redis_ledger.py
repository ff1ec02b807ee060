"""The conformance tests of effect ledgers, with the ledger in a real Redis server."""

import secrets

import pytest
import redis

from participant.agents.steps.erasure import erased
from participant.effects.entries import State
from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects
from tests.conformance.effect_entries import FENCE, NEWER, entry
from tests.conformance.test_effect_backends import *  # noqa: F403 - all of its tests, with the `reopen` below
from tests.integration.in_process.agents.on_demand_rig import CHARGED, NAMES, Hosts, Note
from tests.support.servers.redis_server import RedisServer
from tests.support.waiting import until


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
async def reopen(server):
    """Gives the backend; again: as another process would see it."""
    made = []
    cluster = f"shop-{secrets.token_hex(4)}"

    async def make():
        made.append(RedisEffects(server.url, cluster=cluster))
        return made[-1]

    yield make
    for backend in made:
        await backend.aclose()


@pytest.fixture
def client(server):
    with redis.Redis.from_url(server.url) as made:
        yield made


def calls(client, *commands):
    counted = client.info("commandstats")
    return sum(counted.get(f"cmdstat_{command}", {}).get("calls", 0) for command in commands)


async def steps(effects, agents):
    """One step of each agent. Those with an even number are closed, in the epoch of that number."""
    for number, agent in enumerate(agents):
        made = entry(number)
        made.agent = agent
        await effects.claim(made, FENCE)
        if number % 2 == 0:
            await effects.close_turn([made.token], number, FENCE)


async def test_a_step_takes_two_requests_and_keeps_what_others_have_written_meanwhile(effects, reopen, client):
    other = await reopen()
    token = entry().token
    await other.open(FENCE)
    client.config_resetstat()
    await effects.claim(entry(), FENCE)
    await other.close_turn([token], 7, FENCE)
    assert (await effects.end(token, FENCE, b"one", State.DONE)).entry.closed_after == 7
    assert calls(client, "evalsha") == 3
    await effects.claim(entry(1), FENCE)
    await other.take(entry(1).token, FENCE, b"two", before=b"one")
    assert (await effects.end(entry(1).token, FENCE, b"one", State.DONE)).entry.state is State.CLAIMED


async def test_only_the_steps_of_some_agents_and_of_late_epochs_are_read(effects, client):
    await steps(effects, ["a/1", "a/1", "a/2", "a/2", "a/1"])
    client.config_resetstat()
    assert [ledger_entry.ordinal for ledger_entry in await effects.perhaps_undone(FENCE, of="a/1".__eq__)] == [1]
    assert calls(client, "hgetall") == 1
    assert calls(client, "zrange") == 0
    assert [ledger_entry.ordinal for ledger_entry in await effects.perhaps_undone(FENCE, closed_from=2)] == [1, 2, 3, 4]


async def test_the_steps_of_an_older_build_are_found_and_get_into_the_index(effects, client):
    await steps(effects, ["a/1"] * 4)
    index = f"{effects._keys[3]}:not"
    assert client.delete(index) == 1
    client.sadd(index, entry(0).token)
    assert [ledger_entry.ordinal for ledger_entry in await effects.perhaps_undone(FENCE)] == [1, 3]
    assert client.smembers(index) == {entry(1).token.encode(), entry(3).token.encode()}


async def test_the_ledger_is_notified_of_a_rollback_once_unless_it_goes_further_back(effects, client):
    await steps(effects, ["a/1"] * 5)
    await effects.reopen(4, NEWER)
    client.config_resetstat()
    await effects.reopen(4, NEWER)
    assert calls(client, "zrangebyscore") == 0
    await effects.reopen(2, NEWER)
    assert [ledger_entry.ordinal for ledger_entry in await effects.loose()] == [1, 2, 3, 4]


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_join_and_a_leave_read_no_finished_steps(server, client, tmp_path, durability):
    """Every agent finishes a keyed step, and then moves to a new host.

    Redis's statistics show that the move does not load those records. A repeated key must still find its record, and
    charge nothing.
    """
    CHARGED.clear()
    client.flushall()
    async with Hosts("memory", tmp_path) as world:
        world.durability = durability
        first = await world.host("a", effects=server.url)
        for name in NAMES:
            await first.ingest(name, Note(1, "keyed"))
        await first.wait_idle()
        await until(lambda: not client.keys("*:closed:not"))
        await world.coordinator.epoch()
        client.config_resetstat()
        second = await world.host("b", effects=server.url)
        await world.balanced()
        await world.leave("a")
        await world.balanced()
        await until(lambda: second._driver.steps.tokens.loading is None or second._driver.steps.tokens.loading.done())
        assert calls(client, "hgetall") < len(NAMES) / 2
        for name in NAMES:
            await second.ingest(name, Note(2, "keyed"))
        await world.have({name: [1, 2] for name in NAMES})
        assert list(CHARGED.values()) == [1] * len(NAMES)


async def test_an_erased_step_loses_its_result_and_stays_claimed_and_closed(effects):
    token = entry().token
    await effects.claim(entry(), FENCE)
    await effects.end(token, FENCE, b"one", State.DONE, result=b"\xa7private")
    await effects.close_turn([token], 7, FENCE)
    await effects.redact([token, entry(1).token], erased, FENCE)
    stored = (await effects.claim(entry(), FENCE)).entry
    assert stored.ended is True
    assert stored.result == b""
    assert stored.shown == "(erased)"
    assert stored.closed_after == 7


async def test_an_old_record_whose_state_is_mapped_can_be_changed(reopen, client):
    effects = await reopen()
    await effects.open(FENCE)
    token = entry().token
    await effects.claim(entry(), FENCE)
    await effects.end(token, FENCE, b"one", State.RESULT_LOST, reason="it was done, and its result is too large")
    client.hset(effects._keys[4] + token, "state", "failed")  # as release 0.8.0 has stored it
    assert (await effects.entry(token)).state is State.RESULT_LOST
    await effects.redact([token], erased, FENCE)
    after = await effects.entry(token)
    assert (after.state, after.shown) == (State.RESULT_LOST, "(erased)")
