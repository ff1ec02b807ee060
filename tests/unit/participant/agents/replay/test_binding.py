"""The table of the records that bind a run. ``docs/design/turns.md`` shows its rows, and a worked crash."""

import itertools
import re
from pathlib import Path

import pytest

from participant.agents.replay.binding import ROWS, Facts, Moment, Sort, binds
from tests.unit.participant.agents.replay.scenario import play

PAGE = (Path(__file__).parents[5] / "docs/design/turns.md").read_text(encoding="utf-8")
COLUMNS = ("failed_attempt", "edited", "cancelled")
NOTHING = dict.fromkeys(Facts.__annotations__, False)


def printed_rows():
    yield "| record | of a failed attempt | edited | cancelled | other facts | binds before | because |"
    yield "| --- | --- | --- | --- | --- | --- | --- |"
    for row in ROWS:
        sorts = "any line" if Sort.READING in row.sorts else ", ".join(sort.value for sort in row.sorts)
        columns = [{True: "yes", False: "no", None: "any"}[row.facts.get(name)] for name in COLUMNS]
        others = [f"{'' if holds else 'not '}`{name}`" for name, holds in row.facts.items() if name not in COLUMNS]
        moments = ", ".join(moment.value for moment in row.moments)
        yield f"| {' | '.join([sorts, *columns, ', '.join(others), moments, row.reason])} |"


def test_the_page_shows_the_rows():
    shown = PAGE.partition("<!-- binding: begin -->\n\n")[2].partition("\n\n<!-- binding: end -->")[0]
    assert shown == "\n".join(printed_rows())


def test_the_worked_crash_runs_on_the_machine():
    (text,) = re.findall(r"```text\n(record .*?)```", PAGE, re.DOTALL)
    came, expected = play(text)
    assert came == expected


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.reason)
def test_each_row_is_the_only_reason_for_some_record(row):
    """A row that others cover could be deleted. Of the facts that it leaves open, none, one or all are true."""
    others = [other for other in ROWS if other is not row]
    needed = []
    true_facts = [(), tuple(NOTHING), *((fact,) for fact in NOTHING)]
    for moment, sort, true in itertools.product(row.moments, row.sorts, true_facts):
        facts = {fact: fact in true for fact in NOTHING} | row.facts
        assert binds(moment, sort, facts)
        rivals = (other for other in others if moment in other.moments and sort in other.sorts)
        needed.append(not any(other.facts.items() <= facts.items() for other in rivals))
    assert any(needed)


@pytest.mark.parametrize(
    ("moment", "sort", "true_facts", "expected"),
    [
        (Moment.STEP, Sort.SIDE_EFFECT, "started same_input", True),
        (Moment.STEP, Sort.SIDE_EFFECT, "same_input", False),
        (Moment.STEP, Sort.SIDE_EFFECT, "started", False),
        (Moment.STEP, Sort.HARMLESS_STEP, "started same_input edited", False),
        (Moment.STEP, Sort.SIDE_EFFECT, "failed_attempt started succeeded same_input", True),
        (Moment.STEP, Sort.SIDE_EFFECT, "failed_attempt started succeeded same_input cancelled", False),
        (Moment.STEP, Sort.SIDE_EFFECT, "failed_attempt started succeeded same_input follows_error", False),
        (Moment.TIMEOUT, Sort.SIDE_EFFECT, "failed_attempt started succeeded same_input", True),
        (Moment.CALL, Sort.CALL, "edited may_have_acted", True),
        (Moment.CALL, Sort.SEND, "edited may_have_acted", False),
        (Moment.DEPARTURE, Sort.WAIT, "started same_input", True),
        (Moment.DEPARTURE, Sort.WAIT, "started same_input failed_attempt", False),
        (Moment.DEPARTURE, Sort.WAIT, "started edited", False),
    ],
)
def test_a_record_binds_or_not(moment, sort, true_facts, expected):
    facts = NOTHING | dict.fromkeys(true_facts.split(), True)
    assert binds(moment, sort, facts) is expected
