"""SIGKILL and a power cut at each system call of a publish and of a collection: `make test-stores`."""

import pytest

from tests.stores.crash_runner import crashes


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("job", "calls"), [("publish", {"write", "fsync", "link"}), ("collect", {"unlink", "rename"})])
def test_nothing_acknowledged_is_lost_and_the_program_continues(tmp_path, job, calls):
    ended = crashes(tmp_path, job, "1")
    assert ended.returncode == 0, ended.stderr
    assert {*ended.stdout.split()} >= calls
    print(job, len(ended.stdout.split()), "calls")
