"""Under ``strict`` and faults, a mistake gives an error, and its correction gives the right result (I101)."""

import pytest

from simulations.sweeps.seeds import run_seed
from simulations.workloads.mistakes.agents import MISTAKES

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_mistake_is_refused_and_then_corrected():
    unreached = {f"mistakes.{mistake.name}" for mistake in MISTAKES}
    for seed in range(40):
        outcome = run_seed(seed, workload="mistakes")
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        unreached.difference_update(outcome.probes)
        if not unreached:
            break
    assert not unreached
