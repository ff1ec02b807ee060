"""The verdict of `make chaos CHAOS_ARGS="--histories all"` finds each sort of untrue answer, and accepts timeouts."""

import pytest

from simulations.processes.chaos.histories.history import Operation
from simulations.processes.chaos.histories.judge import build_checker, problems_in
from tests.support.prerequisites import program


@pytest.fixture(scope="module")
def checker(tmp_path_factory):
    program("go")
    return build_checker(tmp_path_factory.mktemp("porcupine"))


def operation(what, began, ended, shown=None, item="", agent="items/a"):
    return Operation(id="", client="", what=what, agent=agent, item=item, began=began, ended=ended, shown=shown)


APPEND = operation("append", 1, 2, ["x"], "x")
FINAL = operation("final", 8, 9, ["x"])
RESULT = operation("final", 8, 9, "bob:1", agent="auction/1")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("history", "problem"),
    [
        ([APPEND, operation("peek", 3, 4, ["x"]), FINAL], None),
        ([APPEND, operation("peek", 0, 4, []), FINAL], None),
        ([operation("append", 1, None, item="x"), operation("peek", 3, 4, []), FINAL], None),
        ([APPEND, operation("append", 3, None, item="y"), FINAL], None),
        ([APPEND, operation("peek", 3, 4, []), FINAL], "the reads of items/a: Illegal"),
        ([APPEND, operation("search", 3, 4, []), FINAL], "the searches of items/a: Illegal"),
        (
            [APPEND, operation("append", 3, None, item="y"), operation("peek", 4, 5, ["x", "y"]), FINAL],
            "the reads of items/a: Illegal",
        ),
    ],
)
def test_the_verdict_on_a_list(checker, history, problem):
    problems = problems_in(history, checker)
    assert len(problems) == (problem is not None)
    assert all(problem in found for found in problems)


@pytest.mark.parametrize(
    ("history", "problem"),
    [
        ([operation("status", 1, 2, "", agent="auction/1"), RESULT], None),
        ([operation("ingest", 1, 2, item="y"), FINAL], "has the item y 0 times"),
        ([operation("ingest", 1, None, item="x"), operation("final", 8, 9, ["x", "x"])], "has the item x 2 times"),
        ([operation("result", 1, 2, "ann:1", agent="auction/1"), RESULT], "its result was 'ann:1'"),
        ([operation("final", 8, None)], "does not answer at the end"),
    ],
)
def test_the_verdict_on_input_and_results(history, problem):
    problems = problems_in(history, checker=None)
    assert len(problems) == (problem is not None)
    assert all(problem in found for found in problems)
