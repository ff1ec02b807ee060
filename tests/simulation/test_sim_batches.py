"""After wrong settings are corrected and one retry, every item of a generated batch is done once (I150, I151)."""

import pytest

from tests.simulation.reaching import run_until_reached

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_one_retry_completes_a_batch_after_its_settings_are_corrected():
    run_until_reached("batches", {"batch.retried", "batch.parent_failed"}, seeds=range(12))
