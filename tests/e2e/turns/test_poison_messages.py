"""Messages that end their process, and ends of the process that no message is to blame for. Each start is a process."""

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from participant.runtime.shared.user_code.cause_of_death import _oom_kills

pytestmark = pytest.mark.timeout(300)

PROGRAM = Path(__file__).parents[1] / "programs/harmful_program.py"


def start(tmp_path, *arguments):
    return subprocess.Popen([sys.executable, PROGRAM, tmp_path / "team", *arguments], stdout=subprocess.PIPE, text=True)


def run(tmp_path, *arguments):
    """The exit code, and the lines that the program has printed."""
    with start(tmp_path, *arguments) as process:
        try:
            lines = process.communicate(timeout=90)[0].splitlines()
        finally:
            process.kill()
    return process.returncode, [json.loads(line) for line in lines]


def until_it_lives(tmp_path, *arguments, deaths_max):
    """Start the program as a supervisor does. Returns how often it died, and its reports."""
    for deaths in range(deaths_max + 1):
        code, said = run(tmp_path, *arguments)
        if not code:
            return deaths, [line for line in said if "dead" in line]
    raise AssertionError(f"it still dies after {deaths_max} deaths")


@pytest.mark.thorough(but=["step-turn"])
@pytest.mark.parametrize(
    ("way", "durability"),
    [
        ("step", "turn"),
        ("thread", "epoch"),
        ("task", "turn"),
        ("blocking", "turn"),
        ("plain", "turn"),
        ("panic", "turn"),
        ("bare thread", "turn"),
        ("anyio", "turn"),
        ("child", "turn"),
    ],
)
def test_a_message_that_kills_the_process_is_set_aside_and_can_be_retried(tmp_path, way, durability):
    # A turn that never ends runs beside it, which costs more deaths. "plain" calls os._exit, which looks like a kill.
    deaths, (first, retried) = until_it_lives(
        tmp_path, "killer", way, durability, deaths_max=10 if way == "plain" else 6
    )
    assert deaths >= 3
    assert list(first["dead"]) == ["worker/bad"]
    assert f"has killed the process {deaths} times" in first["dead"]["worker/bad"]
    assert retried["dead"] == {}
    assert retried["stopped"] == {}


@pytest.mark.thorough
@pytest.mark.parametrize(("way", "agent"), [("on_start", "worker/bad"), ("stop", "ordered/bad")])
def test_an_agent_that_must_not_skip_the_message_stops(tmp_path, way, agent):
    deaths, (report,) = until_it_lives(tmp_path, "killer", way, deaths_max=6)
    assert report["dead"] == {}
    assert list(report["stopped"]) == [agent]
    assert f"has killed the process {deaths} times" in report["stopped"][agent]


@pytest.mark.thorough
def test_turn_running_beside_a_poison_message_is_not_blamed(tmp_path):
    _, (first, _) = until_it_lives(tmp_path, "killer and busy", "step", deaths_max=8)
    assert list(first["dead"]) == ["worker/bad"]


def interrupt(tmp_path, number, *arguments):
    with start(tmp_path, *arguments) as process:
        try:
            assert json.loads(process.stdout.readline()) == {"begun": True}
            if "busy" not in arguments:
                wait_asleep(process.pid)
            process.send_signal(number)
            return process.wait(60)
        finally:
            process.kill()


def wait_asleep(pid):
    """Wait until no thread of a process runs, where the system tells."""
    while any(
        path.read_text().rpartition(")")[2].split()[0] == "R" for path in Path(f"/proc/{pid}/task").glob("*/stat")
    ):
        time.sleep(0.001)


def assert_turn_ends_well(tmp_path, *arguments):
    (tmp_path / "team.fixed").touch()
    code, said = run(tmp_path, *arguments)
    assert code == 0
    assert said[-2:] == [{"reply": "done"}, {"dead": {}, "stopped": {}, "questions": 0}]


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["sleeps", "holds the loop", "busy"])
def test_a_long_turn_outlives_many_kills_from_outside(tmp_path, way):
    if way == "busy" and _oom_kills() is None:
        pytest.skip("this system does not tell a kill from a lack of memory")
    for _ in range(5):
        assert interrupt(tmp_path, signal.SIGKILL, "long", way) == -signal.SIGKILL
    assert_turn_ends_well(tmp_path, "long", way)


@pytest.mark.thorough
def test_the_exit_of_a_signal_handler_ends_the_process_also_in_the_middle_of_a_turn(tmp_path):
    assert interrupt(tmp_path, signal.SIGTERM, "signal", "holds the loop") == 5
    assert_turn_ends_well(tmp_path, "signal", "holds the loop")


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["run", "never closed", "exit"])
def test_a_program_that_ends_by_cancelling_all_tasks_fails_no_turn_and_undoes_nothing(tmp_path, way):
    waiting = {"dead": {}, "stopped": {}, "questions": 2}
    assert run(tmp_path, "ends", way) == (0, [{"booked": True}, waiting])
    assert run(tmp_path, "ends", way) == (0, [waiting])


def test_damaged_crash_marks_file_does_not_prevent_startup(tmp_path):
    assert_turn_ends_well(tmp_path, "long", "sleeps")
    (marks,) = (tmp_path / "team").rglob("open-turns")
    assert not any(marks.read_bytes()), "an orderly end leaves no mark"
    marks.write_bytes(bytes(range(256)) * 7 + b"torn")
    assert_turn_ends_well(tmp_path, "long", "sleeps")
