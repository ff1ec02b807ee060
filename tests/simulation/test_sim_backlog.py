"""Admission with small bounds, under crashes, rollbacks and deploys."""

import pytest

from simulations.faults.backlog import generate_backlog
from simulations.run import run

pytestmark = pytest.mark.simulation


def test_a_backlog_survives_faults_with_both_durabilities():
    runs = [generate_backlog(seed) for seed in range(4)]
    assert {spec.options.turns for spec in runs} == {False, True}
    assert [outcome.text for outcome in map(run, runs) if not outcome.ok] == []
