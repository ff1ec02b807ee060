"""The two durable effect ledgers under what happens to them: kills, restarts, servers that forget, damage."""

import errno
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from participant import Agent, Context
from participant.effects.backend import MemoryEffects
from participant.effects.documents import cursor
from participant.effects.entries import Kind, State
from participant.effects.ledger import Claimed, Known
from participant.logs.segment import CorruptLog
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.log_files import LogPoisoned
from participant.runtime.persistence.ledgers.local_ledger import LocalEffects
from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects
from participant.runtime.persistence.ledgers.view import LedgerView, Selection
from participant.testing import Cluster
from protocol.errors import ConfigError, Refused, StoreError, Unreachable
from protocol.limits import REDIS_RESULT_BYTES_MAX
from protocol.outputs.output import FencingToken
from tests.conformance.effect_entries import FENCE, LATER, entry, local
from tests.support.abrupt import AbruptParticipant
from tests.support.servers.redis_server import RedisServer


class Charger(Agent, kind="charger"):
    async def on_start(self, ctx: Context) -> None:
        await ctx.step(nothing)


async def nothing() -> None: ...


async def test_nothing_works_before_a_local_ledger_is_open(tmp_path: Path):
    with pytest.raises(StoreError, match="not open"):
        await local(tmp_path).claim(entry(), FENCE)


async def test_compacting_the_local_log_preserves_its_entries(tmp_path: Path):
    effects = local(tmp_path, rewrite_bytes_min=20_000)
    await effects.open(FENCE)
    for ordinal in range(200):
        await effects.claim(entry(ordinal), FENCE)
        await effects.end(entry(ordinal).token, FENCE, b"one", State.DONE, result=b"r")
    await effects.close_turn([entry(ordinal).token for ordinal in range(190)], 1, FENCE)
    folder = tmp_path / "p1" / "log"
    before = sum(file.stat().st_size for file in folder.iterdir())
    assert await effects.prune(2, FENCE) == 190
    after = sum(file.stat().st_size for file in folder.iterdir())
    assert after < before / 10
    await effects.claim(entry(500), FENCE)
    expected = await effects.entries(states=tuple(State))
    await effects.aclose()
    again = local(tmp_path)
    await again.open(LATER)
    assert await again.entries(states=tuple(State)) == expected
    assert len(expected) == 11
    await again.aclose()


async def test_a_failed_sync_ends_every_claim_permanently(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """I18: nobody is told "yours" again, however well the next fsync goes."""
    import os

    effects = local(tmp_path)
    await effects.open(FENCE)
    await effects.claim(entry(0), FENCE)
    real = os.fdatasync

    def failing(handle: int) -> None:
        monkeypatch.setattr(os, "fdatasync", real)
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", failing)
    for _ in range(2):
        with pytest.raises(LogPoisoned, match="EIO"):
            await effects.claim(entry(1), FENCE)
    with pytest.raises(LogPoisoned):
        await effects.entry(entry(0).token)
    await effects.aclose()


async def test_a_damaged_local_ledger_is_refused(tmp_path: Path):
    effects = local(tmp_path)
    await effects.open(FENCE)
    for ordinal in range(3):
        await effects.claim(entry(ordinal), FENCE)
    await effects.aclose()
    (segment,) = (tmp_path / "p1" / "log").glob("*.log")
    data = bytearray(segment.read_bytes())
    data[len(data) // 2] ^= 1
    segment.write_bytes(data)
    with pytest.raises(CorruptLog):
        await local(tmp_path).open(LATER)


async def test_another_clusters_folder_is_refused(tmp_path: Path):
    effects = local(tmp_path)
    await effects.open(FENCE)
    await effects.aclose()
    with pytest.raises(StoreError, match="in cluster shop"):
        await LocalEffects(LocalFolder(tmp_path, "p1"), cluster="other", participant="p1").open(FENCE)


async def test_claims_in_redis_survive_its_kill_and_meanwhile_it_is_said_to_be_unreachable(tmp_path: Path):
    server = RedisServer(tmp_path)
    server.start()
    try:
        effects = RedisEffects(server.url, cluster="shop")
        await effects.open(FENCE)
        await effects.claim(entry(0), FENCE)
        await effects.claim(entry(1), FENCE)
        await effects.end(entry(1).token, FENCE, b"one", State.DONE, result=b"r")
        server.kill()
        with pytest.raises(Unreachable, match=f"127.0.0.1:{server.port} does not answer"):
            await effects.claim(entry(2), FENCE)
        server.start()
        assert isinstance(await effects.claim(entry(0, claim_id=b"two"), FENCE), Known)
        ended = await effects.end(entry(1).token, FENCE, b"one", State.DONE, result=b"r")
        assert isinstance(ended, Claimed), "the same end again is the same end: its answer may have been lost"
        assert isinstance(await effects.claim(entry(2), FENCE), Claimed)
        await effects.aclose()
    finally:
        server.stop()


async def test_redis_pages_match_the_whole_ledger_and_read_only_their_part(tmp_path: Path):
    server = RedisServer(tmp_path)
    server.start()
    try:
        effects = RedisEffects(server.url, cluster="shop")
        await effects.open(FENCE)
        for number in range(40):
            step = entry(number, kind=Kind.STEP if number % 5 else Kind.QUESTION)
            # Neighbours share a score in Redis, and one agent's name is a prefix of the other's.
            agent = "buyer/a" if number % 2 else "buyer/ab"
            await effects.claim(replace(step, agent=agent, claimed_at=step.claimed_at + 100 * number), FENCE)
        whole = LedgerView({step.token: step for step in await effects.entries()})
        index = "cleancut:{shop}:all:agents"
        assert await effects._redis.zcard(index) == 40
        await effects._redis.delete(index)  # as in older data
        for agent in ("", "buyer/a"):
            before = None
            while expected := whole.newest_steps(before, agent, 3):
                read = await effects.select_entries(Selection(agent, before, 4), FENCE)
                assert len(read) <= 12
                assert LedgerView({step.token: step for step in read}).newest_steps(before, agent, 3) == expected
                before = cursor(expected[-1])
        assert len(await effects.select_entries(Selection("buyer/a"), FENCE)) == 20
        await effects.close_turn(list(whole.recent)[:10], 0, FENCE)
        await effects.close_turn(list(whole.recent)[10:20], 1, FENCE)
        whole = LedgerView({step.token: step for step in await effects.entries()})
        await effects._redis.config_resetstat()
        for epoch in range(3):
            assert await effects.steps_after(epoch, 2) == whole.steps_after(epoch, 2)
        assert (await effects._redis.info("commandstats"))["cmdstat_hgetall"]["calls"] == 6
        await effects.close_turn(whole.recent, 1, FENCE)
        await effects.prune(2, FENCE)
        assert await effects._redis.zcard(index) == 0
        await effects.aclose()
    finally:
        server.stop()


async def test_redis_without_persistence_is_refused_unless_allowed(tmp_path: Path):
    server = RedisServer(tmp_path, appendfsync="everysec")
    server.start()
    try:
        effects = RedisEffects(server.url, cluster="shop")
        with pytest.raises(ConfigError, match=r"appendfsync everysec; .*fsync=relaxed"):
            await effects.open(FENCE)
        await effects.aclose()
        relaxed = RedisEffects(f"{server.url}?fsync=relaxed", cluster="shop")
        await relaxed.open(FENCE)
        await relaxed.aclose()
    finally:
        server.stop()


async def test_what_redis_refuses_permanently_is_an_error_of_the_store(tmp_path: Path):
    server = RedisServer(tmp_path)
    server.start()
    try:
        effects = RedisEffects(server.url, cluster="shop")
        await effects.open(FENCE)
        await effects._redis.set(f"cleancut:{{shop}}:e:{entry(0).token}", "somebody else's")
        with pytest.raises(StoreError, match="WRONGTYPE"):
            await effects.claim(entry(0), FENCE)
        await effects.aclose()
    finally:
        server.stop()


async def test_a_password_is_never_shown():
    effects = RedisEffects("redis://user:hunter2@127.0.0.1:1/0", cluster="shop")
    with pytest.raises(Unreachable) as raised:
        await effects.open(FENCE)
    assert "hunter2" not in str(raised.value)
    await effects.aclose()
    with pytest.raises(ConfigError, match="http"):
        RedisEffects("http://127.0.0.1", cluster="shop")


async def test_a_ledger_in_memory_is_shared_by_those_who_are_given_it():
    effects = MemoryEffects()
    await effects.open(FENCE)
    await effects.claim(entry(), FENCE)
    assert isinstance(await effects.claim(entry(claim_id=b"two"), LATER), Known)


async def test_participant_does_not_start_on_redis_without_persistence(tmp_path: Path):
    """Not a dead letter: no message of it could ever be handled."""
    server = RedisServer(tmp_path, appendfsync="no")
    server.start()
    try:
        cluster = Cluster(Charger("main"))
        cluster.effects = server.url  # type: ignore[assignment]
        with pytest.raises(ConfigError, match="appendfsync no"):
            await cluster.__aenter__()
    finally:
        server.stop()


async def test_nothing_is_asked_of_a_ledger_before_the_participant_is_a_member(tmp_path: Path):
    """Its fencing token would be nobody's."""
    participant = AbruptParticipant(
        Charger("main"),
        id="p1",
        cluster="shop",
        transport="memory",
        store="memory:nobody",
        secret=bytes(range(32)),
        coordinators=["127.0.0.1:1"],
        local=str(tmp_path),
    )
    with pytest.raises(Refused, match="has not been started"):
        await participant.effects()
    async with participant:
        with pytest.raises(Refused, match="not a member"):
            await participant.effects()
        assert participant.questions() == ()


async def test_clusters_of_one_name_share_a_redis_server_and_nothing_in_it(tmp_path: Path):
    server = RedisServer(tmp_path)
    server.start()
    try:
        identities = ("shop", "0a" * 16, "0b" * 16)
        shops = [RedisEffects(server.url, cluster="shop", identity=partial(str, identity)) for identity in identities]
        for number, effects in enumerate(shops):
            # The later it was begun, the older its writers look to the others.
            fence = FencingToken("p1", 9 - number, 9 - number)
            await effects.open(fence)
            assert await effects.entries() == []
            assert isinstance(await effects.claim(entry(0), fence), Claimed)
        for effects in shops:
            assert len(await effects.entries()) == 1
            await effects.aclose()
    finally:
        server.stop()


async def test_result_too_large_for_redis_fails_its_step_with_the_reason(tmp_path):
    server = RedisServer(tmp_path)
    server.start()
    effects = RedisEffects(server.url, cluster="shop")
    try:
        await effects.open(FENCE)
        await effects.claim(entry(0), FENCE)
        ended = await effects.end(entry(0).token, FENCE, b"one", State.DONE, result=bytes(REDIS_RESULT_BYTES_MAX + 1))
        assert ended.entry.state is State.RESULT_LOST
        assert "Redis keeps at most" in ended.entry.reason
    finally:
        await effects.aclose()
        server.stop()
