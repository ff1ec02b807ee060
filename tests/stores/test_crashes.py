"""SIGKILL and a power cut at every seventh system call of a publish and of a collection. slow_crashes.py tries each."""

import os
import subprocess
import sys

import pytest

from tests.support.prerequisites import ROOT, leave_out, program

pytestmark = pytest.mark.timeout(600)


def crashes(folder, *arguments):
    if os.geteuid() or not os.path.exists("/dev/loop-control"):
        leave_out("this test mounts an image file; run it as root on Linux")
    program("mkfs.ext4")
    # With a mount namespace of its own no mount stays, however it ends.
    command = [program("unshare"), "--mount", sys.executable, "-m", "tests.stores.crashes", folder, *arguments]
    try:
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    finally:
        for image in folder.glob("*.img"):
            image.unlink()


@pytest.mark.thorough(but=["publish"])
@pytest.mark.parametrize("job", ["publish", "collect"])
def test_nothing_that_was_acknowledged_is_lost_and_the_program_continues(tmp_path, job):
    ended = crashes(tmp_path, job, "7")
    assert ended.returncode == 0, ended.stderr
    assert len(ended.stdout.split()) >= 3


def test_without_fsync_the_power_cut_loses_an_epoch(tmp_path):
    assert "after a power cut at call 1001" in crashes(tmp_path, "publish", "1000", "no-fsync").stderr
