"""Orders to cancel hold through crashes and rollbacks, and hit nothing else (I47)."""

from collections import Counter

import pytest

from simulations.run import run
from simulations.sweeps.seeds import generate_run
from simulations.workloads.cancels import WAITS
from simulations.workloads.cleanups import SHAPES
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.thorough(but=["cancels", "any-order"])
@pytest.mark.parametrize("workload", ["cancels", "sub-agents", "any-order", "token-retries"])
def test_turns_are_cancelled_in_every_kind_of_wait_with_both_durabilities(workload):
    reached = Counter()
    worlds = set()
    for seed in range(15):
        what = generate_run(seed, workload=workload)
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
        worlds.add(what.options.turns)
    assert [wait for wait in WAITS if not reached[f"cancel.in_{wait}"]] == []
    assert reached["cancel.runs_again"] > 5
    assert len(worlds) == 2


def test_every_shape_of_cleanup_is_replayed_and_completes():
    run_until_reached("cleanups", {f"cleanup.replayed_{shape}" for shape in SHAPES}, seeds=range(25))
