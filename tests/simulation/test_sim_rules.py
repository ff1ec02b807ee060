"""Outputs wait for a rule through crashes, rollbacks, deploys and elections (I53)."""

from collections import Counter

import pytest

from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_no_output_leaves_before_the_rule_has_held():
    reached = Counter()
    for seed in (4, 6, 37):
        outcome = run(generate_run(seed, workload="rules"))
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
    assert all(reached[f"rule.{verdict}"] for verdict in ("held", "broken", "raises"))
