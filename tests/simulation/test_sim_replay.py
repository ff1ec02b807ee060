"""Randomly generated handlers replay deterministically (P11), and the oracle notices when they do not."""

import json
from collections import Counter
from types import SimpleNamespace

import pytest

from coordinator.cli.root import run as cleancut
from simulations.faults.replay import generate_replay
from simulations.faults.swarm import generate_swarm_run
from simulations.oracles.delivery.replay import ReplayOracle
from simulations.run import run
from simulations.sweeps.seeds import run_seed
from simulations.workloads.replay.trees import FORMS, LEAVES, TWINS
from simulations.world.event_queue import World
from simulations.world.probes import Probes
from simulations.world.trace import Trace
from simulations.world.violations import Violation
from tests.simulation.hash_seeds import run_under_two_hash_seeds

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.thorough
def test_generated_handlers_of_every_form_replay_deterministically_in_every_kind_of_world():
    reached = Counter()
    worlds = set()
    for seed in range(40):
        what = generate_replay(seed)
        if seed % 2:
            what.options.scripts = "none"  # only then does the workload change its code
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
        worlds.add((what.options.turns, what.options.elsewhere))
    forms = [*FORMS, *LEAVES, *(f"twins.{how}" for how in TWINS), "renamed", "fixed", "reworded", "diverged"]
    assert [form for form in forms if not reached[f"way.{form}"]] == []
    assert reached["way.seen_again"] > 200
    assert len(worlds) == 4


@pytest.mark.thorough
def test_a_seed_gives_the_same_run_under_other_hash_seeds():
    code = (
        "from simulations.sweeps.seeds import run_seed\n"
        "print(*(run_seed(seed, workload='same-way').digest for seed in range(5)))"
    )
    first, second = (child.stdout.split() for child in run_under_two_hash_seeds(code))
    assert first == second
    assert len(set(first)) == 5


@pytest.mark.thorough(but=["8"])
@pytest.mark.parametrize("seed", range(12))
def test_handlers_replay_deterministically_despite_different_delays(seed):
    outcome = run(generate_replay(seed, "sooner"))
    assert outcome.ok, outcome.text
    assert outcome.probes["way.timeout"]


def test_the_workload_is_opt_in(capsys):
    assert all(generate_swarm_run(seed).options.workload != "same-way" for seed in range(300))
    assert cleancut(["simulate", "sweep", "--workload", "same-way", "--seeds", "3..3", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["digest"] == run_seed(3, workload="same-way").digest


class ObservedJob:
    """An oracle, and the runs of one job."""

    def __init__(self):
        trace = Trace()
        self.world = World(trace, steps_max=100)
        cluster = SimpleNamespace(
            world=self.world, trace=trace, probes=Probes(), options=SimpleNamespace(seed=0, turns=False)
        )
        self.process = SimpleNamespace(cluster=cluster, name="p1", now=0, alive=True)
        self.oracle = ReplayOracle(cluster)

    def run(self, *places):
        turn = self.oracle.begins(self.process, SimpleNamespace(closed=False), "job", "a race")
        for place in places:
            turn.saw(place, place, f"{place} #1")
        return turn


def test_a_changed_order_is_a_violation_only_if_an_external_effect_depends_on_it():
    observed = ObservedJob()
    observed.run("a", "b")
    observed.oracle.reached_outside(observed.run("b", "a").so_far())
    observed.run("b", "a", "c")
    observed.world.run(1)
    observed.run("a")
    with pytest.raises(Violation, match=r"run 4, sees .* as end 0; run 2 saw"):
        observed.world.run(2)


@pytest.mark.parametrize(("result", "words"), [("a #2", "an earlier run got 'a #1'"), ("b #1", "gets 'b #1' for 'a'")])
def test_a_result_is_that_of_its_own_call_and_stays_the_same(result, words):
    observed = ObservedJob()
    observed.run("a")
    observed.run().saw("a", "a", result)
    with pytest.raises(Violation, match=words):
        observed.world.run(1)
