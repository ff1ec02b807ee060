"""Sealed channels, the log's reader and the real transports in the simulator."""

import pytest

from simulations.components.edges.transports import carry_frames
from simulations.run import run
from simulations.sweeps.seeds import generate_run
from simulations.world.probes import Probes
from simulations.world.trace import Trace

pytestmark = pytest.mark.simulation


def test_ordinary_seeds_generate_each_edge():
    worlds = [generate_run(seed).options for seed in range(60)]
    assert any(world.sealed for world in worlds)
    assert any(world.reader for world in worlds)
    assert {world.broker for world in worlds if world.transports} == {False, True}


@pytest.mark.parametrize("broker", [False, True])
def test_a_sealed_world_with_reader_and_transport_checks_passes_deterministically(broker):
    what = generate_run(0, "any-key-opens")
    what.options.mutant = ""
    what.options.broker = broker
    what.options.reader = what.options.transports = True
    first = run(what)
    second = run(what)
    assert first.ok, first.text
    assert first.digest == second.digest
    assert first.probes["sealed.in_the_name_of_another"]
    assert first.probes["reader.segment_replaced"]


@pytest.mark.parametrize("seed", [27, 35])
def test_connections_that_a_broker_answers_too_late_are_not_kept(seed):
    carry_frames(seed, Trace(), Probes(), broker=True)


def test_a_publish_that_fails_leaves_none_of_the_others_waiting():
    carry_frames(179840300000327, Trace(), Probes(), broker=True)
