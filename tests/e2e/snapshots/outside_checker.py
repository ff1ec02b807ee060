"""Runs `examples/check_cut.py` in a process that cannot import Cleancut."""

import subprocess
import sys
from pathlib import Path

CHECKER = Path(__file__).parents[3] / "examples/check_cut.py"
WITHOUT_CLEANCUT = f"""
import runpy, sys
sys.modules.update(dict.fromkeys(["cleancut", "protocol", "participant", "coordinator", "simulations"]))
runpy.run_path({str(CHECKER)!r}, run_name="__main__")
"""


def check(store, secret):
    command = [sys.executable, "-c", WITHOUT_CLEANCUT, store, secret]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert not ended.stderr
    return ended.returncode, ended.stdout
