"""The name `cleancut` on PyPI is not ours, so nothing may make an installer look it up."""

import re
import shlex
import subprocess
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

from cleancut.adapters import tried_with
from cleancut.streams.libraries import require_library
from protocol.advice import EXTRAS, install_command
from protocol.errors import ConfigError
from tests.support.manual.doc_pages import ROOT

NAME = r"(?<![\w./-])cleancut(?![\w/-]|\.\w|(?:\[[^]]*\])? *@)"
"""The bare name: no part of a path, of a wheel's name or of a requirement with a URL."""
INSTALLER = r"\b(?:(?:pip[3x]?|uv|uv tool|poetry|pdm|pipenv) (?:install|add|download|wheel)|uvx|pipx run)"
BY_NAME = re.compile(rf"{NAME}(?:\[(?!\^)|[=<>~!]=\d)|{INSTALLER} [^`#;&|\n]*?{NAME}")


def resolves_by_name(file, text):
    requirements = []
    if re.search(r"requirements.*\.(txt|lock)$", file):
        requirements = text.splitlines()
    elif file.endswith("pyproject.toml"):
        project = tomllib.loads(text)["project"]
        groups = [project.get("dependencies", []), *project.get("optional-dependencies", {}).values()]
        requirements = [requirement for group in groups for requirement in group]
    if any(re.match(NAME, requirement.lower()) for requirement in requirements):
        return True
    return any(BY_NAME.search(line) for line in text.splitlines() if "cleancut" in line)


def test_no_tracked_file_installs_cleancut_by_name():
    excluded = (":!compat/releases", f":!{Path(__file__).relative_to(ROOT)}")
    files = subprocess.check_output(
        ["git", "grep", "-Iil", "cleancut", "--", *excluded], cwd=ROOT, text=True
    ).splitlines()
    assert "README.md" in files
    assert [file for file in files if resolves_by_name(file, (ROOT / file).read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    ("file", "text", "found"),
    [
        ("error.py", "pip install 'cleancut[{extra}]'", True),
        ("page.md", "install `cleancut[postgres]`", True),
        ("page.md", "Run uv add cleancut.", True),
        ("Dockerfile", "RUN pip install -U redis cleancut", True),
        ("requirements.txt", "redis\nCleancut\n", True),
        ("pyproject.toml", '[project]\ndependencies = ["cleancut"]', True),
        ("page.md", "pip install 'cleancut[redis] @ file:///src'", False),
        ("page.md", "pip install ./cleancut cleancut-1-py3-none-any.whl && cleancut demo", False),
    ],
)
def test_a_name_is_told_from_a_path_or_url(file, text, found):
    assert resolves_by_name(file, text) == found


def test_the_remedy_for_each_extra_installs_its_requirements():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    del extras["dev"]
    assert {extra: shlex.split(install_command(extra))[2:] for extra in EXTRAS} == extras


def test_a_missing_library_is_reported_with_its_whole_extra(monkeypatch):
    def not_installed(package):
        raise metadata.PackageNotFoundError(package)

    with pytest.raises(ConfigError, match="pip install 'confluent-kafka>="):
        require_library("not_installed", "kafka", "KafkaSource")
    monkeypatch.setattr(metadata, "version", not_installed)
    with (
        pytest.raises(ImportError, match=r"pip install 'a2a-sdk\[http-server\]"),
        tried_with("a2a-sdk", "1", extra="a2a"),
    ):
        raise ModuleNotFoundError
