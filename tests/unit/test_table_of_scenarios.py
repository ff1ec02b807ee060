"""The table in tests/SCENARIOS.md that says which test covers what names tests that exist, and CI runs some for each
promise.
"""

import re
from pathlib import Path

from tests.unit.named_tests import NAMED, TESTS, names_in


def test_ci_runs_a_test_of_each_row() -> None:
    pages = (page.read_text(encoding="utf-8") for page in (TESTS / "SCENARIOS.md", TESTS.parent / "SECURITY.md"))
    rows = [row for page in pages for row in page.splitlines() if NAMED.search(row)]
    assert [row for row in rows if not any(names_in(TESTS / name)[test] for name, test in NAMED.findall(row))] == []


def test_ci_runs_a_test_of_each_file() -> None:
    """The invariants name files, so none of them loses its tests.

    Only a function may be marked, or this would not see it.
    """
    texts = {file: file.read_text(encoding="utf-8") for file in TESTS.rglob("test_*.py") if file != Path(__file__)}
    marked = [file for file, text in texts.items() if "mark.thorough" in text]
    assert marked
    assert [file.name for file in marked if not any(names_in(file).values())] == []
    assert [
        file.name for file in marked if re.search(r"(?<!^@pytest\.)mark\.thorough", texts[file], re.MULTILINE)
    ] == []


def test_every_test_that_the_table_names_exists() -> None:
    named = NAMED.findall((TESTS / "SCENARIOS.md").read_text(encoding="utf-8"))
    assert len(named) > 80
    known = {name: names_in(TESTS / name) for name in sorted({name for name, _ in named})}
    assert [f"{name}::{test}" for name, test in named if test not in known[name]] == []


def test_table_has_a_row_for_every_pitfall_from_1_to_46() -> None:
    text = (TESTS / "SCENARIOS.md").read_text(encoding="utf-8")
    assert [int(number) for number in re.findall(r"^\| (\d+) ", text, re.MULTILINE)] == list(range(1, 47))


def test_table_has_a_row_for_every_scenario_of_epochs_and_recovery() -> None:
    text = (TESTS / "SCENARIOS.md").read_text(encoding="utf-8")
    assert {f"D{number}" for number in (*range(1, 9), *range(10, 16))} <= set(
        re.findall(r"^\| (D\d+) ", text, re.MULTILINE)
    )
    assert {f"A{number}" for number in (*range(1, 10), 11, 12, 13, 15)} <= set(
        re.findall(r"^\| (A\d+) ", text, re.MULTILINE)
    )
