"""Real Redis servers that evict, fail over, are emptied or are full. No step is done twice."""

import asyncio
import re
from dataclasses import dataclass

import pytest

from coordinator.certificates import make_certificates
from participant import Agent, Context, DidNotHappen, handler, value
from participant.effects.entries import State
from participant.effects.ledger import Claimed, Known
from participant.runtime.persistence.ledgers import redis_client
from participant.runtime.persistence.ledgers.redis_ledger import RedisEffects
from participant.testing import Cluster
from protocol.errors import ConfigError, Unreachable
from protocol.ids import coordinator_id
from protocol.outputs.output import FencingToken
from simulations.processes.demo.ports import free_ports
from tests.conformance.effect_entries import FENCE, LATER, entry
from tests.integration.with_servers.effects.redis_rig import tell

OTHER = FencingToken("p2", 1, 2)


@pytest.fixture
async def connect():
    made = []

    async def connect(url, fence=FENCE, **more):
        made.append(RedisEffects(url, cluster="shop", **more))
        await made[-1].open(fence)
        return made[-1]

    yield connect
    for resource in made:
        await resource.aclose()


async def replica_of(primary, start):
    replica = start("--replicaof", "127.0.0.1", str(primary.port))
    while tell(replica, "INFO")["master_link_status"] != "up":  # noqa: ASYNC110 - another process
        await asyncio.sleep(0.02)
    return replica


def fail_over(primary, replica):
    """The replica takes the primary's address."""
    primary.kill()
    tell(replica, "REPLICAOF", "NO", "ONE")
    tell(replica, "CONFIG", "SET", "port", primary.port)
    replica.port = primary.port


async def claim(effects, ordinal, fence=FENCE):
    try:
        return await effects.claim(entry(ordinal), fence)
    except Unreachable:  # the connection to the old server
        return await effects.claim(entry(ordinal), fence)


@pytest.mark.parametrize(
    ("options", "query", "said"),
    [
        (("--maxmemory-policy", "allkeys-lru"), "", "allkeys-lru.*set maxmemory-policy noeviction"),
        (("--maxmemory-policy", "allkeys-lfu", "--rename-command", "CONFIG", ""), "?fsync=relaxed", "allkeys-lfu"),
        (("--no-appendfsync-on-rewrite", "yes"), "", "set no-appendfsync-on-rewrite no"),
        (("--cluster-enabled", "yes"), "", "Redis Cluster"),
        (("--cluster-enabled", "yes", "--rename-command", "INFO", ""), "", "Redis Cluster"),
        ((), "?replicas=all", "not a number"),
        ((), "?replica=1", "'replica'"),
    ],
)
async def test_redis_settings_that_would_lose_claims_are_refused(start, connect, options, query, said):
    server = start(*options, "--cluster-port", str(free_ports(1)[0]))
    with pytest.raises(ConfigError, match=said):
        await connect(server.url + query)


async def test_a_wrong_password_or_certificate_fails_the_start_and_later_makes_steps_wait(start, connect, tmp_path):
    """Redis requires a password and offers TLS.

    Each wrong URL must fail at the start with its remedy, and without the password. A client that is already running
    reports an outage instead, so that steps wait.
    """
    make_certificates(tmp_path, {coordinator_id("redis"): ["127.0.0.1"]})
    ca, pem, key = (tmp_path / name for name in ("ca.pem", "redis.pem", "redis.key"))
    [port] = free_ports(1)
    tls = f"--tls-port {port} --tls-cert-file {pem} --tls-key-file {key} --tls-ca-cert-file {ca}"
    server = start(*tls.split())
    effects = await connect(server.url)
    tell(server, "CONFIG", "SET", "requirepass", "right")
    plain = f"127.0.0.1:{server.port}"
    secure = f"rediss://:right@127.0.0.1:{port}"
    for url, said in [
        (f"redis://:mistaken@{plain}", "the password in the URL"),
        (f"redis://{plain}", "the password in the URL"),
        (f"redis://nobody:right@{plain}", "the password in the URL"),
        (f"redis://:right@{plain}/99?fsync=relaxed", "the number at the end"),
        (secure, "ssl_ca_certs=FILE"),
        (f"{secure}?ssl_ca_certs={ca}.missing", "missing' cannot be read"),
    ]:
        with pytest.raises(ConfigError, match=said) as caught:
            await redis_client.check_at_start(url)
        assert "mistaken" not in str(caught.value)
    await connect(f"{secure}?ssl_ca_certs={ca}&ssl_certfile={pem}&ssl_keyfile={key}")
    await effects._client.redis.connection_pool.disconnect()
    with pytest.raises(Unreachable, match="the password in the URL"):
        await effects.claim(entry(), FENCE)


async def test_a_server_that_is_full_or_read_only_is_asked_again(start, connect):
    server = start("--maxmemory-policy", "volatile-lru")
    effects = await connect(server.url)
    for order, undo in [
        (("CONFIG", "SET", "maxmemory", 1), ("CONFIG", "SET", "maxmemory", 0)),
        (("REPLICAOF", "127.0.0.1", server.port), ("REPLICAOF", "NO", "ONE")),
    ]:
        tell(server, *order)
        with pytest.raises(Unreachable, match="cannot write at the moment"):
            await effects.claim(entry(), FENCE)
        tell(server, *undo)
    assert isinstance(await claim(effects, 0), Claimed)


@pytest.mark.parametrize("query", ["", "?replicas=1"])
async def test_a_claim_waits_for_the_replica(start, connect, monkeypatch, query):
    primary = start()
    replica = await replica_of(primary, start)
    effects = await connect(primary.url + query)
    replica.suspend()
    if query:
        tell(primary, "CLIENT", "KILL", "TYPE", "replica")
    monkeypatch.setattr(redis_client, "WAIT_MS", 50)
    with pytest.raises(Unreachable, match="0 of 1 replicas"):
        await effects.claim(entry(), FENCE)


@pytest.mark.parametrize("survives", [True, False])
async def test_a_step_that_a_failover_lost_is_in_doubt_until_the_gap_is_settled(start, connect, survives):
    primary = start()
    replica = await replica_of(primary, start)
    effects = await connect(primary.url)
    fence = FENCE
    tell(replica, "REPLICAOF", "NO", "ONE")
    await claim(effects, 0)
    await effects.end(entry(0).token, FENCE, b"one", State.DONE)
    fail_over(primary, replica)
    if not survives:
        effects = await connect(replica.url, LATER)
        fence = LATER
    found = await claim(effects, 0, fence)
    assert isinstance(found, Known)
    await effects.settle(entry(0).token, fence, State.RELEASED)
    assert isinstance(await claim(effects, 0, fence), Claimed)
    assert isinstance(await claim(effects, 1, fence), Known)
    await connect(replica.url, OTHER, settled=re.findall(r"redis/\w+", found.doubt))
    assert isinstance(await claim(effects, 2, fence), Claimed)


async def test_a_lossless_failover_leaves_no_step_in_doubt(start, connect):
    primary = start()
    replica = await replica_of(primary, start)
    one = await connect(primary.url)
    other = await connect(primary.url, OTHER)
    fail_over(primary, replica)
    assert isinstance(await claim(one, 0), Claimed)
    later = await connect(replica.url, LATER)
    assert isinstance(await claim(later, 1, LATER), Known), "the other one may miss something"
    assert isinstance(await claim(other, 2, OTHER), Claimed)
    assert isinstance(await claim(later, 3, LATER), Claimed)


async def test_with_a_number_of_replicas_a_failover_needs_no_survivor(start, connect):
    primary = start()
    replica = await replica_of(primary, start)
    await connect(f"{primary.url}?replicas=1")
    fail_over(primary, replica)
    assert isinstance(await claim(await connect(replica.url, LATER), 0, LATER), Claimed)


async def test_the_next_process_notices_an_emptied_server_and_not_a_restarted_one(start, connect, tmp_path):
    server = start()
    await claim(await connect(server.url, folder=tmp_path), 0)
    server.kill()
    server.start()
    assert isinstance(await claim(await connect(server.url, folder=tmp_path), 1), Claimed)
    tell(server, "FLUSHALL")
    assert isinstance(await claim(await connect(server.url, LATER, folder=tmp_path), 0, LATER), Known)


async def test_a_step_in_progress_keeps_its_result_when_its_claim_is_lost(start, connect):
    server = start()
    effects = await connect(server.url)
    await claim(effects, 0)
    tell(server, "FLUSHALL")
    await effects.end(entry(0).token, FENCE, b"one", State.DONE, result=b"r")
    assert (await claim(effects, 0)).entry.result == b"r"


@dataclass(frozen=True)
class Pay:
    order: str


async def test_an_agent_asks_its_resolver_for_a_step_that_the_server_has_lost(start):
    """Redis is emptied after each order, so it has no record when order `a` comes again.

    The resolver must find that charge, and the new order `b` must still be charged.
    """
    charged = []

    async def charge(order: str, token: str) -> str:
        charged.append(token)
        return "charged"

    async def find(token: str):
        return "found" if token in charged else DidNotHappen()

    class Payer(Agent, kind="payer"):
        results = value(tuple[str, ...], default=())

        @handler
        async def on_pay(self, ctx: Context, pay: Pay) -> None:
            self.results += (await ctx.step(charge, pay.order, key=pay.order, resolve=find),)

    server = start()
    cluster = Cluster(Payer("main"))
    cluster.effects = server.url
    async with cluster:
        for order in ("a", "a", "b"):
            await cluster.send("payer/main", Pay(order))
            await cluster.idle()
            tell(server, "FLUSHALL")
        assert cluster["payer/main"].results == ("charged", "found", "charged")
