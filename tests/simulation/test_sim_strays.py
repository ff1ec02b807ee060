"""A host that cannot take part harms nobody, and neither does an outage of all hosts (I160 to I164)."""

import pytest

from simulations.faults.strays import generate_misfits, generate_outages, generate_strays
from simulations.run import run

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", range(3), ids=["closed-port", "other-release", "without-peers"])
def test_a_stray_host_harms_nobody(seed):
    outcome = run(generate_strays(seed))
    assert outcome.ok, outcome.text


@pytest.mark.parametrize("seed", range(3), ids=["broker", "transport", "store"])
def test_a_host_with_other_settings_is_kept_out_and_named(seed):
    outcome = run(generate_misfits(seed))
    assert outcome.ok, outcome.text


@pytest.mark.parametrize("seed", [0, 1, 3, pytest.param(10083, id="new-leader-inherits-a-dead-session")])
def test_an_outage_of_all_hosts_causes_no_takeover(seed):
    outcome = run(generate_outages(seed))
    assert outcome.ok, outcome.text
