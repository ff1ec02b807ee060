"""Hosts that are partitioned, still reach the bank, and are replaced meanwhile."""

import pytest

from simulations.faults.partitioned_host import generate_partitioned_host
from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = pytest.mark.simulation


@pytest.mark.thorough(but=["2"])
@pytest.mark.parametrize("seed", [2, 16])  # with one effect ledger for all, and with one for each
def test_a_host_that_is_partitioned_and_replaced_charges_nothing_twice(seed):
    outcome = run(generate_partitioned_host(seed))
    assert outcome.ok, outcome.text
    assert outcome.probes["effect.in_doubt"]


@pytest.mark.thorough
def test_clients_that_go_straight_to_a_replaced_host_are_sent_elsewhere():
    for seed in range(20):
        world = generate_partitioned_host(seed)
        world.options.api = world.options.listens = True
        outcome = run(world)
        assert outcome.ok, outcome.text
        if outcome.probes.get("http.taken_at_host") and outcome.probes.get("http.refused_by_former_host"):
            return
    pytest.fail("in no run did a client reach a replaced host")


def test_sweeps_include_per_host_ledgers_and_enable_leases_with_recovery():
    worlds = [generate_run(seed).options for seed in range(400)]
    assert any(world.own_ledgers for world in worlds)
    assert any(world.api and world.listens and world.own_ledgers for world in worlds)
    assert all(world.leases == world.recovery for world in worlds)
