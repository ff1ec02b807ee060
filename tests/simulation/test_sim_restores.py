"""The small world in which a database is restored, copied and promoted."""

import pytest

from simulations.components.restores import BUGS, Violation, sweep


def test_no_loss_passes_silently_and_nothing_else_raises_an_alarm():
    counts = sweep(range(100))
    assert len(counts) == 16, "each fault, each refusal, commits and recoveries"


@pytest.mark.parametrize("bug", BUGS)
def test_a_mutant_is_caught(bug):
    with pytest.raises(Violation):
        sweep(range(500), bug)
