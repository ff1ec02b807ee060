"""Every short program behaves under every fault as the golden tables say."""

from collections import Counter

import pytest

from tests.simulation.hash_seeds import run_under_two_hash_seeds
from tests.simulation.short_programs import tables
from tests.simulation.short_programs.enumeration import PARTS, QUICK_SUITE, Part, explore
from tests.simulation.short_programs.faults import Fault, Kind
from tests.simulation.short_programs.oracle import Verdict
from tests.simulation.short_programs.runner import run
from tests.simulation.short_programs.world import Case

QUICK_PARTS = [part for part in PARTS if part.suite == QUICK_SUITE]
LONG_PARTS = [part for part in PARTS if part.suite != QUICK_SUITE]


def compare_with_table(part: Part) -> None:
    found = tables.render(explore(part))
    if differences := tables.differences(tables.read(tables.path_of(part)), found):
        pytest.fail(f"{differences}\n\nIf this change is intended, run: {tables.REWRITE} '{part}'", pytrace=False)


def quick_rows() -> list[list[str]]:
    paths = {tables.path_of(part) for part in QUICK_PARTS}
    return [row.strip().split(" | ") for path in paths for rows in tables.read(path).values() for row in rows]


def all_verdicts() -> Counter[Verdict]:
    blocks = (rows for path in tables.FOLDER.glob("*.txt") for rows in tables.read(path).values())
    return Counter(Verdict(row.split(" | ")[1]) for rows in blocks for row in rows)


@pytest.mark.parametrize("part", QUICK_PARTS, ids=str)
def test_programs_of_one_action_behave_as_their_table_says(part):
    compare_with_table(part)


@pytest.mark.thorough
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", LONG_PARTS, ids=str)
def test_longer_programs_and_pairs_of_faults_behave_as_their_table_says(part):
    compare_with_table(part)


def test_the_books_are_wrong_only_where_something_was_given_up():
    assert [verdict for verdict in all_verdicts() if verdict.is_wrong] == []


@pytest.mark.parametrize("form", ["account", "bare"])
def test_a_turn_that_is_given_up_is_never_dropped_with_its_side_effects(form):
    endings = tables.count_endings(form)
    assert endings.silently_wrong == endings.late_starts == 0
    assert endings.needless_stops < endings.runs / 200
    assert 0 < endings.justified_stops < endings.runs


@pytest.mark.parametrize("form", ["account", "flow"])
def test_a_faster_replay_is_not_held_for_the_payment_that_a_timeout_has_prevented(form):
    case = Case(form, ("timed",), (Fault(Kind.SLOW, "limit0"), Fault(Kind.CRASH, "end")))
    assert run(case).verdict == Verdict.RIGHT


def test_a_cancellation_waits_for_a_slow_replay_inside_the_handlers_own_timeout():
    faults = (Fault(Kind.LATE, "card0"), Fault(Kind.CANCEL, "end"), Fault(Kind.SLOW, "limit0"))
    assert run(Case("account", ("timed",), faults)).outcome.ending == "finished"


def test_the_tables_have_exactly_the_enumerated_programs():
    expected = {path: tables.headings_in(path) for path in map(tables.path_of, PARTS)}
    assert {path: list(tables.read(path)) for path in tables.FOLDER.glob("*.txt")} == expected


def test_the_quick_tables_have_every_kind_of_fault():
    faults = {fault for row in quick_rows() for fault in row[0].split()}
    assert {fault.partition("@")[0] for fault in faults if "@" in fault} == set(Kind)


def test_a_program_without_a_fault_finishes_and_is_right():
    controls = {(row[1], row[2].split()[0]) for row in quick_rows() if row[0] == tables.NO_FAULT}
    assert controls == {(Verdict.RIGHT, "finished")}


def test_a_fault_that_does_not_fire_fails_its_run():
    with pytest.raises(AssertionError, match="lost@pay0 has not fired"):
        run(Case("bare", ("send",), (Fault(Kind.LOST, "pay0"),)))


def test_a_changed_row_is_shown_under_its_program():
    golden = {"bare: send": ["  a | right"], "bare: plain": ["  a | right", "  b | right"]}
    found = golden | {"bare: plain": ["  a | right", "  b | WRONG"]}
    assert tables.differences(golden, found) == "bare: plain\n-  b | right\n+  b | WRONG"


def test_runs_do_not_depend_on_the_hash_seed():
    first, second = run_under_two_hash_seeds(
        "from tests.simulation.short_programs import enumeration, tables\n"
        "print(tables.render(enumeration.explore(enumeration.Part('one-action', 'account', 'call'))))"
    )
    assert first.stdout == second.stdout
