"""The next process finds the marks of open turns, whether their file is mapped or written."""

import os
import sys

import pytest

from participant.agents.failures.deaths import Mark, State
from participant.runtime.disk import marks
from participant.runtime.disk.marks import Marks
from participant.runtime.user_code.watch import Watch
from tests.e2e.test_store_trouble import fill
from tests.prerequisites import small_disk


@pytest.fixture
def copies_on_write(monkeypatch):
    monkeypatch.setattr(marks, "_copies_on_write", lambda _: True)


@pytest.mark.parametrize("mapped", [True, False])
def test_the_next_process_finds_the_marks_as_they_were_last(mapped, tmp_path, request):
    if not mapped:
        request.getfixturevalue("copies_on_write")
    file = Marks(tmp_path)
    slots = [file.take() for _ in range(300)]
    for number, slot in enumerate(slots, 1):
        slot.opened(number.to_bytes(16))
    for slot in slots[1:-1]:
        file.give_back(slot)
    slots[-1].write(Mark(b"x" * 16, State.WAITS, 2))
    slots[-1].set_steps(7)
    slots[-1].set_state(State.RUNS)
    file.close()
    slots[0].clear()
    assert sorted(left_in(tmp_path)) == [Mark((1).to_bytes(16), State.OPEN), Mark(b"x" * 16, State.RUNS, 2, steps=7)]


def left_in(folder):
    file = Marks(folder)
    file.close()
    return file.left


@pytest.mark.usefixtures("copies_on_write")
def test_a_note_that_a_full_disk_refuses_is_a_warning_and_leaves_no_old_marks(tmp_path, caplog):
    with small_disk(tmp_path / "disk", "1m") as disk:
        file = Marks(disk)
        slots = [file.take() for _ in range(1000)]
        slots[0].opened(b"x" * 16)
        fill(disk)
        slots[-1].opened(b"y" * 16)
        assert "open-turns cannot be written" in caplog.text
        assert left_in(disk) == []


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_the_end_of_a_forked_child_is_not_noted_as_the_end_of_its_parent(tmp_path):
    file = Marks(tmp_path)
    slot = file.take()
    slot.write(Mark(b"x" * 16, State.NOT_BEGUN))
    watch = Watch(slot, int, bool)
    reader, writer = os.pipe()

    def fork():
        if not (pid := os.fork()):
            os.read(reader, 1)
            os._exit(sys.getprofile() is not None)
        return pid

    child = watch.run(fork)
    os.write(writer, b"x")
    status = os.waitpid(child, 0)[1]
    watch.end()
    file.close()
    os.close(reader)
    os.close(writer)
    assert (status, [mark.state for mark in left_in(tmp_path)]) == (0, [State.WAITS])
