"""Runs `crashes.py`, or skips the test where it cannot mount an image."""

import os
import subprocess
import sys

from tests.support.prerequisites import ROOT, leave_out, program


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
