"""Undo, redo and copy hold through crashes and rollbacks (I63)."""

from collections import Counter

import pytest

from simulations.run import run
from simulations.sweeps.seeds import drawn

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def test_each_order_is_carried_out_with_both_durabilities():
    reached = Counter()
    for seed in range(20):
        what = drawn(seed, workload="undo")
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update((name, what.options.turns) for name in outcome.probes)
    assert all(reached[f"undo.{verb}", turns] for verb in ("undo", "redo", "move", "copy") for turns in (False, True))
