"""The totals and pages of large tasks, and what a page of the task list reads."""

import pytest
from msgspec.structs import replace

from protocol.epochs.journal import USED
from protocol.history.records import COMMITTED, Step
from protocol.history.segments import Segment
from protocol.history.tasks import TaskQuery, TaskReader
from protocol.offline.history import Lookup
from protocol.storage import MemoryStore
from protocol.storage.listing import list_sizes
from tests.unit.protocol.history.sample_history import DAY, forget, of_case, turn, write


def paid(number, **options):
    """A turn of the task "batch" with one model request."""
    usage = USED + '{"input_tokens":10,"output_tokens":2,"cost":0.001}'
    step = Step("step", "model", 0, "done", number * 1000 - 900, number * 1000 - 100, "()", b"\xc0", usage)
    record = turn(number, f"doc/{number}", **options)
    return replace(record, message=replace(record.message, source="batch/1", token="", begun_by="batch"), steps=[step])


def count_calls(monkeypatch, method):
    calls = []
    real = getattr(Segment, method)
    monkeypatch.setattr(Segment, method, lambda *arguments: calls.append(arguments) or real(*arguments))
    return calls


@pytest.mark.thorough(but=["5000"])
@pytest.mark.parametrize("count", [5_000, 100_000])
def test_totals_cover_all_turns_without_decoding_them(count, monkeypatch):
    store = MemoryStore("shop")
    write(store, map(paid, range(2, count + 2)))
    decoded = count_calls(monkeypatch, "turns")

    totals, missing = Lookup(store, list_sizes, {}).totals("batch")

    assert totals.turns == count
    assert totals.outcomes == {COMMITTED: count}
    assert totals.state == "done"
    assert missing == []
    assert totals.usage.input_tokens == 10 * count
    assert totals.usage.cost == count / 1000
    assert totals.ended_ms - totals.began_ms == pytest.approx(count / 1000)
    assert decoded == []


@pytest.mark.parametrize("tallied_bytes", [0, 1 << 30], ids=["stored tallies", "older data"])
def test_duplicates_rollbacks_retries_and_forgotten_agents_count_correctly(tallied_bytes, monkeypatch):
    monkeypatch.setattr("protocol.history.segments._TALLIED_BYTES", tallied_bytes)
    store = MemoryStore("shop")
    kept = [paid(number) for number in range(2, 602)]
    failed = [paid(number, outcome="dead-letter") for number in (700, 701)]
    undone = [paid(number, after=1) for number in range(800, 900)]
    repeated = [replace(record, number=record.number + 1000, incarnation=2) for record in undone[:60]]
    retried = replace(failed[0], number=3000, incarnation=2, outcome=COMMITTED)
    write(store, [*kept, *failed, *undone])
    write(store, [*kept[500:], *repeated, retried])
    forget(store, "doc/2", 4000, incarnation=2)

    task = Lookup(store, list_sizes, {2: (1, 1)}).task("batch", limit=10)

    assert task.outcomes == {COMMITTED: 599 + 60 + 1, "dead-letter": 1}
    assert task.state == "failed"
    assert task.turn_count == 599 + 2 + 60 + 1
    assert len(task.turns) == 10
    assert task.usage.input_tokens == 10 * (599 + 2 + 100)


@pytest.mark.parametrize("limit", [1, 5])
def test_pages_have_each_turn_once_even_if_hosts_use_the_same_numbers(limit):
    store = MemoryStore("shop")
    for host in "ab":
        write(store, [turn(number, f"{host}/{number}", "batch") for number in range(1, 10)])
    lookup = Lookup(store, list_sizes, {})
    lookup.unstored.append(turn(3, "open/1", "batch", outcome="open"))
    agents = []
    after = 0
    while after is not None:
        page = lookup.task("batch", after=after, limit=limit)
        assert page.turn_count == 18
        assert page.state == "running"
        agents += [shown.agent for shown in page.turns]
        after = page.after
    assert len(agents) == len(set(agents)) == 19


def write_calls(store, segments):
    for first in range(DAY - 1000, DAY - 1000 * segments - 1, -1000):
        write(store, [of_case(case, case, COMMITTED) for case in range(first, first + 1000)])


def test_a_page_of_recent_tasks_reads_no_more_of_a_longer_history(monkeypatch):
    calls = [count_calls(monkeypatch, method) for method in ("__init__", "summary", "entries", "turns")]
    costs = []
    for segments in (2, 12):
        store = MemoryStore("shop")
        write_calls(store, segments)
        for filters in ({}, {"state": "done"}, {"kind": "order"}, {"labels": {"third": "1"}}):
            rows, more = TaskReader(store, list_sizes, {}).page(TaskQuery(**filters))
            assert len(rows) == 50
            assert more is True
        costs.append([len(made) for made in calls])
        for made in calls:
            made.clear()
    assert costs[0] == costs[1]


def test_a_recent_task_keeps_its_old_failure_and_is_found_without_reading_all_summaries(monkeypatch):
    store = MemoryStore("shop")
    write(store, [turn(5, "batch/1", "batch"), paid(6, outcome="dead-letter")])
    write_calls(store, 3)
    write(store, [paid(DAY + 1)])

    rows, _ = TaskReader(store, list_sizes, {}).page(TaskQuery())
    assert rows[0].token == "batch"
    assert rows[0].state == "failed"
    assert rows[0].first.number == 5
    summaries = count_calls(monkeypatch, "summary")
    assert TaskReader(store, list_sizes, {}).page(TaskQuery(state="failed")) == (rows[:1], False)
    assert len(summaries) == 2
