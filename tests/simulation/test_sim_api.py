"""The HTTP API and its clients in a simulated cluster."""

import aiohttp
import pytest

from coordinator.runtime.http import leader_client
from participant.agents.streaming import Missed, Restarted
from simulations.oracles.delivery.streams import StreamOracle
from simulations.run import run
from simulations.sweeps.seeds import generate_run
from simulations.world.violations import Violation

pytestmark = pytest.mark.simulation


def test_calls_and_streams_use_both_routes_deterministically_over_failing_connections():
    connector = aiohttp.TCPConnector
    world = generate_run(1004)
    world.options.api = world.options.listens = True
    outcome = run(world)
    assert outcome.ok, outcome.text
    wanted = ("taken_at_host", "taken_by_leader", "request_lost", "answer_lost")
    assert {*(f"http.{name}" for name in wanted), "stream.read_on", "view.all_read"} <= outcome.probes.keys()
    assert run(world).digest == outcome.digest
    assert aiohttp.TCPConnector is leader_client.aiohttp.TCPConnector is connector


@pytest.mark.parametrize("last", [[7, 0], [7, 2], [8, 1]], ids=["again", "after a gap", "of another run"])
def test_the_stream_oracle_accepts_an_irregular_item_only_if_the_listener_was_notified(last):
    told = StreamOracle("told")
    untold = StreamOracle("untold")
    for item in ([7, 0], Restarted(), Missed(2), last):
        told.got(item)
    untold.got([7, 0])
    with pytest.raises(Violation, match="untold"):
        untold.got(last)
