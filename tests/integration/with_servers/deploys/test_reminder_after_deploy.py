"""A cancelled child and a step with a new client both continue in another process, after an unrelated edit."""

import subprocess
import sys
from pathlib import Path

PROGRAM = Path(__file__).parents[3] / "support/programs/reminding_program.py"


def test_an_order_finishes_after_a_crash_and_an_unrelated_edit(tmp_path):
    def run(code, *arguments):
        (tmp_path / "shop.py").write_text(code)
        command = [sys.executable, "shop.py", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60).split()

    code = PROGRAM.read_text()
    assert run(code, "crash") == ["packed", "reminded"]
    assert run(code.replace("Hello", "Welcome")) == ["reminded", "shipped"]
