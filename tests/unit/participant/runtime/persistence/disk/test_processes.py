"""An older copy of a participant's folder is recognised by the processes that it does not know, and nothing else is."""

import shutil

from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.processes import FILE, KEPT, NOTED, FolderProcesses


def process(root, number):
    found = FolderProcesses(LocalFolder(root, "p1"), f"{number}{NOTED}")
    found.begin()
    return found


def test_folder_of_the_last_process_is_not_a_copy(tmp_path):
    process(tmp_path, 1)
    process(tmp_path, 2)  # never registered, since no coordinator answered
    assert not process(tmp_path, 3).missed(f"1{NOTED}")
    assert not process(tmp_path, 4).missed("")


def test_older_copy_is_flagged_until_it_is_recovered(tmp_path):
    process(tmp_path / "a", 1)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    process(tmp_path / "a", 2)
    copy = process(tmp_path / "b", 3)
    assert copy.missed(f"2{NOTED}")
    copy.add(f"2{NOTED}")
    assert not copy.missed(f"2{NOTED}")
    assert not process(tmp_path / "b", 4).missed(f"2{NOTED}")


def test_missing_evidence_does_not_indicate_a_copy(tmp_path):
    first = process(tmp_path, 1)
    assert not first.missed(f"0{NOTED}"), "a new folder, or one that an older build had"
    assert not process(tmp_path, 2).missed("a" * 32), "an older build's process writes nothing down"
    (tmp_path / "p1" / FILE).write_bytes(b"\xff")
    assert not process(tmp_path, 3).missed(f"0{NOTED}")
    found = process(tmp_path, 4)
    for number in range(KEPT):
        found.add(str(number))
    assert not process(tmp_path, 5).missed(f"0{NOTED}"), "it may have been forgotten"
