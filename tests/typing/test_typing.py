from __future__ import annotations

import json
import os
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


@pytest.mark.timeout(180)
def test_pyright_reports_exactly_the_lines_that_are_marked_as_mistakes(tmp_path):
    examples = [path for path in EXAMPLES if path.stem in {"sagas", "stepper", "typed_calls", "workflows"}]
    settings = {
        "extraPaths": [str(Path(__file__).parents[2])],
        "enableTypeIgnoreComments": False,
        "reportUnnecessaryComparison": True,
    }
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    expected = set()
    for path in examples:
        source = path.read_text()
        (tmp_path / path.name).write_text(source)
        expected |= {(path.name, number) for number, line in enumerate(source.splitlines()) if "# type: ignore" in line}
    # With --outputjson, the launcher does not look for a newer version.
    command = ["pyright", "--outputjson", "--pythonpath", sys.executable]
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    errors = [report for report in json.loads(done.stdout)["generalDiagnostics"] if report["severity"] == "error"]
    assert {(Path(error["file"]).name, error["range"]["start"]["line"]) for error in errors} == expected
