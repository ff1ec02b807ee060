"""Workers elect their leader in the database, while they freeze, vanish and lose answers."""

import pytest

from simulations.faults.database_mode import FAILOVER_EVERY
from simulations.run import run
from simulations.sweeps.seeds import generate_run
from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def probes_of(seed):
    outcome = run(generate_run(seed, workload="one-url"))
    assert outcome.ok, f"seed {seed}: {outcome.text}"
    return outcome.probes.keys()


def test_leaders_are_replaced_and_nothing_is_lost():
    run_until_reached("one-url", {"rows.resigned", "stand_in.left"}, seeds=range(12))


def test_a_seed_gives_the_same_run_again():
    assert len({run(generate_run(3, workload="one-url")).digest for _ in range(2)}) == 1


@pytest.mark.thorough
def test_seeds_reach_every_write_outcome():
    fates = ("statement_lost", "answer_lost", "statement_late", "write_refused", "taken_again")
    wanted = {"log.snapshot_installed", *(f"rows.{fate}" for fate in fates)}
    assert wanted <= {probe for seed in range(12, 150) for probe in probes_of(seed)}


@pytest.mark.thorough(but=["1", "4"])
@pytest.mark.parametrize("scenario", range(1, 7))
def test_a_dead_silent_or_unfit_worker_is_replaced_in_time(scenario):
    assert "failover.in_time" in probes_of(scenario * FAILOVER_EVERY - 1)
