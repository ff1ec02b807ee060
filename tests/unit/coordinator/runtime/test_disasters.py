"""The store's copy of the ledger, epochs of another ledger, and files that change while a backup reads them (P12)."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from coordinator.leader.collector_jobs import Mark
from coordinator.retention import Retention
from coordinator.runtime.collector.work import StoreWork
from coordinator.runtime.disasters.backup_files import FileBackup, read_index, restore_files
from protocol.epochs.digests import FORMAT_KEY, LEDGER_KEY
from protocol.epochs.ledger_copy import LedgerCopy, Numbers, read_copy, write_copy
from protocol.errors import StoreError
from protocol.keys import ClusterKeys
from protocol.offline.copy import Copier
from protocol.storage import MemoryStore
from protocol.storage.listing import list_sizes
from tests.support.fakes.epochs import made_epoch

KEYS = ClusterKeys.from_secret(bytes(range(32)))


def with_copy(session, keys=KEYS):
    store = MemoryStore("demo")
    write_copy(store, keys, LedgerCopy(numbers=Numbers(1, session, 0, 1), ledger="dump"))
    return store


def test_a_modified_ledger_copy_or_one_with_another_secret_is_ignored():
    store = with_copy(1)
    assert read_copy(store, KEYS).ledger == "dump"
    assert read_copy(store, ClusterKeys.from_secret(bytes(range(1, 33)))) is None
    store.replace(LEDGER_KEY, store.get(LEDGER_KEY, size_max=1000).replace(b"dump", b"dumb"))
    assert read_copy(store, KEYS) is None


@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)])
def test_store_copy_leaves_the_later_copy_of_the_ledger(source, target):
    source = with_copy(source)
    target = with_copy(target)
    Copier(source, target, KEYS, repair=True).run(dict(list_sizes(source, "")), lambda *_: None)
    assert read_copy(target, KEYS).numbers.session == 2


@pytest.mark.parametrize(
    ("known", "stays"),
    [({"uncommitted": frozenset({7})}, True), ({"skipped": ((5, 1005),)}, True), ({"skipped": ((8, 1008),)}, False)],
    ids=["aborted here", "left out by a recovery", "forgotten"],
)
def test_the_collector_deletes_nothing_of_an_epoch_that_another_ledger_has_committed(known, stays):
    store = made_epoch(MemoryStore("demo")).write().store
    listed = {key: size for key, size in list_sizes(store, "") if key != FORMAT_KEY}
    job = Mark(
        listed=listed,
        through=2000,
        kept={},
        started_at={1999: 2**61, 2000: 2**61},
        retired=frozenset(),
        snapshots=(),
        unfinished=False,
        thorough=False,
        rules=Retention(keep_last=2, keep_hourly=0, keep_daily=0),
        **{"uncommitted": frozenset(), **known},
    )

    def outcome():
        yield (yield from StoreWork(store).steps(job))

    assert [*outcome()][-1].sizes == ({} if stays else listed)


@pytest.fixture
def log(tmp_path):
    (tmp_path / "backup").mkdir()
    path = tmp_path / "shop/local/main/log"
    path.mkdir(parents=True)
    (path / "1.log").write_text("one")
    return path


def back_up(tmp_path, *, finish=True):
    files = FileBackup(tmp_path / "shop", tmp_path / "backup", read_index("DEST", tmp_path / "backup"), ())
    files.copy()
    if finish:
        files.finish(cluster="demo", epoch=1, taken_at=1)
    return files.copied


def restored_from_backup(tmp_path):
    restore_files(tmp_path / "backup", read_index("DEST", tmp_path / "backup"), tmp_path / "new")
    return {path.name: path for path in (tmp_path / "new/local/main/log").iterdir()}


def test_a_log_that_restarts_while_it_is_copied_is_copied_again(tmp_path, log, monkeypatch):
    copy = shutil.copyfile

    def overtaken(source, target):
        copy(source, target)
        if source.name == "1.log":
            (log / "2.log").write_text("one two")
            source.unlink()

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copyfile", overtaken)
        back_up(tmp_path)
    assert {name: path.read_text() for name, path in restored_from_backup(tmp_path).items()} == {"2.log": "one two"}


def test_only_changes_are_copied_and_an_unfinished_backup_leaves_the_last_one_whole(tmp_path, log):
    with closing(sqlite3.connect(log / "archive.sqlite")) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE steps AS SELECT 1")
        assert back_up(tmp_path) == 2
        assert back_up(tmp_path) == 0
        database.executescript("INSERT INTO steps VALUES (2)")  # only in its write-ahead log
        assert back_up(tmp_path) == 1
        (log / "1.log").write_text("one two")
        back_up(tmp_path, finish=False)
    files = restored_from_backup(tmp_path)
    assert sorted(files) == ["1.log", "archive.sqlite"]
    assert files["1.log"].read_text() == "one"
    with closing(sqlite3.connect(files["archive.sqlite"])) as database:
        assert database.execute("SELECT * FROM steps").fetchall() == [(1,), (2,)]


def test_a_backup_with_a_missing_file_restores_nothing(tmp_path, log):
    back_up(tmp_path)
    next((tmp_path / "backup").rglob("1.log")).unlink()
    with pytest.raises(StoreError, match="missing from the backup"):
        restored_from_backup(tmp_path)
    assert not (tmp_path / "new").exists()
