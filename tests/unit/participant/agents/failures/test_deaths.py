"""Which message is blamed for the deaths of a process."""

from participant.agents.failures.deaths import CRASHED, KILLED, NOT_COUNTED, UNKNOWN, CrashMark, State, after_death

OPEN = State.OPEN
WAITS = State.WAITS
RUNS = State.RUNS


def blamed_after(*deaths, cause=CRASHED):
    """Each death says of some messages what their turns were doing: a state, or a state and the finished steps."""
    marks = {}
    for death in deaths:
        for name, doing in death.items():
            state, steps = doing if isinstance(doing, tuple) else (doing, NOT_COUNTED if doing == OPEN else 0)
            marks[name] = marks.get(name, CrashMark(name.encode(), state))._replace(state=state, steps=steps)
        marks = {mark.message.decode(): mark for mark in after_death(marks.values(), cause)}
    return sorted(name for name, mark in marks.items() if mark.state == State.GUILTY)


def test_a_message_is_marked_poison_after_the_third_crash():
    deaths = [{"bad": OPEN}, {"bad": RUNS}, {"bad": RUNS}]
    assert blamed_after(*deaths[:2]) == []
    assert blamed_after(*deaths) == blamed_after(*deaths, {}, {"other": OPEN}) == ["bad"]


def test_a_concurrently_waiting_turn_is_not_blamed():
    later = {"slow": WAITS, "bad": RUNS}
    assert blamed_after({"slow": OPEN, "bad": OPEN}, later, later) == ["bad"]


def test_a_turn_that_waits_is_never_blamed_for_kills_from_outside():
    assert blamed_after({"slow": OPEN}, *[{"slow": WAITS}] * 300) == []


def test_a_turn_that_runs_during_only_some_external_kills_is_not_blamed():
    assert blamed_after({"slow": OPEN}, *[{"slow": RUNS}, {"slow": WAITS}] * 50) == []


def test_a_turn_that_computes_gets_more_chances_while_the_kills_come_from_outside():
    deaths = [{"busy": OPEN}, *[{"busy": RUNS}] * (KILLED.poison_after - 1)]
    assert blamed_after(*deaths[:-1], cause=KILLED) == []
    assert blamed_after(*deaths, cause=KILLED) == ["busy"]
    assert blamed_after(*deaths[:2], {"busy": State.ENDS}, cause=KILLED) == ["busy"]


def test_turn_is_not_blamed_while_it_makes_progress_between_crashes():
    deaths = [{"long": OPEN}, *({"long": (RUNS, steps)} for steps in range(20))]
    assert blamed_after(*deaths) == []
    assert blamed_after(*deaths, {"long": (RUNS, 3)}, {"long": (RUNS, 19)}) == ["long"]


def test_two_that_always_run_in_parallel_are_distinguished_only_when_one_runs_alone():
    deaths = [{"busy": OPEN, "bad": OPEN}, *[{"busy": RUNS, "bad": RUNS}] * 300]
    assert blamed_after(*deaths) == []
    assert blamed_after(*deaths, {"bad": RUNS}) == ["bad"]


def test_blame_needs_more_crashes_among_constantly_changing_turns():
    deaths = [{"bad": RUNS if n else OPEN, f"new {n}": OPEN} for n in range(UNKNOWN.poison_after)]
    assert blamed_after(*deaths[:-1]) == []
    assert blamed_after(*deaths) == ["bad"]


def test_two_alternating_poison_messages_are_both_found():
    first = {"a": RUNS}
    second = {"b": RUNS}
    assert blamed_after({"a": OPEN, "b": OPEN}, first, second, first, second, second) == ["a", "b"]


def test_a_message_with_two_marks_is_counted_once():
    assert [mark.deaths for mark in after_death([CrashMark(b"a", OPEN), CrashMark(b"a", OPEN)], CRASHED)] == [1]
