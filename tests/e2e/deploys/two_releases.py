"""Runs this version beside an earlier release, whose code comes from the repository's history."""

import subprocess
import sys

import pytest

from protocol.data_format import DATA_FORMAT
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.prerequisites import program
from tests.support.waiting import block_until

LAST_RELEASE = "d5c1e2f"
"""The commit of 0.8.0. It has another data format and protocol than this version."""
TOO_NEW = f"has format {DATA_FORMAT}, and this version of Cleancut reads up to"


def extract(commit, folder):
    packages = ("cleancut", "coordinator", "participant", "protocol", "simulations")
    archive = subprocess.run([program("git"), "archive", commit, *packages], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("this clone lacks the history of the earlier releases")
    folder.mkdir()
    subprocess.run([program("tar"), "x", "-C", folder], input=archive.stdout, check=True)


class TwoReleases:
    """Processes of an earlier release (`old`) and of this version (`new`) in one folder."""

    def __init__(self, commit, folder, cleanup):
        self.folder = folder
        self.cleanup = cleanup
        self.old = folder / "old"
        self.new = ROOT
        extract(commit, self.old)

    def start(self, code, name, *arguments):
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen([sys.executable, *arguments], stdout=log, stderr=log, **self._place(code))
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def try_run(self, code, *arguments):
        command = [sys.executable, *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=180, check=False, **self._place(code))

    def run(self, code, *arguments):
        ended = self.try_run(code, *arguments)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    def _place(self, code):
        return {"cwd": self.folder, "env": {**ENVIRONMENT, "PYTHONPATH": str(code)}}

    def wait_for_log(self, name, text):
        block_until(lambda: text in (self.folder / f"{name}.log").read_text(), f"{name} logs {text!r}", seconds=90)
