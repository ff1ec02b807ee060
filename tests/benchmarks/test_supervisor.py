"""A benchmark has a time limit, and leaves no process behind. All processes here are real."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from simulations.processes.bench.supervisor import TIMED_OUT
from tests.support.waiting import PATIENCE, block_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt its descendants")

# It never stops its server, which has its own session and a child, and ignores every signal that asks it to end.
CARELESS = """
import signal, subprocess, sys
from simulations.processes.bench.supervisor import supervised

with supervised(grace={grace}):
    try:
        {before}
        subprocess.Popen(["sh", "-c", "trap '' INT TERM HUP; sleep 300 & echo $$ $!; wait"], start_new_session=True)
        sys.exit(int(input()))
    finally:
        print("cleaned up")
"""


@pytest.fixture
def start(tmp_path):
    started = []

    def start(program, *arguments, hangup="SIG_DFL"):
        program = f"import signal; signal.signal(signal.SIGHUP, signal.{hangup})\n{program}"
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        started.append(subprocess.Popen([sys.executable, "-c", program, *arguments], cwd=tmp_path, text=True, **pipes))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.terminate()
    for pid in processes_in(tmp_path):
        os.kill(pid, signal.SIGKILL)


def processes_in(folder):
    """The command lines of the processes that work in a folder or below it, by process id."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cwd").readlink().is_relative_to(folder):
                found[int(process.name)] = (process / "cmdline").read_text()
    return found


@pytest.fixture
def careless(start, tmp_path):
    def careless(*, grace=PATIENCE, before="", **options):
        benchmark = start(CARELESS.format(grace=grace, before=before), **options)
        server, its_child = map(int, benchmark.stdout.readline().split())
        assert {server, its_child} <= processes_in(tmp_path).keys()
        return benchmark

    return careless


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_benchmark_cleans_up_and_leaves_no_process(careless, tmp_path, number):
    benchmark = careless()
    benchmark.send_signal(number)
    assert benchmark.wait(PATIENCE) == 128 + number
    assert not processes_in(tmp_path)
    assert benchmark.stdout.read() == "cleaned up\n"


def test_a_benchmark_that_does_not_react_is_killed_with_its_processes(careless, tmp_path):
    benchmark = careless(grace=0.05, before="signal.signal(signal.SIGINT, signal.SIG_IGN)")
    benchmark.terminate()
    assert benchmark.wait(PATIENCE) == 128 + signal.SIGTERM
    assert not processes_in(tmp_path)


@pytest.mark.parametrize("code", [0, 3])
def test_under_nohup_a_benchmark_runs_to_its_end_and_leaves_no_process(careless, tmp_path, code):
    benchmark = careless(hangup="SIG_IGN")
    benchmark.send_signal(signal.SIGHUP)
    benchmark.communicate(f"{code}\n", PATIENCE)
    assert benchmark.returncode == code
    assert not processes_in(tmp_path)


def test_a_benchmark_cleans_up_when_its_supervisor_is_killed(careless):
    benchmark = careless()
    benchmark.kill()
    assert benchmark.stdout.readline() == "cleaned up\n"


def test_a_benchmark_is_stopped_at_its_time_limit(start, tmp_path):
    program = "import simulations.processes.bench.__main__ as runner; runner.QUICK_SECONDS = 0.05; runner.main()"
    benchmark = start(program, "load", "{}", "rows.json")
    assert benchmark.wait(PATIENCE) == TIMED_OUT
    assert not processes_in(tmp_path)
    assert "time limit of 0.05 s" in benchmark.stderr.read()


def test_the_command_passes_a_signal_on_and_starts_no_further_benchmark(start, tmp_path):
    command = start("from simulations.processes.bench.command import bench; bench()", "load", "idle-epoch")
    block_until(lambda: any("folder_load" in line for line in processes_in(tmp_path).values()))
    command.terminate()
    assert command.wait(PATIENCE) == 128 + signal.SIGTERM
    assert not processes_in(tmp_path)
    assert not list((tmp_path / "bench-results").iterdir())
    assert "idle-epoch" not in command.stdout.read()
