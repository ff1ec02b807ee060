"""Full epochs, repairs and restarts refer to the right objects while retention deletes old ones (I15, I98, L6, L11)."""

import pytest

from simulations.faults.rewrites import generate_rewrites
from simulations.run import run

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", range(2))
def test_no_epoch_refers_to_a_replaced_or_deleted_object(seed):
    outcome = run(generate_rewrites(seed))
    assert outcome.ok, outcome.text
    assert outcome.probes.get("collector.deleted")
