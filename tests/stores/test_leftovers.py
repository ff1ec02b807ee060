"""What crashes leave beside the data does not pile up."""

import os

from participant.runtime.persistence.disk.folder import LocalFolder
from protocol.storage import open_store


def test_only_the_newest_damaged_logs_stay(tmp_path):
    folder = LocalFolder(tmp_path, "p1")
    (folder.path / "turns.damaged-mine").mkdir()
    for _ in range(11):
        folder.files("log").replace("segment", b"rot")
        folder.set_aside("turns", without="turns.json")
    assert {path.name for path in folder.path.iterdir()} == {f"turns.damaged-{end}" for end in (9, 10, 11, "mine")} | {
        "log"
    }


def test_a_start_removes_old_temporary_files_of_probes_and_logs(tmp_path):
    for name in ("store/shop", "p1", "p1/log"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / ".tmp-young").touch()
        (tmp_path / name / ".tmp-old").touch()
        os.utime(tmp_path / name / ".tmp-old", (0, 0))
    LocalFolder(tmp_path, "p1")
    open_store(str(tmp_path / "store"), "shop")
    assert [path.name for path in tmp_path.rglob(".tmp-*")] == [".tmp-young"] * 3
