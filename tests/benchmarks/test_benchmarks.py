"""Each benchmark runs in a tiny size and gives a well-formed document.

Nothing here looks at a number: no timed tests.
"""

import json
import math
import tempfile
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from simulations.processes.bench.catalog import GROUPS, NAMES, module_of, run_benchmark, title_of
from simulations.processes.bench.command import bench
from simulations.processes.bench.measure import Row, Settings, round_robin, row_of
from simulations.processes.bench.slow_bucket import count_sequential
from tests.support.prerequisites import need_kafka, program


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def _in_an_open_folder(monkeypatch):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o711)  # root runs PostgreSQL as nobody
        monkeypatch.chdir(folder)
        yield


@pytest.mark.thorough(but=["call-http"])
@pytest.mark.timeout(900)  # some start dozens of processes, beside other tests
@pytest.mark.parametrize("name", NAMES)
async def test_each_benchmark_runs_at_tiny_size_and_returns_rows_with_samples(name, request):
    if name in {"batch", "batch-chat", "call-postgres", "features", "one-url", "operations", "workflow"}:
        program("initdb")
        request.getfixturevalue("_in_an_open_folder")
    if name.startswith("stream"):
        need_kafka()
    if name == "syncs":
        program("gcc")
    rows = await run_benchmark(name, Settings(size="tiny"))
    assert rows
    for row in rows:
        assert row.benchmark == name == module_of(name).NAME
        assert row.case
        assert row.metric
        assert row.unit
        assert row.samples
        assert row.low <= row.ratio <= row.high
        assert all(
            math.isfinite(value) and (value > 0 or value == row.bar) for sample in row.samples for value in sample
        )


@pytest.mark.thorough(but=["call-http"])
@pytest.mark.parametrize("name", NAMES)
def test_each_benchmark_states_its_metric_baseline_and_bound(name):
    text = module_of(name).__doc__
    assert "Reference" in text
    assert "Bound:" in text
    assert title_of(name).endswith(".")


def test_the_command_writes_a_document_with_machine_versions_and_samples(tmp_path):
    result = CliRunner().invoke(bench, ["--tiny", "--json", "out/found.json", "idle-epoch"])
    assert result.exit_code == 0, result.output
    assert "idle-epoch" in result.output
    document = json.loads((tmp_path / "out" / "found.json").read_text())
    assert document["size"] == "tiny"
    assert document["failed"] == []
    assert document["machine"]["libraries"]["msgspec"]
    assert document["machine"]["cores"] >= 1
    [benchmark] = document["benchmarks"]
    assert benchmark["name"] == "idle-epoch"
    for row in benchmark["rows"]:
        assert row["samples"]
        assert row["met"] in {True, False}


def test_an_unknown_benchmark_name_lists_the_valid_ones():
    result = CliRunner().invoke(bench, ["no-such"])
    assert result.exit_code == 2
    assert "no-such" in result.output
    assert "idle-epoch" in result.output


def test_each_group_consists_of_benchmarks():
    assert {name for group in GROUPS.values() for name in group} <= set(NAMES)


async def test_systems_alternate_and_the_first_one_rotates_each_cycle():
    ran = []

    async def measure(name):
        ran.append(name)
        return len(ran)

    found = await round_robin({name: partial(measure, name) for name in "abc"}, 3)
    assert "".join(ran) == "abcbcacab"
    assert found["a"] == [1, 6, 8]


def test_overlapping_requests_count_as_one_round_trip():
    assert count_sequential([]) == 0
    assert count_sequential([(1, 9), (1, 3), (2, 4), (3, 5), (6, 7)]) == 3


def test_a_benchmark_that_fails_is_reported_and_the_command_exits_with_1(monkeypatch):
    monkeypatch.setitem(GROUPS, "broken", ("broken",))
    result = CliRunner().invoke(bench, ["--tiny", "--json", "found.json", "broken"])
    assert result.exit_code == 1
    assert "broken" in result.output


def test_a_row_reports_median_spread_and_whether_the_target_is_met():
    row = row_of("b", "c", "m", [(1.0, 2.0), (3.0, 2.0), (2.0, 2.0)], bar=0.9)
    assert row.low == 0.5
    assert row.ratio == 1.0
    assert row.high == 1.5
    assert row.met is False
    assert row_of("b", "c", "m", [(1.0, 1.0)], bar=0.9, at_least=True).met is True
    assert row_of("b", "c", "m", [(1.0, 1.0)]).met is None


def test_a_row_without_samples_or_with_an_empty_reference_is_refused():
    with pytest.raises(ValueError, match="nothing was measured"):
        row_of("b", "c", "m", [])
    with pytest.raises(ValueError, match="nothing was measured"):
        row_of("b", "c", "m", [(1.0, 0.0)])


def test_rows_round_trip_through_json():
    import msgspec

    row = row_of("b", "c", "m", [(1.0, 2.0)], bar=1.0, unit="s", notes="n")
    assert msgspec.json.decode(msgspec.json.encode(row), type=Row) == row
