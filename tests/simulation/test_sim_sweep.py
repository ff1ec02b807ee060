"""``cleancut simulate sweep``: processes that die, numbers that do not depend on who ran what, and how it ends."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import closing
from functools import partial
from itertools import permutations
from pathlib import Path

import pytest

from coordinator.cli.exits import Failure
from coordinator.cli.root import run as cleancut
from simulations.options import OPT_IN_WORKLOADS, decode_run
from simulations.run import Outcome
from simulations.sweeps import pool, progress
from simulations.sweeps.pool import run_here
from simulations.sweeps.seed_process import SeedProcess
from simulations.sweeps.seeds import LOST, Totals, generate_run, run_seed, workload_among_all
from simulations.workloads import catalog

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


# --- in the processes
# -----------------------------------------------------------------------------------------------------


def quick(seed, mutant):
    return Outcome(seed=seed, digest=f"{seed:032x}", events=seed)


def killed_at_three(seed, mutant):
    if seed == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    return quick(seed, mutant)


def gone_at_two(seed, mutant):
    if seed == 2:
        os._exit(7)
    return quick(seed, mutant)


def stopped_by_hand(seed, mutant):
    """As Ctrl-C in a terminal, where each process gets the signal."""
    os.kill(os.getpid(), signal.SIGINT)
    return quick(seed, mutant)


class Unready:
    """Ends the process that only wants to take it in."""

    def __reduce__(self):
        return os._exit, (9,)


def outcomes(seeds, **options):
    return [outcome for outcome in run_here(iter(seeds), **options) if outcome is not None]


@pytest.mark.thorough(but=["1"])
@pytest.mark.parametrize("jobs", [1, 3])
def test_a_process_that_is_killed_is_reported_with_its_seed_and_the_others_continue(jobs):
    found = {outcome.seed: outcome for outcome in outcomes(range(8), jobs=jobs, run_one=killed_at_three)}
    assert sorted(found) == list(range(8))
    lost = found.pop(3)
    assert lost.kind == "crash"
    assert lost.invariant == LOST
    assert lost.text == "ProcessLost: the process that ran it was killed by SIGKILL (out of memory?)"
    assert all(outcome.ok for outcome in found.values())


def hangs_at_one(seed, mutant):
    if seed == 1:
        signal.pause()
    return quick(seed, mutant)


def test_a_seed_that_hangs_times_out_and_the_others_continue():
    found = outcomes(range(3), jobs=1, run_one=hangs_at_one, timeout=2)
    assert [(outcome.seed, outcome.invariant) for outcome in found] == [(0, ""), (1, "TimedOut"), (2, "")]


def test_the_child_of_a_dask_worker_is_replaced_after_a_seed_hangs():
    with closing(SeedProcess()) as process:
        found = [process.run(partial(hangs_at_one, mutant=""), seed, 2) for seed in range(3)]
        died = process.run(partial(gone_at_two, mutant=""), 2, 60)
    assert [outcome.invariant for outcome in found] == ["", "TimedOut", ""]
    assert "exit code 7" in died.text


def test_a_process_that_ends_by_itself_is_reported_with_its_exit_code():
    found = {outcome.seed: outcome.text for outcome in outcomes(range(4), jobs=2, run_one=gone_at_two)}
    assert found == {0: "", 1: "", 2: "ProcessLost: the process that ran it ended with exit code 7", 3: ""}


@pytest.mark.thorough
def test_processes_that_exit_during_startup_end_the_sweep():
    with pytest.raises(Failure, match="ended with exit code 9 before it began"):
        outcomes(range(4), jobs=2, run_one=Unready())


def test_processes_leave_an_interrupt_to_their_parent():
    assert len(outcomes(range(2), jobs=1, run_one=stopped_by_hand)) == 2


def test_stopping_a_sweep_early_leaks_no_process():
    running = run_here(iter(range(1000)), jobs=2, run_one=quick)
    next(outcome for outcome in running if outcome is not None)
    workers = running.gi_frame.f_locals["workers"]
    processes = [worker.process for worker in workers]
    running.close()
    assert processes
    assert not any(process.is_alive() for process in processes)


@pytest.mark.thorough
def test_two_processes_give_the_same_results_as_one():
    one = Totals()
    two = Totals()
    for outcome in outcomes(range(2, 6), jobs=2, run_one=run_seed):
        two.add(outcome)
    for seed in range(2, 6):
        one.add(run_seed(seed))
    assert one == two
    assert int(one.digest, 16)


# --- sums
# -----------------------------------------------------------------------------------------------------------------


def test_in_which_order_outcomes_come_makes_no_difference():
    some = [
        Outcome(seed=1, digest="f" * 32, events=3, probes={"a": 1}),
        Outcome(seed=2, kind="safety", invariant="I1", digest="e" * 32),
        Outcome(seed=3, kind="liveness", invariant="L2", digest="1" * 32, fired={"crash": 2}),
    ]
    found = []
    for order in permutations(some):
        totals = Totals()
        for seed_outcome in order:
            totals.add(seed_outcome)
        found.append(totals)
    assert all(result == found[0] for result in found)
    assert [failure.seed for failure in found[0].failures] == [2, 3]
    assert found[0].failures_count == 2


def test_of_many_failures_those_of_the_smallest_seeds_are_kept():
    totals = Totals()
    for seed in range(100, 0, -1):
        totals.add(Outcome(seed=seed, kind="safety", invariant="I1"))
    assert [failure.seed for failure in totals.failures] == list(range(1, 21))
    assert totals.failures_count == 100


# --- the command
# ----------------------------------------------------------------------------------------------------------


class Sweep:
    """The command with outcomes that are given."""

    def __init__(self, monkeypatch, capsys):
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        self.asked = []

    def __call__(self, *arguments, outcomes=(), ends=None):
        self.asked = []

        def run_instead(seeds, **_):
            kinds = dict(outcomes)
            for seed in seeds:
                self.asked.append(seed)
                kind = kinds.get(seed, "")
                yield Outcome(seed=seed, kind=kind, invariant="I1" if kind else "", text=f"what {seed} broke")
                yield None
            if ends is not None:
                raise ends

        self._monkeypatch.setattr(pool, "run_here", run_instead)
        code = cleancut(["simulate", "sweep", "--seeds", "0..9", *arguments])
        printed = self._capsys.readouterr()
        return code, printed.out, printed.err


@pytest.fixture
def sweep(monkeypatch, capsys):
    return Sweep(monkeypatch, capsys)


@pytest.mark.parametrize(
    ("kinds", "code"),
    [
        ({}, 0),
        ({3: "liveness"}, 1),
        ({3: "liveness", 4: "safety"}, 4),
        ({3: "liveness", 4: "safety", 5: "crash"}, 70),
    ],
)
def test_the_worst_finding_is_the_exit_code(sweep, kinds, code):
    found, out, err = sweep(outcomes=kinds.items())
    assert found == code
    assert "10 seeds in " in out
    for seed, kind in kinds.items():
        assert f"seed {seed}: {kind} what {seed} broke" in err, "at once"
        assert f"seed {seed}: {kind} what {seed} broke" in out, "and at the end"
    assert ("cleancut simulate run --seed 3" in out) == bool(kinds)


def test_sweep_gives_half_its_seeds_to_opt_in_workloads_and_few_lack_recovery():
    seeds = range(600)
    chosen = Counter(workload_among_all(seed) for seed in seeds)
    assert chosen.keys() == {"", *OPT_IN_WORKLOADS}
    assert 0.42 < 1 - chosen[""] / len(seeds) < 0.55
    worlds = [generate_run(seed, workload=workload_among_all(seed)).options for seed in seeds]
    assert 0.05 < sum(not world.recovery for world in worlds) / len(seeds) < 0.13
    assert sum(world.turns for world in worlds) / len(seeds) > 0.28


def test_a_sweep_of_all_workloads_reaches_every_registered_one():
    missing = set(catalog._KINDS)
    for seed in range(1000):
        missing.discard(generate_run(seed, workload=workload_among_all(seed)).options.workload)
        if not missing:
            break
    assert not missing


@pytest.mark.parametrize("target", ["sweep", "new-seeds"])
def test_make_targets_sweep_all_workloads(target):
    commands = subprocess.check_output(
        ["make", "--dry-run", target, "STAMP="], cwd=Path(__file__).parents[2], text=True
    )
    assert "simulate sweep --workload all " in commands


def test_a_failure_among_all_workloads_is_printed_and_saved_with_its_own_workload(sweep, tmp_path):
    seed = next(seed for seed in range(10) if workload_among_all(seed))
    plain = next(seed for seed in range(10) if not workload_among_all(seed))
    failing = [(seed, "safety"), (plain, "safety")]
    _, out, _ = sweep("--workload", "all", outcomes=failing)
    assert f"cleancut simulate run --seed {seed} --workload {workload_among_all(seed)}\n" in out
    assert f"cleancut simulate run --seed {plain}\n" in out
    sweep("--workload", "all", "--save", str(tmp_path), outcomes=failing)
    saved = decode_run((tmp_path / f"seed-{seed}.json").read_bytes())
    assert saved.options == generate_run(seed, workload=workload_among_all(seed)).options


def test_no_seed_starts_after_the_failure_limit(sweep):
    code, out, _ = sweep("--stop-at", "2", outcomes=[(2, "safety"), (4, "safety"), (6, "safety")])
    assert code == 4
    assert sweep.asked == [0, 1, 2, 3, 4]
    assert "failed: 2 (safety I1 2)" in out
    code, _, _ = sweep("--keep-going", outcomes=[(2, "safety"), (4, "safety")])
    assert len(sweep.asked) == 10


def test_ctrl_c_ends_the_sweep_with_partial_totals(sweep):
    code, out, _ = sweep(ends=KeyboardInterrupt())
    assert code == 130
    assert "10 seeds in " in out
    assert "interrupted after 10 of 10 seeds" in out
    code, _, _ = sweep(ends=KeyboardInterrupt(), outcomes=[(1, "safety")])
    assert code == 4, "a finding is worth more"
    code, out, _ = sweep("--json", ends=KeyboardInterrupt())
    assert code == 130
    assert json.loads(out)["interrupted"] is True


def test_failing_seeds_are_stored_as_replay_files(sweep, tmp_path):
    folder = tmp_path / "some" / "failures"
    code, out, err = sweep("--save", str(folder), outcomes=[(2, "safety"), (7, "liveness")])
    assert code == 4
    assert sorted(file.name for file in folder.iterdir()) == ["seed-2.json", "seed-7.json"]
    assert f"({folder}/seed-7.json)" in err
    assert f"cleancut simulate replay {folder}/seed-2.json" in out
    stored = decode_run((folder / "seed-2.json").read_bytes())
    assert stored.options.seed == 2
    assert stored.invariant == "I1"
    assert stored.build


def test_without_a_terminal_there_are_plain_lines_and_with_json_none(sweep, monkeypatch):
    monkeypatch.setattr(progress, "LINE_SECONDS", 0)
    _, _, err = sweep()
    assert "10 of 10 seeds; " in err
    assert "seeds/s" in err
    assert "events/s" in err
    assert "probes 0/" in err
    assert "\x1b" not in err
    code, out, err = sweep("--json", outcomes=[(1, "safety")])
    assert code == 4
    assert err == ""
    assert json.loads(out)["failures"] == [{"seed": 1, "kind": "safety", "text": "what 1 broke"}]


def test_on_a_terminal_there_is_a_bar(sweep, monkeypatch, capsys):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True, raising=False)
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "160")
    _, _, err = sweep(outcomes=[(1, "safety")])
    assert "10/10" in err
    assert "failed 1" in err
    assert "seed 1: safety what 1 broke" in err


def test_a_rare_state_that_was_not_reached_fails_the_sweep_only_on_demand(sweep):
    code, out, _ = sweep("--probes")
    assert code == 1
    assert "probes never reached: " in out
    assert "seal.applied" in out


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--stop-at", "1", "--keep-going"], "mutually exclusive"),
        (["--jobs", "2", "--dask", "tcp://127.0.0.1:1"], "--jobs cannot be combined with --dask"),
        (["--mutant", "dragon"], "there is no mutant 'dragon'; there are "),
        (["--jobs", "0"], "range"),
        (["--seeds", "9..1"], "is not A..B"),
        (["--seeds", "0.." + "9" * 5000], "is not A..B"),
        (["--seeds", "-1..3"], "is not A..B"),
        (["--dask", "anywhere"], "'anywhere' is not a valid Dask scheduler address"),
        (["--dask", "smb://host:1"], "not a valid Dask scheduler address"),
        (["--dask", "tcp://host:99999"], "not a valid Dask scheduler address"),
        (["--save", __file__], "is a file"),
    ],
)
def test_invalid_sweep_options_are_a_usage_error(sweep, arguments, sentence):
    code, _, err = sweep(*arguments)
    assert code == 2
    assert sentence in err
    assert len(err) < 2000


def test_without_dask_the_extra_is_reported(sweep, monkeypatch):
    monkeypatch.setitem(sys.modules, "distributed", None)
    code, _, err = sweep("--dask", "tcp://127.0.0.1:8786")
    assert code == 2
    assert "--dask needs Dask, which is not installed" in err
    assert "pip install 'distributed>=" in err
