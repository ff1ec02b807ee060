"""The comparison with peers. With PEERS_PYTHON set to a Python that has all three, they run, too."""

import os
import shutil
import venv
from pathlib import Path

import pytest
from click.testing import CliRunner

from simulations.real.bench.command import bench
from simulations.real.bench.measure import row_of
from simulations.real.bench.peers import table
from simulations.real.bench.peers.installed import PACKAGES, find
from simulations.real.bench.peers.load import Load, latency_of, measure_load
from simulations.real.bench.peers.mesh import mesh
from simulations.real.bench.peers.running import python_program
from tests.prerequisites import ROOT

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


def test_the_figures_of_the_readme_are_those_of_the_performance_page():
    assert table.written_in(table.README) == table.headlines(table.written_in(table.PERFORMANCE))


def test_writing_changes_both_tables_and_nothing_else():
    before = table.README.read_text(), table.PERFORMANCE.read_text()
    old = table.written_in(table.PERFORMANCE)
    rows = [row_of("peers", case, "s / Flink 2", [(1.234, 0.5)], bar=1, unit="s") for case in table.HEADLINES]
    table.write(table.table(rows, {"cores": 2, "processor": "x", "python": "3", "fsync_ms": 1.0, "load": [0.0]}))
    assert f"| {table.MESH} | 1,200 ms | Flink 2: 500 ms |\n" in table.README.read_text()
    assert "| Flink 2: 500 ms | 2.5 (2.5 to 2.5) |\n" in table.PERFORMANCE.read_text()
    table.write(old)
    assert (table.README.read_text(), table.PERFORMANCE.read_text()) == before


def test_each_missing_peer_is_named_with_how_to_install_it():
    result = CliRunner().invoke(bench, ["peers", "--peers-python", python_with()])
    assert result.exit_code == 1
    for package in PACKAGES.values():
        assert f"peers/bin/python -m pip install {package}`" in result.output


def test_flink_is_missing_without_java(monkeypatch):
    python = python_with(*PACKAGES.values())
    monkeypatch.setenv("PATH", "")
    found = find(python)
    assert found.versions == {"DBOS": "1", "Bytewax": "1"}
    assert found.missing[0].startswith("Flink is missing: install a JDK")


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("peers --write --peers-python peers/bin/python", "needs all peers"),
        ("peers --write --tiny", "mean nothing"),
        ("peers --peers-python README.md", "does not run as Python"),
        ("idle-epoch --write", "are for `cleancut bench peers`"),
    ],
)
def test_a_run_that_cannot_give_what_is_asked_does_not_begin(words, problem):
    python_with("dbos")
    result = CliRunner().invoke(bench, words.split())
    assert result.exit_code
    assert problem in result.output


def test_a_pause_counts_for_all_messages_that_were_due_in_it_but_not_in_the_warm_up():
    handled = [number / 1000 + 0.001 for number in range(5000)]
    handled[:900], handled[2000:2100] = [0.9] * 900, [2.1] * 100
    assert latency_of("it", handled, [2, 4], LOAD) == pytest.approx((0.061, 0.1))


def test_a_program_that_skips_messages_or_snapshots_gets_no_figure():
    with pytest.raises(RuntimeError, match="every message"):
        latency_of("it", [5.0] * 4999 + [0.0], [2, 4], LOAD)
    with pytest.raises(RuntimeError, match="0 of 2 snapshots"):
        latency_of("it", [5.0] * 5000, [0.5], LOAD)


async def test_the_programs_for_cleancut_do_their_work():
    assert (await measure_load(python_program("folder_load"), Load(0.2, warm_up=0, rate=500, interval_ms=100))).p99 > 0
    async with mesh(python_program("local_mesh"), 3, 1) as snapshot:
        assert await snapshot() > 0


@pytest.mark.timeout(600)
@pytest.mark.skipif("PEERS_PYTHON" not in os.environ, reason="set PEERS_PYTHON to a Python that has the peers")
def test_all_peers_do_their_work():
    result = CliRunner().invoke(bench, ["peers", "--tiny", "--peers-python", os.environ["PEERS_PYTHON"]])
    assert result.exit_code == 0, result.output
    assert all(f"| {peer} " in result.output for peer in PACKAGES)
