"""Ways of checkpointing side by side: their runs, what is measured of them, and their mutants."""

import re
from collections import Counter
from itertools import pairwise, permutations
from pathlib import Path

import pytest

from protocol.snapshot.chandy_lamport import SnapshotMachine
from simulations.components.strategies import literature
from simulations.components.strategies.bugs import BUGS
from simulations.components.strategies.machines.catalog import STRATEGIES
from simulations.components.strategies.pictures import pictures
from simulations.components.strategies.report import summary
from simulations.components.strategies.runs import Comparison, Finding, run_seed
from simulations.components.strategies.script import Costs, Hop, Job, Script, Setup, generate_script
from simulations.components.strategies.traffic import WORKLOADS, Flow, Member, Traffic, workload
from simulations.components.strategies.world import World
from simulations.world.prng import stream

pytestmark = pytest.mark.simulation

DOCS = Path(__file__).parents[2] / "docs"
FREE = Costs(network=0, cut=0, store=0, sync=0, restart=2, replay=0, encoded_per_second=1e18, stored_per_second=1e18)


def harsh(seed):
    """Any graph, and all is slow: failures come in the middle of epochs, writes and other recoveries."""
    random = stream(seed, "harsh")
    count = random.between(2, 5)
    flows = tuple(Flow(a, b, 0.9 / (count - 1)) for a, b in permutations(range(count), 2) if random.chance(3, 4))
    members = tuple(Member(f"p{who}", 1, random.pick([0.01, 0.3, 0.8])) for who in range(count))
    costs = Costs(**{name: random.pick([0.01, 0.3, 1.5]) for name in ("network", "store", "sync", "restart")})
    return Setup(Traffic("harsh", members, flows), interval=3, mtbf=random.pick([1, 8]), costs=costs)


def compared(setup, seeds=(0,)):
    comparison = Comparison(setup)
    for seed in seeds:
        comparison.add(run_seed(setup, STRATEGIES, seed))
    assert comparison.finding is None
    return comparison


def first_finding(bug):
    names = [name for name, strategy in STRATEGIES.items() if BUGS[bug].__base__ is strategy]
    return next(found for seed in range(100) if isinstance(found := run_seed(harsh(seed), names, seed, bug), Finding))


def test_every_strategy_recovers_on_any_graph_whenever_the_failure_comes():
    for seed in range(50):
        for measures in compared(harsh(seed), [seed]).measures.values():
            assert measures.losses.recovery.counts.total() == 4


@pytest.mark.parametrize("name", WORKLOADS)
def test_a_workload_runs_and_has_the_rates_that_it_states(name):
    traffic = workload(name, 5)
    compared(Setup(traffic, mtbf=5))
    jobs = generate_script(Setup(traffic, mtbf=2000), 0).jobs
    counts = Counter((a.who, b.who) for job in jobs for a, b in pairwise(job.hops))
    assert counts == pytest.approx({(a, b): rate * jobs[-1].at for a, b, rate in traffic.flows}, rel=0.3)


@pytest.mark.parametrize("bug", BUGS)
def test_a_mutant_is_caught_as_its_row_says(bug):
    found = first_finding(bug)
    row = rf"^\| `{bug}` \| [^|]+ \| {found.seed + 1} \| {found.text.split(': ')[1]} \|$"
    assert re.search(row, (DOCS.parent / "simulations/mutants/README.md").read_text(), re.MULTILINE), found


def test_a_bug_in_the_products_snapshot_machine_shows_here(monkeypatch):
    monkeypatch.setattr(SnapshotMachine, "_record", lambda *_: [])
    assert any(isinstance(run_seed(harsh(seed), ["chandy-lamport"], seed), Finding) for seed in range(20))


@pytest.mark.parametrize(
    ("name", "turns", "recovery", "seconds", "written", "messages", "forced"),
    [
        ("chandy-lamport", 2, 4, 6, 12_000, 7, 0),
        ("aligned", 2, 4, 6, 12_000, 7, 0),
        ("uncoordinated", 3, 4, 7, 17_200, 0, 0),
        ("bcs", 2, 4, 6, 18_200, 0, 1),
        ("hmnr", 3, 4, 7, 17_200, 0, 0),
        ("log-based", 0, 2, 2, 38_200, 0, 0),
    ],
)
def test_metrics_of_a_small_run_match_a_manual_calculation(name, turns, recovery, seconds, written, messages, forced):
    """Two jobs go from p0 to p1. p0 has a checkpoint between them, p1 after both. Then p0 fails."""
    hops = (Hop(0, 1, 0), Hop(1, 1, 0))
    script = Script([Job(0, hops), Job(6, hops)], [(10, 0)], [[5], [9]])
    overhead, losses = World(Setup(workload("pipeline", 2), costs=FREE), script, STRATEGIES[name]).run()
    assert losses.turns.quantile(1) == pytest.approx(turns)
    assert losses.recovery.quantile(1) == pytest.approx(recovery)
    assert losses.seconds == pytest.approx(seconds)
    assert overhead.written_bytes == written
    assert overhead.messages == messages
    assert overhead.forced == forced
    assert overhead.latency.counts == {2: 2}


@pytest.mark.parametrize(("name", "pause"), [("aligned", 3), ("chandy-lamport", 0)])
def test_only_alignment_lets_a_message_wait_for_the_marker_of_a_slow_channel(name, pause):
    jobs = [Job(0, (Hop(1, 1, 0), Hop(0, 1, 6))), Job(3, (Hop(2, 1, 0), Hop(0, 1, 0)))]
    world = World(Setup(workload("hot-spot", 3), costs=FREE), Script(jobs, [(20, 0)], [[2]]), STRATEGIES[name])
    assert world.run().overhead.pause == pytest.approx(pause, abs=1e-6)


def test_dense_cyclic_traffic_rolls_only_uncoordinated_checkpoints_back_to_the_start():
    measures = compared(Setup(workload("ring", 3), interval=100, mtbf=20)).measures
    assert [name for name, measure in measures.items() if measure.losses.to_start] == ["uncoordinated"]


def test_the_order_of_seeds_makes_no_difference():
    assert summary.document(compared(harsh(1), [0, 1, 2])) == summary.document(compared(harsh(1), [2, 0, 1]))


def test_the_advice_follows_the_time_between_failures(monkeypatch):
    monkeypatch.setattr("simulations.components.strategies.script._STEPS_PER_RUN", 300)
    often, rarely = (compared(Setup(workload("bank", 2), mtbf=mtbf)) for mtbf in (20, 1e7))
    assert 'durability="turn"' in summary.advice(often)[1]
    assert 'durability="epoch"' in summary.advice(rarely)[1]
    assert ["keep runs short" in "".join(summary.caveats(result)) for result in (often, rarely)] == [False, True]


def test_nothing_is_advised_where_no_strategy_keeps_up(monkeypatch):
    monkeypatch.setattr("simulations.components.strategies.script._STEPS_PER_RUN", 300)
    comparison = compared(Setup(workload("bank", 2).changed(state=10**11), mtbf=60))
    assert summary.advice(comparison)[0].startswith("No strategy keeps up")
    assert "recoveries overlapped" in "".join(summary.caveats(comparison))


def test_batches_keep_a_run_short_and_its_bytes_right():
    traffic = Traffic(
        "dense", (Member("a", 50_000, 1e-5, 10**9, 10), Member("b", 50_000, 1e-5, 10**9, 10)), (Flow(0, 1, 50_000),)
    )
    overhead = run_seed(Setup(traffic, mtbf=1), ["log-based"], 0)["log-based"].overhead
    assert overhead.written_bytes / overhead.seconds == pytest.approx(50_000 * (3 * 200 + 4 * 10), rel=0.1)


def test_the_exact_interval_is_optimal_and_dalys_formula_matches_the_paper():
    for row in literature.intervals():
        times = [literature.run_time(row.exact * factor, row.cost, row.mtbf) for factor in (0.999, 1, 1.001)]
        assert min(times) == times[1]
        assert row.daly_excess < min(0.001, row.young_excess)
        assert row.published is None or row.daly == pytest.approx(row.published, rel=0.01)


def test_the_pictures_of_the_page_are_what_the_simulator_draws():
    stored = {path.stem: path.read_text() for path in (DOCS / "strategies").iterdir()}
    assert stored == dict(pictures()), "the code has changed: run `make docs`"
