"""``import cleancut`` and ``python -m cleancut`` in a process of their own, beside a user's files."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import cleancut

ROOT = Path(__file__).parents[2]


def python(folder, *arguments):
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=50)


def test_the_package_runs_as_the_command(tmp_path):
    assert python(tmp_path, "-m", "cleancut", "--version").stdout == f"cleancut {cleancut.__version__}\n"


def test_submodules_need_no_explicit_import(tmp_path):
    program = "import cleancut as c; c.sinks.FileSink, c.testing.SECRET, *map(c.stores.__getattr__, c.stores.__all__)"
    assert python(tmp_path, "-c", program).stderr == ""


@pytest.mark.parametrize(
    ("file", "arguments"),
    [
        ("participant.py", ("participant.py",)),
        ("participant/__init__.py", ("-c", "import cleancut")),
        ("protocol.py", ("-c", "import cleancut.sinks")),
        ("simulations.py", ("-c", "from cleancut import simulate")),
        ("coordinator.py", ("-m", "cleancut", "--version")),
    ],
)
def test_a_users_module_that_hides_a_package_is_reported(tmp_path, file, arguments):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("from cleancut import Agent")
    assert f"ImportError: {tmp_path / file} hides Cleancut's package" in python(tmp_path, *arguments).stderr


def test_plain_folders_and_unused_module_names_are_not_reported_as_shadowing(tmp_path):
    for name in ("cleancut", "participant"):
        (tmp_path / name).mkdir()
    for name in ("coordinator.py", "simulations.py"):
        (tmp_path / name).touch()
    assert python(tmp_path, "-c", "from cleancut import Agent").stderr == ""


def test_a_program_that_is_called_cleancut_can_still_import_participant(tmp_path):
    (tmp_path / "cleancut.py").write_text("from participant import Agent, Participant")
    assert python(tmp_path, "cleancut.py").stderr == ""


@pytest.mark.parametrize("package", ["cleancut", "participant", "coordinator.cli"])
def test_on_windows_the_import_names_the_systems_that_work(tmp_path, package):
    ended = python(tmp_path, "-c", f"import sys; sys.platform = 'win32'; import {package}")
    assert ended.stderr.splitlines()[-1].startswith("ImportError: Cleancut runs on Linux and macOS; on Windows")
