"""What a participant does when its connection to the leader falls silent."""

import signal
from contextlib import asynccontextmanager

from participant.runtime.network.connection import silence
from tests.integration.coordinators import CLUSTER, cluster
from tests.integration.relay import Relay
from tests.integration.with_servers.api.forwarding_agents import Archive
from tests.support.abrupt import AbruptParticipant
from tests.support.waiting import until


@asynccontextmanager
async def member(made, coordinators):
    where = {"coordinators": coordinators, "store": made.store_url, "secret_file": str(made.secret_file)}
    async with AbruptParticipant(Archive("a"), id="one", cluster=CLUSTER, **where) as participant:
        await participant.wait_member()
        yield participant


def connections(participant):
    return participant.statistics()["control_connections"]


async def test_a_stalled_connection_is_kept_until_a_new_one_to_the_leader_is_established(tmp_path, monkeypatch):
    monkeypatch.setattr(silence, "EXTRA_PONG_TIMEOUTS", 1_000)
    async with cluster(tmp_path, extra="lease_ms = 30000") as made:
        port = int((await made.leader()).http.rpartition(":")[2])
        async with Relay(port) as relay, member(made, [f"127.0.0.1:{relay.port}"]) as one:
            session = one.session
            relay.stall(new_ones_pass=True)
            await until(lambda: connections(one) == 2, "it has a new connection")
            assert one.session == session
            opened = relay.connections
            relay.stall()
            await until(lambda: relay.connections > opened, "it looks for a leader")
            assert one.statistics()["control_disconnections"] == 1


async def test_frozen_leader_is_left_for_its_successor_before_the_timeout(tmp_path, monkeypatch):
    monkeypatch.setattr(silence, "EXTRA_PONG_TIMEOUTS", 1_000)
    async with cluster(tmp_path, 3) as made:
        leader = await made.leader()
        async with member(made, [coordinator.http for coordinator in made.coordinators]) as one:
            leader.process.send_signal(signal.SIGSTOP)
            try:
                await until(lambda: connections(one) == 2, "it is with the successor")
            finally:
                leader.process.send_signal(signal.SIGCONT)
