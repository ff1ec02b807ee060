"""WebSocket peers connect on first use, apart from a few neighbours."""

import socket

import pytest

from cleancut import Agent, Context, Say, handler
from protocol.limits import NEIGHBOURS
from simulations.processes.bench.local import LocalParticipants
from tests.integration.with_servers.network.transport_rig import Network
from tests.support.clusters.operator_world import shop

COUNT = NEIGHBOURS + 3
FIRST = "p0"
LAST = f"p{COUNT - 1}"


class Echo(Agent, kind="echo"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> str:
        return await ctx.call(say.text, Say("")) if say.text else self.id


@pytest.fixture
async def network(tmp_path):
    network = Network("websocket", tmp_path)
    async with network.stack:
        yield network


def introduce(ends, name):
    ends[name][0].set_peers({other: wire.address for other, (wire, _) in ends.items() if other != name})


@pytest.fixture
async def ends(network):
    ends = {f"p{number}": await network.join(f"p{number}") for number in range(COUNT)}
    for name in ends:
        introduce(ends, name)
    for _, sink in ends.values():
        await sink.wait(lambda sink=sink: len(sink.up) == COUNT - 1)
    return ends


@pytest.mark.parametrize(("source", "target"), [(FIRST, LAST), (LAST, FIRST)])
async def test_either_end_opens_the_connection_with_its_first_frame(ends, source, target):
    wire, sink = ends[source]
    assert wire.statistics()["connections"] == NEIGHBOURS
    assert target not in wire.silent_peers()
    assert not wire.send(target, b"first")
    await sink.wait(lambda: sink.up[target] == 2)
    assert wire.send(target, b"again")
    _, arrived = ends[target]
    await arrived.wait(lambda: arrived.frames == [b"again"])
    assert wire.statistics()["connections"] == NEIGHBOURS + 1


@pytest.mark.parametrize(("source", "target"), [(FIRST, LAST), (LAST, FIRST)])
async def test_a_needed_peer_is_reported_while_down_and_reconnected_after_its_restart(network, ends, source, target):
    wire, sink = ends[source]
    wire.send(target, b"first")
    await sink.wait(lambda: sink.up[target] == 2)
    sink.down.clear()
    old, _ = ends[target]
    await old.close()
    await sink.wait(lambda: sink.down)
    assert target in wire.silent_peers()
    ends[target] = await network.join(target, listen=old.address.removeprefix("ws://"))
    introduce(ends, target)
    await sink.wait(lambda: sink.up[target] == 3)


async def test_agents_of_unconnected_participants_call_each_other_between_epochs():
    async with LocalParticipants([[Echo(f"p{number}")] for number in range(COUNT)], sockets=True) as cluster:
        for source, target in ((COUNT - 1, FIRST), (1, LAST)):
            await cluster.coordinator.epoch()
            caller = cluster.participants[source]
            assert await caller.call(f"echo/p{source}", Say(f"echo/{target}"), timeout=15) == f"echo/{target}"


@pytest.fixture(params=["refuses", "stays silent"])
def dead_address(request):
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if request.param == "stays silent":
            port.listen()
        yield f"127.0.0.1:{port.getsockname()[1]}"


async def test_a_peer_that_accepts_no_connections_is_asked_through_the_leader_to_dial(tmp_path, dead_address):
    async with shop(tmp_path) as world:
        await world.join(FIRST, Echo(FIRST), advertise=dead_address)
        for number in range(1, COUNT):
            last = await world.join(f"p{number}", Echo(f"p{number}"))
        assert last.statistics()["transport_connections"] <= NEIGHBOURS
        assert await last.call(f"echo/{LAST}", Say(f"echo/{FIRST}"), timeout=15) == f"echo/{FIRST}"
