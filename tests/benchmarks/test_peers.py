"""The comparison with peers.

With PEERS_PYTHON set to a Python that has all of them, and their servers on PATH, they run, too.
"""

import os
import shutil
import sys
import tempfile
import venv
from pathlib import Path

import pytest
from click.testing import CliRunner

from simulations.processes.bench import table
from simulations.processes.bench.catalog import NAMES, PEERS_OF
from simulations.processes.bench.command import bench
from simulations.processes.bench.installed import PEERS, find
from simulations.processes.bench.measure import Peer, peer_comparison_rows, row_alone, row_of
from simulations.processes.bench.measurements.load import Load, p99_of
from simulations.processes.bench.running import environment
from simulations.processes.bench.systems import systems
from tests.support.prerequisites import ROOT, program

MACHINE = {"cores": 2, "processor": "x", "python": "3", "fsync_ms": 1.0, "load": [0.0]}
LOAD = Load(4, warm_up=1, rate=1000)


@pytest.fixture(autouse=True)
def _beside_copies_of_the_pages(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("docs").mkdir()
    for page in (table.PERFORMANCE, table.README):
        shutil.copy(ROOT / page, page)


def python_with(*packages):
    venv.create("peers", symlinks=True)
    [site] = Path("peers").glob("lib/*/site-packages")
    for name in packages:
        folder = site / f"{name.replace('-', '_')}-1.dist-info"
        folder.mkdir()
        (folder / "METADATA").write_text(f"Name: {name}\nVersion: 1\n")
    return "peers/bin/python"


def caller(reply):
    """The command of a system that keeps nothing."""
    return [sys.executable, "-c", f"from programs.orders import *; serve_blocking(lambda key, *_: {reply})"]


def test_the_figures_of_the_readme_are_those_of_the_performance_page():
    assert all(table.written_in(table.PERFORMANCE, name) for name in PEERS_OF)
    assert table.written_in(table.README, table.HEADLINES) == table.headlines()


def test_the_page_names_its_machine_once_unless_a_table_is_from_another_run():
    def write(name, machine):
        table.write(name, table.table([row_alone(name, "case", "s", [1])], machine))
        return table.written_in(table.PERFORMANCE, table.MACHINES)

    said = [write(name, MACHINE) for name in NAMES if table.written_in(table.PERFORMANCE, name) is not None]
    assert said[-1] == table.measured_on(MACHINE)
    other = MACHINE | {"processor": "y"}
    assert write("load", other).splitlines()[1:] == [f"- `load`: {table.measured_on(other)}"]


def test_writing_updates_one_table_and_the_readme_names_the_fastest_system():
    before = table.README.read_text(), table.PERFORMANCE.read_text()
    old = table.written_in(table.PERFORMANCE, "call-http")
    peers = {name: Peer(f"{name} 2", "", "") for name in ("Fast", "Slow")}
    figures = {"Cleancut": [2, 3, 4], "Fast": [1, 1, 1], "Slow": [8, 8, 8]}
    rows = peer_comparison_rows("call-http", "wait", "ms", figures, peers, bars={"Fast": 2})
    rows += peer_comparison_rows("call-http", "rate", "a second", figures, peers, bars={"Fast": 2}, at_least=True)
    table.write("call-http", table.table(rows, MACHINE))
    readme = table.README.read_text()
    page = table.PERFORMANCE.read_text()
    assert "| wait | 3 ms (2 to 4) | Fast 2: 1 ms<br>Slow 2: 8 ms | Fast |\n" in readme
    assert "| rate |" not in readme
    assert "| wait | 3 ms (2 to 4) | **Fast 2: 1 ms** | 3 (2 to 4) |\n" in page
    table.write("call-http", old)
    assert (table.README.read_text(), table.PERFORMANCE.read_text()) == before


def test_the_readme_names_the_machine_of_each_of_its_rows_and_no_other():
    def write(name, processor, ours=3):
        row = row_of(name, name, "", [(ours, 2)], against="It 1", peer=True)
        table.write(name, table.table([row], MACHINE | {"processor": processor}))
        return table.written_in(table.README, table.HEADLINES).partition("\n\n")[2].splitlines()

    for name in PEERS_OF:
        footer = write(name, "x", ours=1)
    on_x, on_y, on_z = (table.measured_on(MACHINE | {"processor": cpu}) for cpu in "xyz")
    assert footer == write("load", "z", ours=1) == [on_x]
    assert write("call-folder", "y") == [f"- Rows 1 and 3: {on_x}", f"- Row 2: {on_y}"]
    assert write("load", "z") == [f"- Rows 1 and 3: {on_x}", f"- Row 2: {on_y}", f"- Row 4: {on_z}"]


def test_readme_shows_a_non_call_row_only_if_a_peer_is_faster():
    rows = [
        row_of("load", case, "", [(ours, 2)], against="It 1", peer=True) for case, ours in (("won", 1), ("lost", 3))
    ]
    table.write("load", table.table([*rows, row_alone("load", "alone", "cores", [9])], MACHINE))
    readme = table.README.read_text()
    assert "| lost | 3 | It 1: 2 | It |\n" in readme
    assert "| won |" not in readme
    assert "| alone |" not in readme


def test_the_readme_has_the_first_case_of_a_call_benchmark():
    figures = {"first": 1, "won": 1, "lost": 3}
    rows = [row_of("call-http", case, "", [(ours, 2)], against="It 1", peer=True) for case, ours in figures.items()]
    table.write("call-http", table.table(rows, MACHINE))
    assert [case for case in figures if f"| {case} |" in table.README.read_text()] == ["first"]


def test_a_figure_with_both_a_target_and_a_peer_is_shown_once():
    alone = row_alone("load", "CPU", "cores", [3], bar=4)
    compared = row_of("load", "CPU", "cores", [(3, 2)], against="It 1", peer=True)
    assert table.table([alone, compared], MACHINE) == table.table([compared], MACHINE)
    assert "| CPU |" in table.table([alone], MACHINE)


@pytest.mark.parametrize(
    ("rule", "said"),
    [
        ({"bar": 2}, "at most 2: met"),
        ({"bar": 2, "always": True}, "at most 2 in every run: missed by 50 %"),
        ({"bar": 2.5, "at_least": True}, "at least 2.5: missed by 20 %"),
        ({"bar": 1.999}, "at most 1.999: missed by 0.05 %"),
    ],
)
def test_a_missed_target_is_reported_with_its_margin(rule, said):
    assert table.bar_of(row_of("b", "c", "m", [(1, 1), (2, 1), (3, 1)], **rule)) == said


def test_each_missing_peer_gets_one_line_that_says_how_to_install_it(monkeypatch):
    python = python_with("bytewax", "confluent-kafka", "restate-sdk", "temporalio")
    Path("temporal").write_text("#!/bin/sh\necho 'temporal version 1.2.3 (Server 4.5.6, UI 7.8.9)'\n")
    Path("temporal").chmod(0o755)
    monkeypatch.setenv("PATH", ".")
    found, missing = find(python, PEERS)
    assert [peer.label for peer in found.values()] == ["Temporal 4.5.6 (development server)", "Bytewax 1"]
    assert [line.split()[0] for line in missing] == ["Restate", "DBOS", "LangGraph"]
    assert "-m pip install hypercorn`, and put a `restate-server` that runs on PATH (`npm install" in missing[0]


def test_user_settings_do_not_affect_the_benchmarks(monkeypatch):
    names = {"https_proxy", "AWS_ENDPOINT_URL_S3", "LANGSMITH_TRACING", "CLEANCUT_STORE", "PGHOST"}
    for name in names:
        monkeypatch.setenv(name, "x")
    assert not names & set(environment())


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("peers --write --peers-python peers/bin/python", "needs all peers"),
        ("--write --peers-python peers/bin/python", "needs all peers"),
        ("peers --write --tiny", "mean nothing"),
        ("peers --peers-python README.md", "does not run as Python"),
        ("idle-epoch --write", "no marked table"),
    ],
)
def test_a_run_that_cannot_satisfy_its_options_does_not_start(words, problem):
    python_with("dbos")
    result = CliRunner().invoke(bench, words.split())
    assert result.exit_code
    assert problem in result.output


def test_pause_latency_counts_for_all_messages_due_in_it_except_during_warm_up():
    handled = [number / 1000 + 0.001 for number in range(5000)]
    handled[:900] = [0.9] * 900
    handled[2000:2100] = [2.1] * 100
    assert p99_of("it", handled, [2, 4], LOAD) == pytest.approx(0.061)


def test_a_program_that_skips_messages_or_snapshots_gets_no_figure():
    with pytest.raises(RuntimeError, match="every message"):
        p99_of("it", [5.0] * 4999 + [0.0], [2, 4], LOAD)
    with pytest.raises(RuntimeError, match="0 of 2 snapshots"):
        p99_of("it", [5.0] * 5000, [0.5], LOAD)


async def test_a_system_that_does_not_count_or_does_not_sync_gets_no_figure():
    program("gcc")
    async with systems() as each:
        assert await each.control_syncs()
        stuck, forgetful = [await each.start(caller(reply)) for reply in ("1", "counts.get(key, 0) + 1")]
        await each.median_ms(stuck, 0)
        with pytest.raises(RuntimeError, match="the count of k0 is 1 after 1"):
            await each.median_ms(stuck, 0)
        with pytest.raises(RuntimeError, match="1 calls with 0 slow syncs"):
            await each.median_ms(forgetful, 0, sync_ms=1)
    assert forgetful.process.returncode is not None


@pytest.mark.timeout(600)
@pytest.mark.skipif("PEERS_PYTHON" not in os.environ, reason="set PEERS_PYTHON to a Python that has the peers")
def test_the_benchmark_runs_against_every_peer_system(monkeypatch):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o711)  # root runs PostgreSQL as nobody
        monkeypatch.chdir(folder)
        result = CliRunner().invoke(bench, ["peers", "--tiny", "--peers-python", os.environ["PEERS_PYTHON"]])
    assert result.exit_code == 0, result.output
    assert all(f"Cleancut / {peer} " in result.output for peer in PEERS)
