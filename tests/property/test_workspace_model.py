"""Drawn changes of files, kills, restores and undos at a real program, against a dict that says what the folder must hold.

A failure prints its moves. They come from a seed and are not shrunk, because each kill costs the start of a process.
"""

import json
import random
import shutil
from pathlib import PurePath

import pytest

from coordinator.cli.root import run
from tests.coder_program import Program, change
from tests.folders import FOLDER, read

PATHS = ["a", "b", "d", "d/a", "d/é x", "d/e", "d/e/a"]
CHANGES = ["append", "append", "append", "flip", "write", "large", "remove", "link", "folder"]
MOVES = {
    "task": 6,
    "edit": 2,
    "epoch": 2,
    "kill": 1,
    "lose_folder": 0.5,
    "run_again": 1,
    "restore": 1,
    "undo": 3,
    "redo": 2,
}


def changed(files, how, path, text):
    """The model: every path, also of each folder, with its kind and its bytes."""
    kind, data = files.get(path, FOLDER)
    if how not in {"append", "flip"} or kind in {"folder", "link"}:
        kind, data = "file", b""
    if how == "flip":
        kind = "file" if kind == "executable" else "executable"
    files = {name: what for name, what in files.items() if not PurePath(name).is_relative_to(path)}
    files |= dict.fromkeys(map(str, PurePath(path).parents[:-1]), FOLDER)
    if how != "remove":
        data += text.encode() * (100_000 if how == "large" else 1)
        files[path] = {"folder": FOLDER, "link": ("link", data)}.get(how, (kind, data))
    return files


def on_disk(root):
    files = {path: what if isinstance(what, tuple) else ("file", what) for path, what in read(root).items()}
    return files | {str(folder): FOLDER for path in files for folder in PurePath(path).parents[:-1]}


class Play:
    def __init__(self, root, seed, capsys):
        self.draw, self.capsys, self.moves = random.Random(seed), capsys, []
        self.program = Program(root, "epoch" if seed % 3 == 2 else "turn")
        self.files, self.committed, self.ignored = {}, {}, {}
        self.inputs, self.undone, self.epochs = [], [], []

    def order(self, *order, kills=0.25):
        fuses = [self.draw.randint(1, 9) for _ in range(self.draw.randint(1, 2))] if self.draw.random() < kills else []
        self.moves.append((*order, fuses))
        return self.program.order(*order, fuses=fuses)

    def command(self, *words):
        self.moves.append(words)
        code = run([*map(str, words), "--json", "--timeout=100", f"--dir={self.program.root / 'data'}"])
        said = self.capsys.readouterr()
        assert code == 0, said
        return json.loads(said.out)

    def change(self):
        return self.draw.choice(CHANGES), self.draw.choice(PATHS), f"<{self.draw.randrange(1000)}>"

    def task(self, *, empty=False):
        changes = [(self.draw.random() < 0.7, *self.change()) for _ in range(0 if empty else self.draw.randint(1, 4))]
        token, fails = f"m{len(self.moves)}", not empty and self.draw.random() < 0.15
        assert self.order("task", token, {"changes": changes, "fails": fails}) == ("rejected" if fails else "done")
        self.inputs, self.undone = [*self.inputs, (token, self.files)], []
        if not fails:
            for _, *what in changes:
                self.files = changed(self.files, *what)
            self.committed = self.files

    def edit(self):
        """A person changes a file, and one that is ignored."""
        what, beside = self.change(), ("append", ".git/log", "x")
        self.moves.append(("edit", *what))
        for each in (what, beside):
            change(self.program.work, *each)
        self.files, self.ignored = changed(self.files, *what), changed(self.ignored, *beside)

    def take_in(self):
        if self.files != self.committed:
            self.task(empty=True)

    def epoch(self):
        number = self.command("epoch", "trigger", "--wait")["epoch"]
        self.command("files", "get", "coder/ann", "--epoch", number, "--out", copy := self.program.root / str(number))
        assert on_disk(copy) == self.committed
        self.epochs.append((number, self.committed, self.inputs, self.undone))

    def kill(self):
        self.moves.append("kill")
        self.program.kill()
        if self.draw.random() < 0.5:
            self.edit()
        self.order("rest")

    def lose_folder(self):
        """As on another host."""
        self.take_in()
        self.moves.append("kill, and lose the folder")
        self.program.kill()
        shutil.rmtree(self.program.work)
        self.ignored = {}
        self.task(empty=True)

    def run_again(self):
        """A restore that keeps later input comes to the same files."""
        self.take_in()
        del self.epochs[self.draw.randrange(len(self.epochs)) + 1 :]
        self.command("epoch", "restore", self.epochs[-1][0], "--yes")
        self.task(empty=True)

    def restore(self):
        """One that leaves later input out comes to the files of its epoch."""
        self.take_in()
        del self.epochs[self.draw.randrange(len(self.epochs)) + 1 :]
        number, self.files, self.inputs, self.undone = self.epochs[-1]
        self.command("epoch", "restore", number, "--leave-out-all", "--yes")
        self.task(empty=True)

    def undo(self):
        if not self.inputs:
            self.task(empty=True)
        at = self.draw.randrange(len(self.inputs))
        self.order("undo", f"u{len(self.moves)}", self.inputs[at][0], kills=0.5)
        self.undone = [*self.undone, (self.files, self.inputs)]
        self.committed = self.files = self.inputs[at][1]
        self.inputs = self.inputs[:at]

    def redo(self):
        if not self.undone:
            self.undo()
        self.order("redo", f"r{len(self.moves)}", kills=0.5)
        *self.undone, (self.files, self.inputs) = self.undone
        self.committed = self.files


@pytest.mark.timeout(600)
@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("seed", range(7))
def test_the_folder_and_each_epoch_hold_what_the_model_says(tmp_path, seed, capsys):
    play = Play(tmp_path, seed, capsys)
    moves = [*MOVES, *play.draw.choices(list(MOVES), list(MOVES.values()), k=16 if seed else 4)]
    play.draw.shuffle(moves)
    try:
        play.task(empty=True)
        play.command("policy", "set", "--kind=manual", "--pause=0s")
        for move in ("epoch", *moves, "epoch"):
            getattr(play, move)()
            assert on_disk(play.program.work) == play.files | play.ignored
        assert play.program.deaths or seed, "the seed that CI runs must kill in the middle of some work"
    finally:
        play.program.kill()
        print(*play.moves, sep="\n")
