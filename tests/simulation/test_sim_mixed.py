"""The mixed world: all features of a turn together, and code that changes between a crash and the restart."""

from collections import Counter

import pytest

from simulations.options import CHANGES, FEATURES
from simulations.run import run
from simulations.sweeps.seeds import generate_run, run_seed
from tests.simulation.hash_seeds import run_under_two_hash_seeds

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_seeds_pass_and_reach_the_features():
    reached = Counter()
    for seed in (8, 25, 41, 74, 281):
        outcome = run_seed(seed, workload="mixed")
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
    wanted = ("way.queue", "way.in_thread", "cancel.hit", "mixed.replied", "mixed.new_version", "mixed.new_kind")
    assert [probe for probe in wanted if not reached[probe]] == []


def test_a_retry_gets_the_result_of_a_timed_out_step_from_a_slow_ledger():
    outcome = run(generate_run(670350204139012, workload="mixed"))
    assert outcome.ok, outcome.text


@pytest.mark.thorough
def test_a_seed_with_real_threads_gives_the_same_run_under_other_hash_seeds():
    code = (
        "from simulations.sweeps.seeds import run_seed\n"
        "outcome = run_seed(74, workload='mixed')\n"
        "print(outcome.digest, outcome.probes['way.in_thread'])"
    )
    first, second = (child.stdout for child in run_under_two_hash_seeds(code))
    assert first == second


def test_seeds_generate_each_feature_and_code_change_and_changes_can_be_disabled():
    worlds = [generate_run(seed, workload="mixed").options for seed in range(60)]
    assert {feature for world in worlds for feature in world.features} == set(FEATURES)
    assert {world.change for world in worlds} == {"", *CHANGES}
    assert len({(world.database, world.turns) for world in worlds}) == 4
    assert {generate_run(seed, workload="mixed-unchanged").options.change for seed in range(60)} == {""}
