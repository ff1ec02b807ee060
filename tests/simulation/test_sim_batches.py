"""After wrong settings are corrected and one retry, every item of a generated batch is done once (I150, I151)."""

import pytest

from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_one_retry_completes_a_batch_after_its_settings_are_corrected():
    reached = set()
    for seed in range(12):
        outcome = run(generate_run(seed, workload="batches"))
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
    assert reached >= {"batch.retried", "batch.parent_failed"}
