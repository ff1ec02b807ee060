"""A sink that refuses whole batches gets every acceptable output, through crashes and rollbacks (P7, P10)."""

from collections import Counter

import pytest

from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_only_bad_outputs_are_set_aside_and_a_retry_delivers_them():
    reached = Counter()
    for seed in (1, 2, 4):
        outcome = run(generate_run(seed, workload="refused-outputs"))
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
    assert all(reached[probe] for probe in ("batch.refused_in_part", "batch.too_large", "output.retried"))
    assert reached["batch.failed_in_part"]
