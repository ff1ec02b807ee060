"""`SECURITY.md` names a test for each promise, and each of them exists."""

import re

from tests.unit.named_tests import NAMED, TESTS, names_in


def test_each_promise_has_a_test_that_exists():
    text = (TESTS.parent / "SECURITY.md").read_text(encoding="utf-8")
    promised = text.partition("## What is promised")[2].partition("## What is not")[0]
    rows = re.findall(r"^\| (?!promise |--- ).*", promised, re.MULTILINE)
    assert len(rows) > 20
    assert [row for row in rows if not 0 < len(NAMED.findall(row)) == row.count("::")] == []
    assert [f"{name}::{test}" for name, test in NAMED.findall(text) if test not in names_in(TESTS / name)] == []
