"""Each check of ``strict`` is a row of `protocol.checks`, and no code branches on the setting itself."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

from cleancut import ConfigError, Participant
from protocol import checks
from protocol.control.catalogs import recorded_level
from protocol.settings import read_strict
from tests.support.accounts import Account

ROOT = Path(__file__).resolve().parents[2]
SETTINGS = {"strict", "strict_await"}
OTHER_READERS = {
    "coordinator/cli/commands/development/dev.py": "passes the level to its worker on the command line",
    "protocol/checks.py": "turns the setting into checks",
    "coordinator/cli/sources/client.py": "its `strict` means fresh reads",
    "coordinator/cli/commands/development/check.py": "passes on which kinds are strict",
    "coordinator/runtime/api/later_input.py": "finds out whether a cluster is strict",
}


@cache
def sources():
    packages = ("cleancut", "participant", "protocol", "coordinator")
    paths = [path for package in packages for path in (ROOT / package).rglob("*.py")]
    return {str(path.relative_to(ROOT)): path.read_text("utf-8") for path in paths}


def is_setting(node):
    if isinstance(node, ast.Name | ast.Attribute):
        name = node.id if isinstance(node, ast.Name) else node.attr
        return isinstance(node.ctx, ast.Load) and name.lstrip("_").removeprefix("is_") in SETTINGS
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "getattr":
        return getattr(node.args[1], "value", None) in SETTINGS
    return isinstance(node, ast.Subscript) and getattr(node.slice, "value", None) in SETTINGS


def bare_reads(source):
    """The lines that read the setting for anything but passing it on under its own name."""
    tree = ast.parse(source)
    passed_on = set()
    for node in ast.walk(tree):
        is_argument = isinstance(node, ast.keyword) and node.arg in SETTINGS
        is_assignment = isinstance(node, ast.Assign) and ast.unparse(node.targets[0]).endswith(tuple(SETTINGS))
        if is_argument or is_assignment:
            passed_on.update(ast.walk(node.value))
        elif isinstance(node, ast.arguments):
            passed_on.update(node.kw_defaults)
    return [node.lineno for node in ast.walk(tree) if is_setting(node) and node not in passed_on]


@pytest.mark.parametrize(
    ("source", "is_bare"),
    [
        ("if ctx.strict: pass", True),
        ("refuses = config.strict and shared", True),
        ("Outputs(keeps=self._strict)", True),
        ("x = 1 if given['strict'] else 2", True),
        ("getattr(ctx, 'strict', False)", True),
        ("checks.enabled(strict=config.strict)", False),
        ("zip(a, b, strict=True)", False),
    ],
)
def test_a_bare_read_is_recognized(source, is_bare):
    assert bool(bare_reads(source)) == is_bare


def test_no_code_branches_on_strict():
    found = {path: bare_reads(source) for path, source in sources().items() if "strict" in source}
    readers = {path: lines for path, lines in found.items() if lines}
    assert readers.keys() == OTHER_READERS.keys(), f"add a row to protocol/checks.py, and ask for that check: {readers}"


def test_each_row_is_used_and_named_like_its_constant():
    rows = {name: check for name, check in vars(checks).items() if isinstance(check, checks.Check)}
    used = {name for source in sources().values() for name in re.findall(r"\bchecks\.([A-Z_]+)\b", source)}
    assert rows.keys() - used == set()
    assert [check.name for check in checks.ALL] == [name.lower().replace("_", "-") for name in rows]


def test_each_level_only_adds_checks():
    assert checks.enabled(strict=True) < checks.enabled(strict=2) < checks.enabled()
    assert checks.enabled() == set(checks.ALL)


@pytest.mark.parametrize(("given", "level"), [(3, 3), (2, 2), (" '2' ", 2), (1, True), ("yes", True), (0, False)])
def test_a_level_is_read_as_people_type_it(given, level):
    assert repr(read_strict("strict", given)) == repr(level)
    assert checks.level_of(checks.enabled(strict=level)) == level


@pytest.mark.parametrize("given", [4, -1, 1.5, "two"])
def test_an_unknown_level_is_refused(given):
    with pytest.raises(ConfigError, match="a level up to 3"):
        read_strict("strict", given)


@pytest.mark.parametrize(("strict", "recorded"), [(False, 0), (True, 0), (2, 2), (3, 3)])
def test_the_catalog_has_a_level_that_the_registration_cannot_hold(tmp_path, strict, recorded):
    participant = Participant(hosts=[Account], folder=tmp_path, strict=strict)
    assert recorded_level(participant._program.versions.catalog) == recorded


def test_strict_await_enables_only_its_check():
    assert checks.enabled(strict=False, strict_await=True) == {checks.MISSING_AWAIT}
    assert not checks.enabled(strict=False)
