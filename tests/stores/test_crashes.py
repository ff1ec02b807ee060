"""SIGKILL and a power cut at every seventh system call of a publish and of a collection. slow_crashes.py tries each."""

import pytest

from tests.stores.crash_runner import crashes

pytestmark = pytest.mark.timeout(600)


@pytest.mark.thorough(but=["publish"])
@pytest.mark.parametrize("job", ["publish", "collect"])
def test_nothing_that_was_acknowledged_is_lost_and_the_program_continues(tmp_path, job):
    ended = crashes(tmp_path, job, "7")
    assert ended.returncode == 0, ended.stderr
    assert len(ended.stdout.split()) >= 3


def test_without_fsync_the_power_cut_loses_an_epoch(tmp_path):
    assert "after a power cut at call 1001" in crashes(tmp_path, "publish", "1000", "no-fsync").stderr
