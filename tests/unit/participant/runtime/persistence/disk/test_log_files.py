"""A log on disk: what survives which crash, what is acknowledged, what is refused."""

import errno
import os
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import pytest

from participant.logs.parts import PartName, RecordRun
from participant.logs.recovery import LogIdentity
from participant.logs.segment import CorruptLog, segment_name
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.log_files import LogFiles, LogPoisoned
from protocol.errors import FencedError, StoreError
from protocol.limits import LOG_SEGMENT_BYTES
from protocol.system.files import FolderFiles
from simulations.world.storage.log_disk import ProcessDied, SimulatedOwner
from tests.support.fakes.logs_world import (
    EFFECTS,
    IDENTITY,
    INPUTS,
    TURNS,
    disk,
    found_in,
    numbers_in,
    opened,
    record,
    written,
)


def test_written_records_are_there_after_a_power_loss_and_numbers_continue():
    files = disk()
    log, found = opened(files)
    assert found == []
    assert log.extent(TURNS).next == 1
    written(log, 1, 2, 3)
    written(log, 4)
    files.lose_power()
    log, found = opened(files, session=2)
    assert found == [1, 2, 3, 4]
    assert log.extent(TURNS).next == 5
    written(log, 5)
    assert found_in(files) == [1, 2, 3, 4, 5]


def test_all_records_that_wait_share_one_sync():
    files = disk()
    log, _ = opened(files)
    written(log, 1)
    before = files.operations
    written(log, *range(2, 66))
    assert files.operations - before == 2  # one append, one sync


def test_each_process_writes_a_segment_of_its_own_and_only_with_its_first_record():
    files = disk()
    for session in (1, 2, 3):
        log, _ = opened(files, session=session)
        if session != 2:
            written(log, session)
    assert files.names() == [segment_name(1), segment_name(2)]


def test_a_torn_tail_is_cut_off_by_the_segment_that_follows():
    files = disk()
    log, _ = opened(files)
    written(log, 1)
    files.append(segment_name(1), b"CLB1 half a batch")
    log, found = opened(files, session=2)
    assert found == [1]
    written(log, 2)
    assert found_in(files) == [1, 2]


def test_recovered_records_are_synced_before_use():
    """An earlier life died between write and sync: its successor reads the page cache, and tells others what it has
    read.
    """
    files = disk()
    log, _ = opened(files)
    written(log, 1)
    files.die_soon(2)
    with pytest.raises(ProcessDied):
        written(log, 2)
    files.die_at = None
    _, found = opened(files, session=2)
    assert found == [1, 2]
    files.lose_power()
    third, found = opened(files, session=3)
    assert found == [1, 2]
    written(third, 3)
    assert found_in(files) == [1, 2, 3]


def test_a_read_only_open_syncs_nothing():
    files = disk()
    log, _ = opened(files)
    written(log, 1)
    before = files.operations
    assert found_in(files) == [1]
    assert files.operations == before


def test_writes_of_a_fenced_process_are_not_read():
    """It was suspended; its successor began another segment; it continues where it was."""
    files = disk()
    zombie, _ = opened(files)
    written(zombie, 1)
    successor, found = opened(files, session=2)
    assert found == [1]
    written(successor, 2)
    written(zombie, 666)
    assert found_in(files) == [1, 2]


def test_a_process_that_was_declared_dead_cannot_begin_the_segment_that_its_successor_has():
    files = disk()
    zombie, _ = opened(files, segment_bytes=1)
    written(zombie, 1)
    successor, _ = opened(files, session=2)
    written(successor, 2)
    with pytest.raises(FencedError, match="another process created this segment"):
        written(zombie, 666)
    assert found_in(files) == [1, 2]


def test_segment_created_concurrently_by_an_older_process_requires_a_restart():
    """The successor has read the log; then the earlier life, not stopped yet, begins the next segment."""
    files = disk()
    zombie, _ = opened(files, segment_bytes=1)
    written(zombie, 1)
    successor, _ = opened(files, session=2, owner=SimulatedOwner())
    written(zombie, 2)
    with pytest.raises(LogPoisoned, match="start again"):
        written(successor, 3)
    assert found_in(files) == [1, 2]


def test_nothing_is_acknowledged_once_somebody_else_has_the_folder():
    """The record may be in the file; the successor sees it or not; nobody was told."""
    files = disk()
    owner = SimulatedOwner()
    log, _ = opened(files, owner=owner)
    written(log, 1)
    owner.taken = True
    with pytest.raises(FencedError):
        written(log, 2)
    with pytest.raises(FencedError):
        log.drop(TURNS, 1)


def test_a_failed_sync_that_may_not_wait_poisons_the_log():
    """I18: the second sync would succeed, and mean nothing."""
    files = disk()
    log, _ = opened(files)
    written(log, 1)
    files.fail_next_sync = errno.EIO
    with pytest.raises(LogPoisoned) as raised:
        written(log, 2)
    assert raised.value.errno_name == "EIO"
    assert not raised.value.definite
    assert found_in(files) == [1]


@pytest.mark.parametrize("where", ["append", "create"])
def test_a_full_disk_is_reported_with_errno_and_path(where: str):
    files = disk()
    log, _ = opened(files, segment_bytes=1 if where == "create" else 1 << 20)
    written(log, 1)
    if where == "append":
        files.fail_next_append = errno.ENOSPC
    else:
        files.fail_next_sync = errno.ENOSPC
    with pytest.raises(LogPoisoned, match=r"ENOSPC") as raised:
        written(log, 2)
    assert raised.value.key.startswith("/simulated/log/0000")
    assert found_in(files) == [1]


def test_records_are_dropped_segment_by_segment_but_not_the_newest():
    files = disk()
    log, _ = opened(files, segment_bytes=1)
    for number in range(1, 8):
        written(log, number)
    log.drop(TURNS, 4)
    assert found_in(files) == [4, 5, 6, 7]
    log.drop(TURNS, 1_000)
    assert found_in(files) == [7]
    assert files.names() == [segment_name(6), segment_name(7)]
    written(log, 8)
    assert found_in(files, after=7) == [8]


def test_retained_input_does_not_retain_turn_records_or_their_files():
    files = disk()
    log, _ = opened(files, segment_bytes=10_000)
    for number in range(1, 201):
        written(log, number, parts=(INPUTS, EFFECTS))
        written(log, number, size=5_000)
        log.drop(TURNS, number)
    assert found_in(files, part=INPUTS) == found_in(files, part=EFFECTS) == list(range(1, 201))
    assert len(files.names()) <= 3
    assert sum(len(files.read(name)) for name in files.names()) < 25_000
    assert log.extent(INPUTS).size == sum(len(record(number)) for number in range(1, 201))


def test_a_crash_at_each_call_of_a_drop_loses_nothing_else():
    for die in count(1):
        for seed in range(4):
            files = disk(seed)
            log, _ = opened(files, segment_bytes=1, input_bytes=2_000)
            for number in range(1, 8):
                written(log, number, size=40, parts=(INPUTS, TURNS))
            files.die_soon(die)
            with suppress(ProcessDied):
                log.drop(TURNS, 6)
            survived = files.operations < files.die_at
            files.lose_power()
            again, found = opened(files, session=2, after=5)
            assert found == [6, 7]
            assert numbers_in(again, INPUTS) == list(range(1, 8))
            again.drop(TURNS, 6)
            assert found_in(files) == [6, 7]
            assert found_in(files, part=INPUTS) == list(range(1, 8))
            assert len(files.names()) <= 6
        if survived:
            break
    assert die > 6


def test_a_process_paused_just_before_replacing_a_segment_replaces_none(monkeypatch):
    files = disk()
    zombie, _ = opened(files, segment_bytes=1)
    for number in (1, 2, 3):
        written(zombie, number)
    rename = files.rename
    monkeypatch.setattr(files, "rename", lambda *names: (opened(files, session=2), rename(*names)))
    with pytest.raises(StoreError):
        zombie.drop(TURNS, 3)
    assert found_in(files) == [1, 2, 3]


def test_a_reader_continues_while_another_part_drops_its_records():
    files = disk()
    log, _ = opened(files, segment_bytes=1)
    for number in range(1, 6):
        written(log, number, parts=(INPUTS, TURNS))
    outside = LogFiles(files, None)
    outside.open()
    readers = [part.read(INPUTS, 0) for part in (log, outside)]
    assert [next(reader).first for reader in readers] == [1, 1]
    log.drop(TURNS, 5)
    assert [[(batch.first, batch.records_count) for batch in reader] for reader in readers] == [[(2, 3), (5, 1)]] * 2
    assert [(batch.first, batch.records_count) for batch in outside.read(INPUTS, 1, 4)] == [(2, 2)]


@pytest.mark.parametrize("kept", [0, 2])
def test_a_reader_overtaken_by_the_writer_at_any_call_reads_all_retained_records(kept):
    class Overtaken:
        """The writer begins three segments and drops turns just after the reader's call number `at`."""

        def __init__(self, at):
            self.files = disk()
            self.calls = 0
            self.at = at
            self.where = self.files.where
            self.writer, _ = opened(self.files, segment_bytes=1)
            for number in (1, 2, 3):
                written(self.writer, number, parts=(INPUTS, TURNS))

        def __getattr__(self, name):
            def call(*arguments):
                result = getattr(self.files, name)(*arguments)
                self.calls += 1
                if self.calls == self.at:
                    for number in (4, 5, 6):
                        written(self.writer, number, parts=(INPUTS, TURNS))
                    self.writer.drop(TURNS, 6 - kept)
                return result

            return call

    for at in count(1):
        files = Overtaken(at)
        found = found_in(files, part=INPUTS)
        assert found == list(range(1, max(3, len(found)) + 1))
        if files.calls < at:
            break
    assert at > 6


@pytest.mark.parametrize("hit", list(PartName))
@pytest.mark.parametrize("where", [1, 2, 3])
def test_damage_affects_only_one_log_part_and_is_cleared_when_it_restarts(hit, where):
    files = disk()
    for session, numbers in ((1, (1,)), (2, (2, 3))):
        log, _ = opened(files, session=session)
        for number in numbers:
            log.write({part: RecordRun(number, 1, record(number, 10 + part)) for part in PartName}, sync=True)
    name = segment_name(min(where, 2))
    files.flip_bit(name, files.read(name).index(record(where, 10 + hit)) + 6, 0)
    others = [part for part in PartName if part is not hit]
    log = LogFiles(files, IDENTITY)
    log.begin(WriterId(1, 3))
    written(log, 4, parts=others)
    with pytest.raises(CorruptLog, match=f"records of {hit} do not verify"):
        found_in(files, part=hit)
    written(log, 9, parts=(hit,), restart_at=20)
    log.drop(hit, 0)
    assert [found_in(files, part=part) for part in (hit, *others)] == [[9], [1, 2, 3, 4], [1, 2, 3, 4]]


def test_a_power_loss_may_tear_a_batch_that_waited_for_the_sync_of_the_next():
    outcomes = set()
    for seed in range(200):
        files = disk(seed)
        log, _ = opened(files)
        written(log, 1)
        for number in (2, 3):
            log.write({TURNS: RecordRun(number, 1, record(number, 300))}, sync=False)
        files.lose_power()
        outcomes.add(tuple(found_in(files)))
    assert outcomes >= {(1,), (1, 2)}
    assert outcomes <= {(1,), (1, 2), (1, 2, 3)}


def test_after_a_failed_sync_all_that_was_not_durable_is_written_again():
    files = disk()
    files.space.may_wait = True
    files.space.pause_seconds = 0
    log, _ = opened(files)
    written(log, 1)
    written(log, 5, parts=(EFFECTS,), sync=False)
    files.fail_next_sync = errno.EIO
    written(log, 2)
    files.lose_power()
    assert found_in(files) == [1, 2]
    assert found_in(files, part=EFFECTS) == [5]
    assert len(files.names()) == 2


def test_records_that_are_needed_and_gone_are_an_error():
    files = disk()
    log, _ = opened(files, segment_bytes=1)
    for number in range(1, 6):
        written(log, number)
    log.drop(TURNS, 3)
    with pytest.raises(CorruptLog, match="begin with record 3, so record 2 is missing"):
        found_in(files, after=1)


def test_a_log_that_ends_before_the_epoch_has_lost_records():
    files = disk()
    log, _ = opened(files)
    written(log, 1, 2)
    assert found_in(files, after=2) == []
    with pytest.raises(CorruptLog, match="end with record 2; an epoch was taken after record 3"):
        found_in(files, after=3)
    with pytest.raises(CorruptLog, match="end with record 0"):
        found_in(disk(), after=3)


def test_a_segment_missing_in_the_middle_is_a_hole():
    files = disk()
    log, _ = opened(files, segment_bytes=1)
    for number in range(1, 6):
        written(log, number)
    files.delete(segment_name(3))
    with pytest.raises(CorruptLog, match="those between are missing"):
        found_in(files)
    for number in (1, 2):
        files.delete(segment_name(number))
    with pytest.raises(CorruptLog, match="before it are missing"):
        found_in(files)


def test_a_missing_newest_segment_is_reported_if_an_older_one_has_dropped_records_for_it():
    files = disk()
    log, _ = opened(files, segment_bytes=1)
    for number in (1, 2, 3):
        written(log, number)
    log.drop(TURNS, 3)
    files.delete(segment_name(3))
    with pytest.raises(CorruptLog, match="the segments after it are missing"):
        opened(files, session=2)


def test_an_older_copy_of_a_segment_is_noticed():
    """Stale block: an earlier state of a file in the place of the later one."""
    files = disk()
    log, _ = opened(files)
    written(log, 1)
    old = files.read(segment_name(1))
    written(log, 2)
    log, _ = opened(files, session=2)
    written(log, 3)
    files.put(segment_name(1), old)
    with pytest.raises(CorruptLog):
        found_in(files)


def test_a_segment_of_an_older_process_behind_a_newer_one_is_refused():
    files = disk()
    log, _ = opened(files, session=5)
    written(log, 1)
    log, _ = opened(files, session=4)
    written(log, 2)
    with pytest.raises(CorruptLog, match="older session"):
        found_in(files)


def test_another_owners_log_is_refused_by_name():
    files = disk()
    log, _ = opened(files)
    written(log, 1)
    other = LogFiles(files, LogIdentity("demo", "p2"))
    with pytest.raises(StoreError, match=r"participant p1 in cluster demo; expected p2"):
        other.open()


def test_a_log_that_restarts_forgets_what_was_before():
    files = disk()
    log, _ = opened(files)
    written(log, 1, 2, 3)
    written(log, 10, 11, restart_at=4)
    written(log, 12)
    assert found_in(files) == [10, 11, 12]
    log.drop(TURNS, 0)
    assert record(3) not in files.read(segment_name(1))
    assert found_in(files) == [10, 11, 12]


def test_a_rolled_back_log_continues_at_the_number_of_the_epoch():
    files = disk()
    log, _ = opened(files)
    written(log, 1, 2, 3, 4)
    log, _ = opened(files, incarnation=2, session=2, after=2)
    written(log, 30, restart_at=3)
    assert found_in(files, after=2) == [30]
    assert log.extent(TURNS).next == 4


def test_a_crash_while_a_log_restarts_leaves_the_old_or_the_new_one():
    outcomes = set()
    for seed in range(20):
        files = disk(seed)
        log, _ = opened(files)
        written(log, 1, 2)
        files.die_at = files.operations + 1
        with pytest.raises(ProcessDied):
            written(log, 10, restart_at=3)
        files.lose_power()
        outcomes.add(tuple(found_in(files)))
    assert outcomes == {(1, 2), (10,)}


def test_a_flipped_bit_in_any_byte_of_any_segment_is_noticed():
    files = disk()
    for session in (1, 2):
        log, _ = opened(files, session=session)
        written(log, session * 10)
        written(log, session * 10 + 1)
    for name in files.names():
        for byte in range(len(files.read(name))):
            twin = files.copy()
            twin.flip_bit(name, byte, byte % 8)
            with pytest.raises(StoreError):
                found_in(twin)


def test_a_real_folder_is_created_durably_with_private_files(tmp_path):
    folder = LocalFolder(tmp_path / "deep" / "local", "p1")
    files = folder.files("log")
    log, _ = opened(files)
    written(log, 1, 2)
    written(log, 3)
    assert found_in(folder.files("log")) == [1, 2, 3]
    assert files.names() == [segment_name(1)]
    assert (tmp_path / "deep/local/p1/log" / segment_name(1)).stat().st_mode & 0o077 == 0
    with pytest.raises(FileExistsError):
        files.create(segment_name(1), b"")
    files.remove([segment_name(1), segment_name(2)])
    assert files.names() == []


def test_recovering_a_real_log_syncs_it_and_closes_all_files(tmp_path, monkeypatch):
    """Not even one that may not be written."""
    log, _ = opened(FolderFiles.made(tmp_path / "log"))
    written(log, 1, 2)
    (tmp_path / "log" / segment_name(1)).chmod(0o400)
    synced = []
    sync = os.fdatasync
    monkeypatch.setattr(
        os, "fdatasync", lambda handle: (synced.append(os.readlink(f"/proc/self/fd/{handle}")), sync(handle))
    )
    before = os.listdir("/proc/self/fd")
    files = FolderFiles.made(tmp_path / "log")
    assert opened(files)[1] == [1, 2]
    assert synced == [str(tmp_path / "log" / segment_name(1))]
    assert len(os.listdir("/proc/self/fd")) == len(before)
    assert not files._open


def test_a_real_file_cut_at_every_byte_is_read_as_a_prefix_or_refused(tmp_path):
    files = FolderFiles.made(tmp_path / "log")
    log, _ = opened(files)
    for number in range(1, 6):
        written(log, number)
    path = tmp_path / "log" / segment_name(1)
    whole = path.read_bytes()
    lengths = []
    for size in range(len(whole) + 1):
        path.write_bytes(whole[:size])
        try:
            found = found_in(files)
        except CorruptLog:
            assert not lengths
            continue
        assert found == list(range(1, len(found) + 1))
        lengths.append(len(found))
    assert lengths == sorted(lengths)
    assert set(lengths) == {1, 2, 3, 4, 5}


def test_a_file_that_vanished_is_an_error_with_its_path_not_a_new_file(tmp_path):
    files = FolderFiles.made(tmp_path / "log")
    log, _ = opened(files)
    written(log, 1)
    files.close()
    (tmp_path / "log" / segment_name(1)).unlink()
    with pytest.raises(LogPoisoned, match=r"ENOENT.*No such file") as raised:
        written(log, 2)
    assert raised.value.key == str(tmp_path / "log" / segment_name(1))


def test_a_folder_is_closed_by_one_thread_at_a_time(tmp_path, monkeypatch):
    folder = LocalFolder(tmp_path, "p1")
    folder.take_over(WriterId(1, 1))
    close = os.close
    locked = []
    monkeypatch.setattr(os, "close", lambda file: locked.append(folder._taking.locked()) or close(file))
    folder.close()
    folder.close()
    assert locked == [True]


def test_a_folder_belongs_to_the_latest_process_that_took_it(tmp_path):
    """I22, I24: who slept meanwhile finds out before it tells anybody anything."""
    folder = LocalFolder(tmp_path, "p1")
    assert folder.highest() is None
    folder.take_over(WriterId(1, 3))
    folder.take_over(WriterId(1, 3))
    folder.check()
    log, _ = opened(folder.files("log"), owner=folder, session=3)
    written(log, 1)
    successor = LocalFolder(tmp_path, "p1")
    successor.take_over(WriterId(2, 4))
    assert successor.highest() == WriterId(2, 4)
    with pytest.raises(FencedError, match="session 4 of incarnation 2 now; session 3 of incarnation 1 must stop"):
        written(log, 2)
    with pytest.raises(FencedError):
        folder.take_over(WriterId(1, 3))
    with pytest.raises(FencedError):
        LocalFolder(tmp_path, "p1").take_over(WriterId(2, 3))
    successor.check()
    successor.close()
    folder.close()


def test_an_unreadable_owner_is_damage(tmp_path):
    folder = LocalFolder(tmp_path, "p1")
    (folder.path / "owner.json").write_bytes(b"{")
    with pytest.raises(CorruptLog):
        folder.take_over(WriterId(1, 1))


def test_a_folder_that_cannot_be_made_is_reported_with_errno_and_path(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StoreError, match=r"EEXIST|ENOTDIR"):
        LocalFolder(tmp_path / "file", "p1")


def test_a_process_is_not_fenced_by_its_own_later_incarnation(tmp_path):
    folder = LocalFolder(tmp_path, "p1")
    successor = LocalFolder(tmp_path, "p1")
    folder.take_over(WriterId(4, 4))
    folder.take_over(WriterId(3, 4))
    assert folder.highest() == WriterId(4, 4)
    successor.take_over(WriterId(4, 5))
    with pytest.raises(FencedError):
        folder.take_over(WriterId(3, 4))
    folder.close()
    successor.close()


def long_log(folder):
    """Its segment has zeros at its end. The last records were written in turns through both of its handles."""
    log = LogFiles(FolderFiles(folder), IDENTITY, tidying=FolderFiles(folder))
    log.begin(WriterId(1, 1))
    with patch("participant.logs.recovery.stored_run", lambda _, run: run.data):  # compressed, it would not be long
        written(log, 1, size=70_000)
    sizes = set()
    for number in range(2, 80, 2):
        assert log.write_at_once({TURNS: RecordRun(number, 1, record(number, 700))})
        log.write({TURNS: RecordRun(number + 1, 1, record(number + 1, 700))}, sync=True)
        sizes.add((folder / segment_name(1)).stat().st_size)
    assert len(sizes) <= 3, "few syncs have to write the file's length"
    log.close()
    return folder / segment_name(1)


def test_zeros_at_the_end_of_a_long_segment_hide_no_damage_and_make_no_torn_batch_look_damaged(tmp_path):
    path = long_log(tmp_path)
    data = path.read_bytes()
    end = len(data.rstrip(b"\0"))
    assert end < len(data)
    for cut in range(end - 750, end + 1, 25):
        path.write_bytes(data[:cut].ljust(len(data), b"\0"))
        assert found_in(FolderFiles(tmp_path)) == list(range(1, 79 + (cut == end)))
    path.write_bytes(data[: end - 9] + b"y" + data[end - 8 :])
    with pytest.raises(CorruptLog):
        found_in(FolderFiles(tmp_path))
    path.write_bytes(data)
    log, _ = opened(FolderFiles(tmp_path), session=2)
    written(log, 80)
    log.close()
    assert found_in(FolderFiles(tmp_path)) == list(range(1, 81))


def test_a_reader_that_the_writer_has_overtaken_sees_no_hole(tmp_path):
    data = long_log(tmp_path).read_bytes()
    stale = [data[:90_000] + bytes(4096) + data[94_096:]]

    class Overtaken(FolderFiles):
        def read(self, name):
            return stale.pop() if stale else super().read(name)

    assert found_in(Overtaken(tmp_path)) == list(range(1, 80))


def test_a_start_reads_the_effects_only_once_although_its_first_write_comes_before_their_ledger(monkeypatch):
    files = disk()
    written(opened(files)[0], 1, 2, parts=(TURNS, EFFECTS))
    read = type(files).read
    names = []
    monkeypatch.setattr(type(files), "read", lambda self, name: names.append(name) or read(self, name))
    log, _ = opened(files, session=2)
    written(log, 3, parts=(TURNS, EFFECTS))
    assert numbers_in(log, EFFECTS) == [1, 2, 3]
    assert names.count(segment_name(1)) == 1
    assert numbers_in(log, EFFECTS) == numbers_in(log, TURNS) == [1, 2, 3]
    assert names.count(segment_name(1)) == 3  # nothing stays in memory


@pytest.mark.parametrize(("size", "reads"), [(0, 1), (LOG_SEGMENT_BYTES, 3)])
def test_a_start_reads_the_segments_of_earlier_processes_once_for_all_parts_unless_they_are_large(
    monkeypatch, size, reads
):
    files = disk()
    for session in (1, 2, 3):
        written(opened(files, session=session)[0], session, size=size // 3 if session == 1 else 0, parts=PartName)
    read = type(files).read
    names = []
    monkeypatch.setattr(type(files), "read", lambda self, name: names.append(name) or read(self, name))
    log, turns = opened(files, session=4)
    assert turns == numbers_in(log, INPUTS) == numbers_in(log, EFFECTS) == [1, 2, 3]
    assert [names.count(segment_name(ordinal)) for ordinal in (1, 2)] == [reads, 1]
    assert numbers_in(log, TURNS) == numbers_in(log, INPUTS) == [1, 2, 3]
    assert names.count(segment_name(2)) == 3  # nothing stays in memory


def test_large_batches_stop_zero_preallocation(tmp_path):
    log = LogFiles(FolderFiles(tmp_path), IDENTITY)
    log.begin(WriterId(1, 1))
    for number in range(1, 120):
        written(log, number, size=3000)
    log.close()
    assert not (tmp_path / segment_name(1)).read_bytes().endswith(bytes(16))
