from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLES = sorted(path for path in Path(__file__).parent.glob("*.py") if not path.name.startswith("test_"))


@pytest.mark.timeout(180)
def test_the_examples_of_the_public_api_type_check_and_their_mistakes_do_not(tmp_path):
    """In a process of its own: mypy raises the limit of recursion, and later tests rely on the usual one."""
    root = Path(__file__).parents[2]
    arguments = ["--config-file", str(root / "pyproject.toml"), "--cache-dir", str(root / ".mypy_cache")]
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *arguments, *EXAMPLES], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
