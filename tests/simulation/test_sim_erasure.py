"""``agent erase`` under crashes, deploys and restores."""

import pytest
from msgspec.structs import replace

from participant.agents.steps.erasure import erased
from participant.effects.entries import State
from participant.runtime.lifecycle import erasure
from participant.runtime.persistence.disk.log_files import LogFiles
from simulations.faults.erasure import generate_erasure
from simulations.run import run

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("turns", [True, False], ids=["turn", "epoch"])
def test_an_erasure_makes_no_step_run_twice(turns):
    outcome = run(next(spec for spec in map(generate_erasure, range(20)) if spec.options.turns == turns))
    assert outcome.ok, outcome.text


@pytest.mark.thorough
def test_runs_reach_erased_steps_and_interrupt_erasures():
    missing = {"erasure.key_reused", "erasure.step_replayed", "erasure.incomplete", "erasure.complete"}
    for outcome in map(run, map(generate_erasure, range(40))):
        assert outcome.ok, outcome.text
        missing -= outcome.probes.keys()
        if not missing:
            break
    assert not missing


def released(entry):
    entry = erased(entry)
    return replace(entry, state=State.RELEASED, reason="") if entry.state is State.RESULT_LOST else entry


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("mutant", "violation"),
    [((erasure, "erased", released), "charged twice"), ((LogFiles, "erase_inputs", lambda *_: None), "has data")],
)
def test_a_faulty_erasure_is_detected(monkeypatch, mutant, violation):
    monkeypatch.setattr(*mutant)
    assert any(violation in run(generate_erasure(seed)).text for seed in range(5))
