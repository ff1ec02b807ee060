"""`compare` sees the differences that are injected for it."""

import pytest

from tests.frameworks.compare import Comparison, normalized

MUTANTS = {
    "none": [],
    "all_without_a_kill": [
        *(f"under Cleancut: {book}: 1 missing and 1 new" for book in ("requests", "tool calls", "questions", "files")),
        *(f"under Cleancut: answers: to message {number}" for number in (0, 1)),
    ],
    "tool_that_is_repeated_in_silence": ["with kills: doubts: buy was interrupted, and nobody was asked"],
    "needless_doubt": ["with kills: doubts: buy waits for a person"],
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_comparison_detects_exactly_the_injected_differences(rig, name):
    found = Comparison(rig, "tests.frameworks.programs.compared_mutants", name).differences()
    assert [difference[: len(start)] for difference, start in zip(found, MUTANTS[name], strict=True)] == MUTANTS[name]
    assert rig.kills == (0 if name == "all_without_a_kill" else 2)


def test_a_kill_in_the_last_request_detects_a_tool_that_is_not_a_step(rig):
    found = Comparison(rig, "tests.frameworks.programs.compared_mutants", "tool_that_is_no_step").differences("last")
    assert found[0] == 'with kills: tool calls: 1 repeated, such as "buy tea"'
    assert rig.kills == 1


def test_ids_may_be_regenerated_but_a_result_must_stay_with_its_call():
    a, b, c = (f"call_{letter * 16}" for letter in "abc")
    assert normalized([a, b, a]) == normalized([c, a, c]) != normalized([a, b, b])
