"""The table of checks agrees with the code that reports them."""

import re
from pathlib import Path

from protocol import checks

ROOT = Path(__file__).resolve().parents[2]
ROWS = {name: check for name, check in vars(checks).items() if isinstance(check, checks.Check)}


def test_each_row_is_reported_by_some_code():
    packages = ("cleancut", "participant", "protocol", "coordinator")
    sources = [path.read_text("utf-8") for package in packages for path in (ROOT / package).rglob("*.py")]
    used = {name for source in sources for name in re.findall(r"\bchecks\.([A-Z_]+)\b", source)}
    assert ROWS.keys() - used == set()


def test_each_row_is_named_like_its_constant():
    assert [check.name for check in checks.ALL] == [name.lower().replace("_", "-") for name in ROWS]
