"""The next process finds the marks of open turns, whether their file is mapped or written."""

import pytest

from participant.agents.failures.deaths import CrashMark, State
from participant.runtime.persistence.disk import marks
from participant.runtime.persistence.disk.marks import Marks
from tests.e2e.storage.full_disk import fill
from tests.support.prerequisites import small_disk


@pytest.fixture
def copies_on_write(monkeypatch):
    monkeypatch.setattr(marks, "_copies_on_write", lambda _: True)


@pytest.mark.parametrize("mapped", [True, False])
def test_crash_marks_survive_a_restart(mapped, tmp_path, request):
    if not mapped:
        request.getfixturevalue("copies_on_write")
    file = Marks(tmp_path)
    slots = [file.take() for _ in range(300)]
    for number, slot in enumerate(slots, 1):
        slot.opened(number.to_bytes(16))
    for slot in slots[1:-1]:
        file.give_back(slot)
    slots[-1].write(CrashMark(b"x" * 16, State.WAITS, 2))
    slots[-1].set_steps(7)
    slots[-1].set_state(State.RUNS)
    file.close()
    slots[0].clear()
    assert sorted(left_in(tmp_path)) == [
        CrashMark((1).to_bytes(16), State.OPEN),
        CrashMark(b"x" * 16, State.RUNS, 2, steps=7),
    ]


def left_in(folder):
    file = Marks(folder)
    file.close()
    return file.left


@pytest.mark.usefixtures("copies_on_write")
def test_crash_mark_write_on_a_full_disk_warns_and_leaves_no_stale_marks(tmp_path, caplog):
    with small_disk(tmp_path / "disk", "1m") as disk:
        file = Marks(disk)
        slots = [file.take() for _ in range(1000)]
        slots[0].opened(b"x" * 16)
        fill(disk)
        slots[-1].opened(b"y" * 16)
        assert "open-turns cannot be written" in caplog.text
        assert left_in(disk) == []
