"""A limit holds, leaks no permit and starves nobody through kills, partitions and leader changes (I90 to I92)."""

from collections import Counter

import pytest

from simulations.sweeps.seeds import run_seed

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_a_limit_holds_under_faults():
    fired = Counter()
    for seed in range(14):
        outcome = run_seed(seed, workload="limits")
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        fired.update(outcome.fired)
    assert {"crash", "block-control", "deploy", "crash-leader", "split-leader"} <= fired.keys()
