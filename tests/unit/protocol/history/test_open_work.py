"""The records that compaction keeps for open tasks, through interruptions, rollbacks and store failures."""

from itertools import count, islice

import pytest
from msgspec.structs import replace

from protocol.errors import ObjectMissing, StoreError
from protocol.history import compaction
from protocol.history.compaction import CompactionJob, compact
from protocol.history.names import TOMBSTONES, TURNS
from protocol.history.open_work import OpenWork
from protocol.history.reader import HistoryReader
from protocol.history.tasks import TaskQuery, TaskReader
from protocol.storage import MemoryStore
from protocol.storage.listing import list_sizes
from tests.unit.protocol.history.sample_history import DAY, forget, of_case, turn, write


class History:
    """Task t1 waits, and t2 has waited and ended."""

    def __init__(self):
        self.store = MemoryStore("shop")
        self.epoch_reads = 0
        self.open = [of_case(1, 1, "waiting").message]
        write(self.store, [replace(of_case(1, 1, "running"), status="new"), of_case(2, 2, "waiting")])
        write(self.store, [replace(of_case(3, 1, "running"), status="signed"), of_case(4, 1, "waiting")])
        write(self.store, [of_case(5, 2, "committed")])

    def read_epoch(self, _store, _epoch):
        self.epoch_reads += 1
        yield
        return OpenWork({message.origin for message in self.open}, {message.id for message in self.open})

    def compaction(self, day, **options):
        job = CompactionJob(now_us=day * DAY, keep_us=30 * DAY, links={}, epoch=9)
        return compact(self.store, list_sizes, replace(job, **options), self.read_epoch)

    def listed(self, state=""):
        rows, _ = TaskReader(self.store, list_sizes, {}).page(TaskQuery(state=state))
        return [(row.token, row.state, row.status) for row in rows]


WAITING = [("t1", "waiting", "signed")]


def test_the_open_list_is_right_wherever_a_pass_is_interrupted():
    for steps in count():
        history = History()
        taken = len(list(islice(history.compaction(day=40), steps)))
        assert history.listed("open") == WAITING
        list(history.compaction(day=40))
        assert history.listed() == WAITING
        if taken < steps:
            break


def test_the_epoch_is_read_once_in_an_eighth_of_the_retention():
    history = History()
    for day in range(1, 50):
        list(history.compaction(day))
    assert history.epoch_reads == 4
    assert history.listed() == WAITING


def test_a_task_that_the_epoch_lacks_expires_although_its_end_was_never_recorded():
    history = History()
    list(history.compaction(day=40))
    history.open = []
    list(history.compaction(day=50))
    assert list(history.store.list(TURNS)) == []


def test_the_finished_turns_of_an_open_task_do_not_pile_up():
    history = History()
    write(history.store, [turn(number, token="t1") for number in range(10, 1000)])
    list(history.compaction(day=40))
    turns, _ = HistoryReader(history.store, list_sizes, {}).of_task("t1")
    assert turns == []


def test_an_end_that_a_rollback_has_undone_does_not_replace_the_wait():
    history = History()
    write(history.store, [of_case(6, 1, "committed", after=3)], links={2: (1, 3)})
    list(history.compaction(day=40))
    assert history.listed() == WAITING


def test_kept_records_are_purged_with_their_agent():
    history = History()
    list(history.compaction(day=40))
    forget(history.store, "order/1", 39 * DAY)
    list(history.compaction(day=40))
    assert list(history.store.list("history/")) == []


def test_without_the_epoch_nothing_expires_but_deleted_agents_are_purged():
    def missing(_store, _epoch):
        raise ObjectMissing("get", "epochs/9", "it is gone")

    history = History()
    history.read_epoch = missing
    forget(history.store, "order/2", 6)
    with pytest.raises(ObjectMissing):
        list(history.compaction(day=40))
    assert history.listed() == WAITING
    assert list(history.store.list(TOMBSTONES)) == []


def test_a_full_store_gets_room_from_the_segments_without_open_tasks(monkeypatch):
    def put_if_room(store, key, data):
        if len(list(store.list(TURNS))) >= 3:
            raise StoreError("put", key, "the disk is full", errno_name="ENOSPC")
        store.put(key, data)

    history = History()
    monkeypatch.setattr(compaction, "put_segment", put_if_room)
    list(history.compaction(day=40))
    assert history.listed() == WAITING
