"""What a restore leaves out stays left out through crashes, rollbacks and repeated calls (I70)."""

import pytest

from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_input_is_left_out_in_both_ways_with_both_durabilities():
    reached = set()
    for seed in (*range(8), 45):  # in 45 an epoch is cut before an input with an open question has entered again
        what = generate_run(seed, workload="left-out")
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached |= {(probe, what.options.turns) for probe in outcome.probes if probe.startswith("left_out.")}
    assert len(reached) == 4
