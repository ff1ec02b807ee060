"""Joins and drains of participants that their peers cannot reach, and drains of named agents, with a coordinator."""

import asyncio
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import pytest

from cleancut import Agent, Context, Participant, Say, handler, value
from coordinator.cli.root import run
from protocol.errors import FencedError
from simulations.processes.demo.ports import free_ports
from tests.integration.broker import Broker
from tests.integration.relay import Relay
from tests.integration.with_servers.operations.operator_views import cleancut
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

CLERKS = [f"clerk/{number}" for number in range(12)]


class Clerk(Agent, kind="clerk"):
    calls = value(int, default=0)

    @handler
    def on_say(self, ctx: Context, say: Say) -> int:
        self.calls += 1
        return self.calls


class Ledger(Clerk, kind="ledger"):
    pass


class Cashier(Agent, kind="cashier"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(str, "paid", key="order-1")


async def counts(participant, agents=CLERKS):
    return set(await asyncio.gather(*(participant.call(agent, Say(""), timeout=40) for agent in agents)))


async def rows(world):
    return {row["id"]: row for row in (await world.made.get("/v1/participants"))["participants"]}


async def alerts(world):
    return (await world.made.get("/v1/status"))["alerts"]["listed"]


async def has_shards(world, name):
    return bool((await rows(world))[name]["shards"])


async def drain(world, name, *options):
    return await cleancut(world.made, await world.made.leader(), "participants", "drain", name, *options)


@asynccontextmanager
async def transport(name, folder):
    if name == "websocket":
        yield name
        return
    (folder / "broker").mkdir()
    broker = Broker(folder / "broker")
    await broker.start()
    try:
        yield broker.url
    finally:
        broker.kill()


async def test_a_newcomer_joins_only_once_a_peer_reaches_it(tmp_path):
    port, published = free_ports(2)
    async with shop(tmp_path) as world:
        first = await world.join("w1", hosts=[Clerk])
        assert await counts(first) == {1}
        network = {"listen": f"127.0.0.1:{port}", "advertise": f"127.0.0.1:{published}"}
        joining = asyncio.ensure_future(world.join("w2", hosts=[Clerk], **network))
        await until(lambda: alerts(world))
        (alert,) = await alerts(world)
        assert alert["kind"] == "not-joined"
        assert alert["participant"] == "w2"
        assert f"ws://127.0.0.1:{published} (w1 has tried it: ConnectionRefusedError" in alert["detail"]
        assert list(await rows(world)) == ["w1"]
        assert await counts(first) == {2}

        async def forward(reader, writer):
            while data := await reader.read(65536):
                writer.write(data)
            writer.close()

        async def publish(reader, writer):
            inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(forward(reader, inner_writer), forward(inner_reader, writer), return_exceptions=True)

        server = await asyncio.start_server(publish, "127.0.0.1", published)
        try:
            await joining
            await until(lambda: has_shards(world, "w2"))
            assert await counts(first) == {3}
            assert await alerts(world) == []
            await world.crash("w2")
        finally:
            server.close()


@pytest.mark.thorough
async def test_a_host_whose_port_has_become_unreachable_is_drained_without_a_rollback(tmp_path):
    (port,) = free_ports(1)
    async with Relay(port) as relay, shop(tmp_path) as world:
        first = await world.join("w1", hosts=[Clerk], takes=[Ledger])
        network = {"listen": f"127.0.0.1:{port}", "advertise": f"127.0.0.1:{relay.port}"}
        await world.join("w2", Ledger("main"), hosts=[Clerk], **network)
        await until(lambda: has_shards(world, "w2"))
        agents = [*CLERKS, "ledger/main"]
        assert await counts(first, agents) == {1}
        relay.stall()
        waiting = asyncio.ensure_future(counts(first, agents))
        await until(lambda: alerts(world))
        await world.call("POST", "/v1/epochs", {"wait": False})
        assert await drain(world, "w2", "--timeout=45") == (0, "w2 is drained\n")
        assert await waiting == {2}
        assert await counts(first, agents) == {3}
        assert first.incarnation == 1
        assert (await rows(world))["w1"]["agents"] == ["ledger/main"]


@pytest.mark.thorough
@pytest.mark.timeout(180)
async def test_a_host_that_has_lost_the_broker_is_drained_by_a_takeover(tmp_path):
    async with transport("mqtt", tmp_path) as url, Relay(urlsplit(url).port) as relay, shop(tmp_path) as world:
        limits = ("--recovery=auto", "--silence-timeout=6s", "--takeover-after=1s")
        assert (await cleancut(world.made, await world.made.leader(), "policy", "set", *limits))[0] == 0
        first = await world.join("w1", hosts=[Clerk], transport=url)
        await world.join("w2", hosts=[Clerk], transport=f"mqtt://127.0.0.1:{relay.port}")
        await until(lambda: has_shards(world, "w2"))
        assert await counts(first) == {1}
        relay.stall()
        for clerk in CLERKS:  # Without messages in flight, the handover would need no channel.
            await first.ingest(clerk, Say(""))
        await until(lambda: alerts(world))
        assert await drain(world, "w2") == (0, "w2 is drained\n")
        assert (await rows(world))["w1"]["shards"] == {"clerk": 1024}
        with pytest.raises(FencedError, match="was drained, and could not reach its peers"):
            await world.crash("w2")


@pytest.mark.parametrize("wire", ["websocket", "mqtt"])
async def test_drain_moves_the_named_agents_that_another_host_takes(tmp_path, wire, capfd):
    async with transport(wire, tmp_path) as url, shop(tmp_path) as world:
        drained = await world.join("w1", Ledger("main"), Cashier("till"), hosts=[Clerk], transport=url)
        other = await world.join("w2", hosts=[Clerk], takes=[Ledger], transport=url)
        agents = [*CLERKS, "ledger/main"]
        assert await counts(other, agents) == {1}
        assert await drain(world, "w1") == (1, "")
        assert "no other participant can run its named agents cashier/till" in capfd.readouterr().err
        await drained.wait_member()
        assert await counts(drained, agents) == {2}
        assert other.incarnation == 1

        async def has_returned():
            return (await rows(world))["w1"]["agents"] == ["cashier/till"]

        await until(has_returned)
        found = await rows(world)
        assert found["w1"]["shards"] == {}
        assert found["w1"]["drained"] is True
        assert found["w2"]["agents"] == ["ledger/main"]
        await drained.leave()
        assert (await rows(world))["w1"]["state"] == "left"


async def test_a_drained_worker_of_a_database_keeps_its_id_and_answers_its_program(log_url):
    async with Participant(Ledger("main"), id="w1", database=log_url) as drained:
        await drained.wait_member()
        async with Participant(Ledger("main"), id="w2", database=log_url) as other:
            assert await counts(drained, ["ledger/main"]) == {1}
            assert await asyncio.to_thread(run, ["participants", "drain", "w1", f"--database={log_url}"]) == 0
            assert await counts(drained, ["ledger/main"]) == {2}
            assert drained.id == "w1"
            assert drained.incarnation == 1
            await until(lambda: [agent.calls for agent in other.agents] == [2])


async def test_drain_does_not_part_a_named_agent_from_its_effect_ledger(tmp_path, caplog):
    async with shop(tmp_path) as world:
        drained = await world.join("w1", Cashier("till"))
        await world.join("w2", takes=[Cashier])
        await drained.call("cashier/till", Say(""))
        session = drained.session
        await drain(world, "w1", "--no-wait")
        await until(lambda: "w1 is drained, but keeps its named agents: they have steps with keys" in caplog.text)
        await drained.call("cashier/till", Say(""))
        assert drained.session == session
        assert (await rows(world))["w1"]["agents"] == ["cashier/till"]


@pytest.mark.thorough(but=["websocket"])
@pytest.mark.parametrize("wire", ["websocket", "mqtt"])
async def test_a_rolling_deploy_raises_no_alert(tmp_path, wire):
    async with transport(wire, tmp_path) as url, shop(tmp_path) as world:
        seen = []

        async def watch():
            while True:
                seen.extend(await alerts(world))
                await asyncio.sleep(0.01)

        old = await world.join("w1", hosts=[Clerk], transport=url)
        watching = asyncio.ensure_future(watch())
        for number in (2, 3):
            assert await counts(old) == {number - 1}
            new = await world.join(f"w{number}", hosts=[Clerk], transport=url)
            await old.leave()
            old = new
        assert await counts(old) == {3}
        assert not watching.done()
        watching.cancel()
        assert seen == []
