"""Participants that reach the coordinators and not each other are an alert, in the views and in their logs."""

import asyncio

from protocol.control.alerts import DISK_FULL, UNREACHABLE_PEER, Alert, Alerts
from simulations.processes.demo.ports import free_ports
from tests.integration.broker import Broker
from tests.integration.relay import Relay
from tests.integration.with_servers.api.forwarding_agents import Archive
from tests.integration.with_servers.operations.operator_views import cleancut, metrics, told
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until


async def listed(world, count):
    """The alerts, once there are so many."""
    found = []

    async def are_there():
        found[:] = (await world.made.get("/v1/status"))["alerts"]["listed"]
        return len(found) == count

    await until(are_there, f"{count} alerts")
    return {(row["participant"], row["peer"]): row for row in found}


async def test_an_idle_connection_that_falls_silent_is_an_alert_with_both_addresses_until_it_heals(tmp_path, caplog):
    (port,) = free_ports(1)
    async with Relay(port) as relay, shop(tmp_path) as world:
        one = await world.join("one", Archive("a"))
        two = await world.join("two", Archive("b"), listen=f"127.0.0.1:{port}", advertise=f"127.0.0.1:{relay.port}")
        await world.join("three", Archive("c"), targets=["one"])
        await until(lambda: two.statistics()["transport_connections"] == 2, "both have connected")
        relay.stall()
        began = asyncio.get_running_loop().time()
        found = await listed(world, 4)
        assert asyncio.get_running_loop().time() - began < 6.5, "5 s, and some for a busy machine"
        assert set(found) == {("one", "two"), ("two", "one"), ("three", "two"), ("two", "three")}
        for pair in (f"one at {one.address} hears nothing from two at {two.address}", f"from one at {one.address}"):
            assert pair in caplog.text
        leader = await world.made.leader()
        assert 'cleancut_alerts{kind="unreachable-peer"} 4' in await metrics(world.made, leader)
        assert (await told(world.made, leader, "alert-raised", None))["alert"] == UNREACHABLE_PEER
        code, text = await cleancut(world.made, leader, "doctor")
        assert code == 1
        assert found["one", "two"]["detail"] in text
        assert "`advertise=`" in text
        relay.heal()
        await listed(world, 0)


async def test_an_unreachable_address_raises_an_alert_but_an_exited_peer_does_not(tmp_path):
    (closed,) = free_ports(1)
    async with shop(tmp_path) as world:
        await world.join("two", Archive("b"), advertise=f"127.0.0.1:{closed}")  # nobody checks the first one
        await world.join("one", Archive("a"))
        found = await listed(world, 2)
        assert f"two at ws://127.0.0.1:{closed}: ConnectionRefusedError" in found["one", "two"]["detail"]
        assert found["two", "one"]["detail"].endswith("it does not connect")
        await world.crash("two")
        await listed(world, 0)


async def test_participants_report_their_unreachable_broker(tmp_path):
    (tmp_path / "broker").mkdir()
    broker = Broker(tmp_path / "broker")
    await broker.start()
    try:
        async with shop(tmp_path) as world:
            for name in ("one", "two"):
                await world.join(name, Archive(name), transport=broker.url)
            broker.kill()
            detail = (await listed(world, 2))["one", "two"]["detail"]
            assert detail == f"one hears nothing from two: no connection to the MQTT broker at 127.0.0.1:{broker.port}"
    finally:
        broker.kill()


def test_alerts_about_inactive_peers_are_omitted_from_lists_and_counts():
    silent = [Alert(kind=UNREACHABLE_PEER, peer=f"p{number}", peer_session=number) for number in range(100)]
    alerts = Alerts().plus([Alert(kind=DISK_FULL), *silent])
    assert alerts.about_peers(lambda session: session != 3).totals == {DISK_FULL: 1, UNREACHABLE_PEER: 99}
    assert alerts.about_peers(lambda _: False) == Alerts().plus([Alert(kind=DISK_FULL)])
