"""A process is killed at each system call of putting a tree back.

Nothing is lost, and the next call finishes the work.
"""

import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from participant.runtime.workspaces.folder import Folder
from participant.runtime.workspaces.scan import HALF_WRITTEN
from tests.support.folders import FOLDER, Blobs, check_out, read, write
from tests.support.prerequisites import program

WANTED = {
    ".gitignore": b"then\n",
    "large": bytes(300_000),
    "run": ("executable", b"1"),
    "was a file": FOLDER,
    "was a folder": ("link", b"run"),
    "was a link/a": b"ours",
    "z/now": b"only the tree has it",
}
IGNORED = {"then": b"1", "now": b"2", "z/then": b"3"}
PRESENT = IGNORED | {
    ".gitignore": b"now\n",
    "large": b"small",
    "run": b"1",
    "was a file": b"5",
    "was a folder/a": b"6",
    "was a link": ("link", b"../outside"),
}
PROGRAM = """
import os, sys, pathlib, msgspec
from participant.runtime.workspaces.folder import Folder
from tests.support.folders import Blobs, check_out
root, tree = pathlib.Path(sys.argv[1]), sys.argv[2]
folder = Folder(root / "work", Blobs(msgspec.msgpack.decode((root / "blobs").read_bytes())))
check_out(folder, tree, lambda present: os.symlink(present, root / "saved"))
os._exit(0)
"""


class Scene:
    def __init__(self, root):
        self.root = root
        self.work = root / "work"
        self.blobs = Blobs()
        write(root / "outside", {"a": b"theirs"})
        write(self.work, WANTED)
        self.tree = Folder(self.work, self.blobs).save()
        self.reset()
        self.present = Folder(self.work, self.blobs).save()
        self.states = set()

    def reset(self):
        shutil.rmtree(self.work)
        write(self.work, PRESENT)
        (self.root / "saved").unlink(missing_ok=True)

    def check_invariants(self):
        found = read(self.work)
        self.states.add(frozenset(found.items()))
        saved = [os.readlink(self.root / "saved")] if (self.root / "saved").is_symlink() else []
        assert saved == [self.present] or found == PRESENT
        for path, what in found.items():
            assert what in (PRESENT.get(path), WANTED.get(path), FOLDER) or path.endswith(HALF_WRITTEN)
        check_out(Folder(self.work, self.blobs), self.tree, lambda _: None, saved)
        assert read(self.work) == WANTED | IGNORED
        assert read(self.root / "outside") == {"a": b"theirs"}
        self.reset()


@pytest.fixture
def scene(tmp_path, monkeypatch):
    # A kill loses nothing that is not synced, and these would wait for the files of all other tests.
    monkeypatch.setattr("participant.runtime.workspaces.checkout.sync_file_system", lambda _: None)
    monkeypatch.setattr("participant.runtime.workspaces.checkout.sync_file", lambda _: None)
    return Scene(tmp_path)


def test_a_restore_interrupted_at_any_system_call_is_completed(scene):
    """A kill leaves the folder as it is at that moment. So one run gives all the folders that kills can leave."""
    moments = []

    def look(frame, event, function):
        if event == "c_call" and (function.__module__ == "posix" or function.__name__ in {"flush", "hexdigest"}):
            moments.append((frozenset(read(scene.work).items()), bool(saved)))

    saved = []
    sys.setprofile(look)
    try:
        check_out(Folder(scene.work, scene.blobs), scene.tree, saved.append)
    finally:
        sys.setprofile(None)
    for (files, told), _ in itertools.groupby(moments):
        shutil.rmtree(scene.work)
        write(scene.work, dict(files))
        if told:
            (scene.root / "saved").symlink_to(saved[0])
        scene.check_invariants()
    assert len(scene.states) > 20


@pytest.mark.thorough
@pytest.mark.timeout(900)
def test_a_restore_survives_sigkill_at_each_system_call(scene):
    (scene.root / "blobs").write_bytes(msgspec.msgpack.encode(dict(scene.blobs)))

    def run(*options):
        command = [program("strace"), "-o", scene.root / "calls", *options, sys.executable, "-Bc", PROGRAM]
        return subprocess.run([*command, scene.root, scene.tree], cwd=Path(__file__).parents[2], check=False).returncode

    assert run("-e", "trace=%file,%desc") == 0
    scene.check_invariants()
    counts = Counter()
    begun = False
    for name, rest in re.findall(r"^(\w+)\((.*)", (scene.root / "calls").read_text(), re.MULTILINE):
        counts[name] += 1
        begun = begun or '/saved"' in rest
        if begun and name != "mmap":
            assert run("-e", f"trace={name}", "-e", f"inject={name}:signal=KILL:when={counts[name]}") == -signal.SIGKILL
            scene.check_invariants()
    assert len(scene.states) > 20
