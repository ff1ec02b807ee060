"""Loops with commits and steps that are made of steps, under crashes, rollbacks and moves."""

from collections import Counter

import pytest

from simulations.run import run
from simulations.sweeps.seeds import drawn

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_handlers_go_on_from_their_last_commit_in_every_kind_of_world():
    reached, worlds = Counter(), set()
    for seed in range(14):
        what = drawn(seed, workload="long-turns")
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
        worlds.add((what.options.turns, what.options.elsewhere))
    assert min(reached["long.from_a_commit"], reached["way.inner"], reached["way.seen_again"]) > 10
    assert len(worlds) == 4
