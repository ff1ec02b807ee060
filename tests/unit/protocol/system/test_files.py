"""The real folder: in which order things become durable."""

import os

import pytest

from protocol.system.files import FolderFiles, write_durably


@pytest.fixture
def calls(monkeypatch):
    """What the system is asked for, in order, by file name."""
    seen: list[tuple[str, str]] = []

    def name(handle: int) -> str:
        return os.path.basename(os.readlink(f"/proc/self/fd/{handle}"))

    def recording(call: str):
        real = getattr(os, call)

        def record(handle, *arguments):
            seen.append((call, name(handle)))
            return real(handle, *arguments)

        monkeypatch.setattr(os, call, record)

    for call in ("write", "fdatasync", "fsync"):
        recording(call)
    real_rename = os.rename

    def rename(source, target):
        seen.append(("rename", os.path.basename(target)))
        real_rename(source, target)

    monkeypatch.setattr(os, "rename", rename)
    return seen


def test_a_replacement_is_complete_before_its_rename_and_the_rename_is_durable(tmp_path, calls):
    """The folder is synced before as well: what was named earlier (a snapshot) never comes later than this (the trimmed
    journal).
    """
    folder = tmp_path.name
    FolderFiles(tmp_path).replace("journal", b"content")
    assert calls == [
        ("write", "journal.new"),
        ("fsync", "journal.new"),
        ("fsync", folder),
        ("rename", "journal"),
        ("fsync", folder),
    ]
    assert (tmp_path / "journal").read_bytes() == b"content"


def test_write_durably_makes_the_content_durable_and_then_the_name(tmp_path, calls):
    write_durably(tmp_path / "secret", b"content")
    assert calls == [("write", "secret.new"), ("fsync", "secret.new"), ("rename", "secret"), ("fsync", tmp_path.name)]
    assert (tmp_path / "secret").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("shared", [False, True])
def test_a_write_that_is_refused_leaves_the_old_file_and_no_other(tmp_path, shared):
    write_durably(tmp_path / "a", b"old", shared=shared)
    with pytest.raises(FileExistsError):
        write_durably(tmp_path / "a", b"new", shared=shared, replace=False)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"a": b"old"}


def test_append_never_creates_its_file(tmp_path):
    with pytest.raises(FileNotFoundError):
        FolderFiles(tmp_path).append("journal", b"without a header")
    assert not list(tmp_path.iterdir())


def test_appending_continues_in_the_new_file_after_a_replacement(tmp_path):
    files = FolderFiles(tmp_path)
    files.create("journal", b"")
    files.append("journal", b"old")
    files.replace("journal", b"new ")
    files.append("journal", b"more")
    assert files.read("journal") == b"new more"
    files.close()


def test_a_left_over_half_of_a_replacement_is_not_appended_to(tmp_path):
    (tmp_path / "journal.new").write_bytes(b"half of an earlier attempt")
    FolderFiles(tmp_path).replace("journal", b"whole")
    assert (tmp_path / "journal").read_bytes() == b"whole"


def test_truncation_is_durable_at_once(tmp_path, calls):
    files = FolderFiles(tmp_path)
    files.create("journal", b"")
    files.append("journal", b"0123456789")
    calls.clear()
    files.truncate("journal", 4)
    assert calls == [("fsync", "journal")]
    files.append("journal", b"x")
    assert files.read("journal") == b"0123x"
    files.close()


def test_a_write_that_the_system_takes_in_parts_is_completed(tmp_path, monkeypatch):
    real = os.write
    monkeypatch.setattr(os, "write", lambda handle, data: real(handle, bytes(data[:3])))
    files = FolderFiles(tmp_path)
    files.create("journal", b"")
    files.append("journal", b"0123456789")
    assert files.read("journal") == b"0123456789"
    files.close()


def test_files_are_readable_for_the_owner_only(tmp_path):
    files = FolderFiles(tmp_path)
    files.replace("journal", b"x")
    assert (tmp_path / "journal").stat().st_mode & 0o777 == 0o600
    files.close()
