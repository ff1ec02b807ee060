"""A participant behind an MQTT broker has no port to probe. It keeps its session while a proxy restarts."""

import asyncio
from contextlib import AsyncExitStack

from tests.integration.broker import Broker
from tests.integration.coordinators import CLUSTER, cluster
from tests.integration.relay import Relay
from tests.integration.with_servers.api.forwarding_agents import Archive
from tests.support.abrupt import AbruptParticipant
from tests.support.waiting import until

OUTAGE_SECONDS = 3


async def test_mqtt_participant_keeps_its_session_while_the_proxy_restarts(tmp_path):
    (tmp_path / "broker").mkdir()
    broker = Broker(tmp_path / "broker")
    await broker.start()
    async with AsyncExitStack() as stack:
        stack.callback(broker.kill)
        coordinators = await stack.enter_async_context(cluster(tmp_path, extra="lease_ms = 30000", recovery="auto"))
        api_port = int((await coordinators.leader()).http.rpartition(":")[2])
        async with Relay(api_port) as proxy:
            worker = AbruptParticipant(
                Archive("a"),
                id="worker",
                cluster=CLUSTER,
                coordinators=[f"127.0.0.1:{proxy.port}"],
                store=coordinators.store_url,
                secret_file=str(coordinators.secret_file),
                transport=broker.url,
            )
            await stack.enter_async_context(worker)
            await worker.wait_member()
            session = worker.session

        await asyncio.sleep(OUTAGE_SECONDS)

        (record,) = (await coordinators.get("/v1/participants?fresh=1"))["participants"]
        assert record["state"] == "member"
        async with Relay(api_port, proxy.port):
            await until(lambda: worker.statistics()["control_connections"] == 2, "the worker has reconnected")
            assert worker.session == session
