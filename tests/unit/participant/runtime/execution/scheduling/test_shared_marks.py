"""What the next worker makes of the marks that a lost one has written."""

import threading

import msgspec
import pytest

from participant.agents.failures.deaths import CrashMark, CrashRecords, State
from participant.runtime.execution.scheduling import shared_marks
from participant.runtime.execution.scheduling.shared_marks import SharedMarks
from tests.support.waiting import block_until


class Worker:
    """Has the suspects of five deaths."""

    def __init__(self, write=None):
        self.written = []
        self.marks = SharedMarks(write or self.written.append)
        self.slots = {}
        for mark in CrashRecords(noted=(b"a", b"b")).after_death().after_death().suspects():
            self.slots[mark.message] = self.marks.take()
            self.slots[mark.message].write(mark._replace(deaths=5))

    def left(self):
        return msgspec.msgpack.decode(self.written[-1], type=CrashRecords)

    def poison_messages(self):
        return {
            mark.message: mark.deaths for mark in self.left().after_death().suspects() if mark.state == State.GUILTY
        }


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(shared_marks, "_WRITE_SECONDS", 60)


def test_only_the_message_running_alone_at_the_sixth_crash_is_poison():
    worker = Worker()
    worker.slots[b"a"].set_state(State.RUNS)
    assert worker.poison_messages() == {b"a": 6}
    worker.slots[b"b"].set_state(State.RUNS)
    assert worker.poison_messages() == {}
    worker.slots[b"a"].set_state(State.WAITS)
    block_until(lambda: worker.poison_messages() == {b"b": 6})
    worker.slots[b"b"].clear()
    block_until(lambda: worker.poison_messages() == {})


def test_a_turn_that_wakes_all_the_time_costs_one_write_for_each_step():
    worker = Worker()
    worker.slots[b"a"].set_state(State.RUNS)
    worker.written.clear()
    for wake in range(300):
        worker.slots[b"a"].set_steps(wake // 100)
        worker.slots[b"a"].set_state(State.RUNS)
    assert len(worker.written) == 3


def test_a_worker_that_leaves_gracefully_adds_no_death():
    left = CrashRecords(marks=(CrashMark(b"a", State.RUNS, 2), CrashMark(b"b", State.RUNS)), noted=(b"c",))
    assert left.suspects() == [CrashMark(b"a", State.NOT_BEGUN, 2)]


def test_turns_wait_only_once_for_a_database_that_hangs(monkeypatch):
    back = threading.Event()
    worker = Worker(lambda _: back.wait())
    for seconds, slot in zip((0.01, 3600), worker.slots.values(), strict=True):
        monkeypatch.setattr(shared_marks, "_WRITE_SECONDS", seconds)
        slot.set_state(State.RUNS)
        slot.set_state(State.WAITS)
    back.set()
