"""What a process can tell of the death of the one before it."""

import faulthandler

import pytest

from participant.agents.failures.deaths import CRASHED, KILLED, UNKNOWN
from participant.runtime.shared.user_code import cause_of_death
from participant.runtime.shared.user_code.cause_of_death import FILE, CauseOfDeath


@pytest.fixture
def counters(tmp_path, monkeypatch):
    """The kernel's counters. The test run keeps its own `faulthandler`."""
    path = tmp_path / "vmstat"
    path.write_text("pgfault 7\noom_kill 2\n")
    monkeypatch.setattr(cause_of_death, "_COUNTERS", path)
    for name in ("is_enabled", "enable", "disable"):
        monkeypatch.setattr(faulthandler, name, lambda *_: False)
    return path


@pytest.mark.parametrize(
    ("after", "words", "cause"),
    [
        ("pgfault 9\noom_kill 2\n", "", KILLED),
        ("oom_kill 3\n", "", CRASHED),
        ("oom_kill 2\n", "Segmentation fault", CRASHED),
    ],
)
def test_a_death_counts_as_a_kill_without_an_oom_or_a_crash_report(tmp_path, counters, caplog, after, words, cause):
    dead = CauseOfDeath(tmp_path)
    dead.prepare()
    counters.write_text(after)
    with (tmp_path / FILE).open("a") as file:
        file.write(words)
    assert CauseOfDeath(tmp_path).previous == cause
    assert words in caplog.text
    assert CauseOfDeath(tmp_path).previous == UNKNOWN, "it tells only of the process before"
    dead.close()


def test_the_cause_is_unknown_where_the_system_does_not_count(tmp_path, counters):
    counters.unlink()
    CauseOfDeath(tmp_path).prepare()
    assert CauseOfDeath(tmp_path).previous == UNKNOWN
