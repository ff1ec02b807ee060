"""Saving a real folder, and putting trees back into it."""

import itertools
import os
import random
import shutil
import socket
import tempfile
import tracemalloc
from pathlib import Path
from types import SimpleNamespace

import pytest

from participant.runtime.workspaces import scan
from participant.runtime.workspaces.folder import Folder
from protocol.errors import ConfigError, ObjectCorrupt
from protocol.limits import MIB, WORKSPACE_DEPTH_MAX
from protocol.trees.nodes import EMPTY, PIECE_BYTES_MAX, find
from tests.support.folders import FOLDER, Blobs, check_out, read, stored, write

EVERYTHING = {
    "src/main.py": b"print(1)\n",
    "src/empty": b"",
    "run": ("executable", b"#!/bin/sh\n"),
    "a/b/nothing": FOLDER,
    "dangling": ("link", b"no/such\xff"),
    "up": ("link", b".."),
    os.fsdecode(b"\xff\xfe\n*\\ "): b"any name",
    "n" * 255: b"longest name",
    "one piece": bytes(PIECE_BYTES_MAX),
    "two pieces": bytes(PIECE_BYTES_MAX + 1),
}


@pytest.fixture
def blobs():
    return Blobs()


@pytest.fixture
def folder(tmp_path, blobs):
    return Folder(tmp_path / "work", blobs)


def saved(folder, files):
    write(folder.path, files)
    return folder.save()


def put_back(folder, tree):
    displaced = []
    check_out(folder, tree, displaced.append)
    return displaced


def test_a_tree_restores_into_another_folder_with_the_same_digest(folder, blobs, tmp_path):
    tree = saved(folder, EVERYTHING)
    other = Folder(tmp_path / "other", blobs)
    assert put_back(other, tree) == [EMPTY]
    assert read(other.path) == stored(blobs.get, tree) == EVERYTHING
    assert other.save() == tree


def test_any_file_type_can_replace_any_other_and_nothing_outside_changes(folder, blobs, tmp_path):
    write(tmp_path / "outside", {"in": b"theirs"})
    links = [{"x": ("link", target)} for target in (b"../outside", b"../outside/in")]
    kinds = [{}, {"x": b"1"}, {"x": ("executable", b"1")}, {"x": FOLDER}, {"x/in": b"ours"}, *links]
    trees = [saved(Folder(tmp_path / str(at), blobs), files) for at, files in enumerate(kinds)]
    for old, new in itertools.permutations(range(len(kinds)), 2):
        put_back(folder, trees[old])
        assert put_back(folder, trees[new]) == [trees[old]]
        assert read(folder.path) == kinds[new]
        assert read(tmp_path / "outside") == {"in": b"theirs"}


def test_hard_links_carry_no_write_outside_and_a_private_file_stays_private(folder, tmp_path):
    write(folder.path, {"key": b"old"})
    (folder.path / "key").chmod(0o600)
    tree = folder.save()
    (folder.path / "key").write_bytes(b"new")
    for path in (tmp_path / "outside", *(folder.path / str(number) for number in range(9))):
        path.hardlink_to(folder.path / "key")
    assert len(put_back(folder, tree)) == 1
    assert read(folder.path) == {"key": b"old"}
    assert (tmp_path / "outside").read_bytes() == b"new"
    assert (folder.path / "key").stat().st_mode & 0o777 == 0o600


def test_a_link_in_the_place_of_the_workspace_is_refused(folder, tmp_path):
    tree = saved(folder, {"a": b"1"})
    write(tmp_path / "outside", {"b": b"2"})
    shutil.rmtree(folder.path)
    folder.path.symlink_to("outside")
    with pytest.raises(ConfigError, match="a link leads from"):
        put_back(folder, tree)
    assert read(tmp_path / "outside") == {"b": b"2"}


def test_a_change_within_one_tick_is_found_and_later_nothing_is_read(folder, blobs, monkeypatch):
    """The file system here has a clock of whole seconds, which stands still."""
    now = [0.0]
    monkeypatch.setattr(scan, "mark_of", lambda found: (found.st_mode, found.st_size, 0, 0, found.st_ino))
    monkeypatch.setattr(scan, "time", SimpleNamespace(monotonic=lambda: now[0]))
    for now[0], data in ((0, b"1"), (0.9, b"2"), (60, b"3")):
        assert stored(blobs.get, saved(folder, {"in/a": data})) == {"in/a": data}
    blobs.clear()
    tree = folder.save()
    assert not blobs
    folder.forget()
    assert folder.save() == tree
    assert len(blobs) == 3


def test_an_insertion_into_a_large_file_stores_little_and_needs_little_memory(folder, blobs):
    data = random.Random(1).randbytes(20 * MIB)
    first = saved(folder, {"large": data})
    assert first == "b3:2335d4b0837ddd4b89d7be03bec30c6e8b9e361323b39d1e0e8b78b2e15fcb78", (
        "large files are cut at other places than before"
    )
    known = set(blobs)
    new = []
    blobs.put = lambda name, blob: name in known or new.append(len(blob))
    write(folder.path, {"large": data[: 3 * MIB] + bytes(1000) + data[3 * MIB :]})
    tracemalloc.start()
    put_back(folder, first)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert 1000 < sum(new) < 2 * PIECE_BYTES_MAX
    assert peak < 8 * MIB
    assert read(folder.path) == {"large": data}


def test_a_save_that_has_failed_hides_nothing_from_the_next(folder, blobs):
    def full(name, data):
        if len(blobs) >= room:
            raise PermissionError("the place of the blobs is closed")
        blobs[name] = data

    write(folder.path, EVERYTHING)
    blobs.put = full
    for room in range(12):  # noqa: B007
        with pytest.raises(PermissionError):
            folder.save()
    del blobs.put
    assert stored(blobs.get, folder.save()) == EVERYTHING


def test_sockets_and_pipes_are_reported_and_stay(folder, blobs, monkeypatch):
    write(folder.path, {"run/a": b"1"})
    monkeypatch.chdir(folder.path)
    os.mkfifo("pipe")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("run/socket")
    assert stored(blobs.get, folder.save()) == {"run/a": b"1"}
    assert folder.skipped == {"pipe": "it is a pipe", "run/socket": "it is a socket"}
    put_back(folder, EMPTY)
    assert sorted(map(str, Path().rglob("*"))) == ["pipe", "run", "run/socket"]


@pytest.fixture
def without_root():
    user = os.geteuid()
    os.seteuid(user or 65534)
    try:
        with tempfile.TemporaryDirectory(dir="/tmp") as path:
            yield Path(path)
    finally:
        os.seteuid(user)


def test_unreadable_paths_are_reported_and_kept_and_a_read_only_folder_is_removed(without_root, blobs):
    folder = Folder(without_root, blobs)
    write(folder.path, {"secret": b"1", "closed/a": b"2", "cache/b": b"3"})
    for name, mode in {"secret": 0, "closed": 0, "cache": 0o555}.items():
        (folder.path / name).chmod(mode)
    [displaced] = put_back(folder, EMPTY)
    assert stored(blobs.get, displaced) == {"cache/b": b"3"}
    assert sorted(folder.skipped) == sorted(os.listdir(folder.path)) == ["closed", "secret"]


@pytest.mark.parametrize(
    ("large", "skipped"),
    [
        ({"src/video": bytes(2000)}, ["src/video"]),
        ({"data/a": bytes(800), "data/b": bytes(700), "data/c": bytes(600)}, ["data/a", "data/b"]),
        ({f"src/modules/{number}": bytes(20) for number in range(99)}, ["src/modules"]),
        ({".git/pack": bytes(2000), ".git/HEAD": b"1"}, [".git"]),
        ({"web/.gitignore": bytes(MIB + 1), "web/secret": b"1"}, ["web/.gitignore", "web/secret"]),
    ],
)
def test_the_largest_paths_are_skipped_and_never_deleted(tmp_path, blobs, large, skipped):
    folder = Folder(tmp_path, blobs, bytes_max=1000)
    tree = saved(folder, {"src/main": bytes(100)} | large)
    assert sorted(folder.skipped) == skipped
    assert "src/main" in stored(blobs.get, tree)
    assert put_back(folder, EMPTY) == [tree]
    assert read(tmp_path) == {path: data for path, data in large.items() if path.startswith(tuple(skipped))}


def test_a_folder_at_the_depth_limit_is_restored_and_a_deeper_one_is_skipped(folder):
    files = {"d/" * WORKSPACE_DEPTH_MAX + "a": b"1"}
    tree = saved(folder, files)
    put_back(folder, EMPTY)
    put_back(folder, tree)
    assert read(folder.path) == files
    too_deep = "d/" * WORKSPACE_DEPTH_MAX + "d"
    assert saved(folder, {too_deep: FOLDER}) == tree
    assert list(folder.skipped) == [too_deep]


@pytest.mark.parametrize("name", ["replaced", "deleted"])
def test_what_is_written_after_the_save_is_left_alone(folder, name):
    files = {"replaced": b"0", "z": b"0"}
    tree = saved(folder, files)
    saved(folder, {name: b"1", "z": b"1"})
    write(folder.path, {name: b"a person's"})
    assert folder.checkout(tree) == [name.encode()]
    assert read(folder.path) == files | {name: b"a person's"}


def test_a_damaged_blob_replaces_no_file(folder, blobs):
    tree = saved(folder, {"a": b"old"})
    blobs[find(blobs.get, tree, b"a").digest] = b"\0odd"
    write(folder.path, {"a": b"new"})
    with pytest.raises(ObjectCorrupt):
        put_back(folder, tree)
    assert read(folder.path) == {"a": b"new"}


IGNORED = {
    "all along": ({".gitignore": b"*.o"}, {"a.o": b"2", "in/b.o": b"2", "in/b": b"2"}, ["a.o", "in/b.o"], []),
    "only then": ({"in/.gitignore": b".env", "in/.env": b"1"}, {"in/.gitignore": b""}, [], []),
    "only now": ({}, {".gitignore": b"out/", "out/a": b"2"}, ["out/a"], []),
    "now, and in the tree": ({"in/a": b"1"}, {".gitignore": b"in", "in/a": b"2"}, ["in/a"], ["in/a"]),
    "by itself": ({}, {"env/.gitignore": b"*", "env/a": b"2"}, ["env/.gitignore", "env/a"], []),
    "in a new folder": ({}, {"n/.gitignore": b"a", "n/a": b"2", "n/b": b"2"}, ["n/.gitignore", "n/a"], []),
    "nothing": ({}, {"n/.gitignore": b"a", "n/b": b"2"}, [], []),
}


@pytest.mark.parametrize(("before", "since", "stay", "named"), IGNORED.values(), ids=IGNORED)
def test_no_file_is_touched_that_is_ignored(folder, before, since, stay, named):
    tree = saved(folder, before)
    write(folder.path, since)
    assert check_out(folder, tree) == [name.encode() for name in named]
    assert read(folder.path) == before | {name: since[name] for name in stay}


def test_only_explicit_git_patterns_apply_inside_git_and_lock_files_are_not_restored(folder, blobs, tmp_path):
    files = {".git/logs/x": b"1", ".git/a.pack": b"2", ".gitignore": b"logs\n.git"}
    source = Folder(tmp_path / "source", blobs, ignore=["*.pack", ".git/lfs/"])
    put_back(folder, saved(source, files | {"a.pack": b"", ".git/lfs/a": b"", ".git/index.lock": b""}))
    assert read(folder.path) == files
