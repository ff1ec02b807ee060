"""Random file changes, kills, restores and undos in a real program, beside a second writer. There are three oracles:

* `Play`: a dict says exactly what the folder must hold. The second writer has paths of their own.
* `GitPlay`: both write to the same files and run git. No byte that the agent did not write is ever lost.
* `EditPlay`: the same while messages are edited, and the second writer also saves during read-only tools and undos.
  Each tool's result and files equal those of its command in a copy of the folder.

A failure prints its moves. They come from a seed and are not shrunk, because each kill costs the start of a process.
"""

import json
import random
import shutil
from pathlib import PurePath

import pytest

from coordinator.cli.root import run
from tests.support.folders import FOLDER, GIT_ENVIRONMENT, read, shell
from tests.support.prerequisites import program
from tests.support.programs.coder_program import Program, change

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
        kind = "file"
        data = b""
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
        self.draw = random.Random(seed)
        self.capsys = capsys
        self.moves = []
        self.program = Program(root, "epoch" if seed % 3 == 2 else "turn")
        self.files = {}
        self.outside = {}
        self.inputs = []
        self.undone = []
        self.epochs = []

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
        token = f"m{len(self.moves)}"
        fails = not empty and self.draw.random() < 0.15
        assert self.order("task", token, {"changes": changes, "fails": fails}) == ("rejected" if fails else "done")
        self.inputs = [*self.inputs, (token, self.files)]
        self.undone = []
        if not fails:
            for _, *what in changes:
                self.files = changed(self.files, *what)

    def edit(self):
        how, path, text = self.change()
        self.moves.append(("edit", how, path, text))
        change(self.program.work, how, f"own {path}", text)
        self.outside = changed(self.outside, how, f"own {path}", text)

    def check(self, folder):
        assert on_disk(folder) == self.files | self.outside

    def run(self, moves):
        try:
            self.task(empty=True)
            self.command("policy", "set", "--kind=manual", "--pause=0s")
            for move in ("epoch", *moves, "epoch"):
                getattr(self, move)()
                self.check(self.program.work)
        finally:
            self.program.kill()
            print(*self.moves, sep="\n")

    def epoch(self):
        number = self.command("epoch", "trigger", "--wait")["epoch"]
        self.command("files", "get", "coder/ann", "--epoch", number, "--out", copy := self.program.root / str(number))
        self.check(copy)
        self.epochs.append((number, self.files, self.inputs, self.undone))

    def kill(self):
        self.moves.append("kill")
        self.program.kill()
        if self.draw.random() < 0.5:
            self.edit()
        self.order("rest")

    def lose_folder(self):
        """As on another host."""
        self.task(empty=True)
        self.moves.append("kill, and lose the folder")
        self.program.kill()
        shutil.rmtree(self.program.work)
        self.task(empty=True)

    def run_again(self):
        """A restore that keeps later input comes to the same files."""
        del self.epochs[self.draw.randrange(len(self.epochs)) + 1 :]
        self.command("epoch", "restore", self.epochs[-1][0], "--yes")
        self.task(empty=True)

    def restore(self):
        """One that leaves later input out comes to the files of its epoch."""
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
        self.files = self.inputs[at][1]
        self.inputs = self.inputs[:at]

    def redo(self):
        if not self.undone:
            self.undo()
        self.order("redo", f"r{len(self.moves)}", kills=0.5)
        *self.undone, (self.files, self.inputs) = self.undone


# None of these destroys content, so whatever is missing afterwards was lost by Cleancut.
AGENT_COMMANDS = [
    "echo agent >> {file}",
    "echo agent >> {file}; git add -A; git commit -m agent",
    "mv -n {file} {unique}",
    "git stash",
    "git stash pop",
    "git checkout -b {unique}; git commit -am agent; git checkout -",
    "git gc",
    "mv -n .env {unique}",
    "git add -f .env",
    "echo {file} >> .gitignore",
]
PERSON_COMMANDS = [
    "echo {unique} >> {file}",
    "echo {unique} >> {file}; git status",
    "echo {unique} >> {file}; git stash",
    "echo {unique} > {unique}",
    "echo {unique} >> .env",
    "echo {unique} >> {file}; git add {file}; git commit -m {unique}",
]


class GitPlay(Play):
    def __init__(self, root, seed, capsys):
        super().__init__(root, seed, capsys)
        self.lines = {"first-a", "first-b", "secret"}
        self.commits = set()
        self.program.work.mkdir(parents=True)
        files = "echo first-a > a; echo first-b > b; echo secret > .env; echo .env > .gitignore"
        shell(f"{files}; git init -q --template=; git add .; git commit -qm first", self.program.work)

    def task(self, *, empty=False):
        token = f"m{len(self.moves)}"
        commands = [] if empty else self.draw.sample(AGENT_COMMANDS, 2)
        changes = [(True, "shell", "", line.format(file=self.draw.choice("ab"), unique=token)) for line in commands]
        self.order("task", token, {"changes": changes, "fails": not empty and self.draw.random() < 0.25})
        self.inputs = [*self.inputs, (token, {})]
        self.undone = []

    def edit(self):
        line = f"person-{len(self.moves)}"
        self.moves.append(self.draw.choice(PERSON_COMMANDS).format(file=self.draw.choice("ab"), unique=line))
        shell(self.moves[-1], self.program.work)
        self.lines.add(line)
        self.commits.update(shell(f"git log --format=%H --grep=^{line}$", self.program.work).split())

    def check(self, folder):
        assert shell("git fsck --no-dangling && git status -s > /dev/null && echo intact", folder) == "intact\n"
        commits = shell("git rev-list --all $(git stash list --format=%H)", folder).split()
        assert self.commits <= set(commits)
        if folder == self.program.work:  # an epoch has no ignored files
            found = shell(f"grep -rh --exclude-dir=.git . .; git grep -h . {' '.join(commits)}", folder)
            assert self.lines - set(found.split()) == set()


TOOLS = [
    "echo agent >> a",
    "sort -o b b",
    "cat a >> b; echo moved > a",
    "cat b >> c; echo moved > b",
    "git add -A; git commit -qm agent > /dev/null",
    "git stash -q",
]
INSPECTION = "cat a b c; git status -s; git log --format=%s"


class EditPlay(GitPlay):
    def __init__(self, root, seed, capsys):
        super().__init__(root, seed, capsys)
        self.tools = self.draw.sample(TOOLS, 2)

    def plan_save(self, moment):
        """Perhaps have the person append a line at that moment. Returns the command."""
        if self.draw.random() < 0.5:
            return "true"
        line = f"person-{len(self.moves)}"
        command = f"echo {line} >> {self.draw.choice('ab')}"
        self.moves.append((moment, command))
        self.lines.add(line)
        (self.program.root / f"during {moment}").write_text(command)
        return command

    def send(self):
        shell("rm -rf twin; cp -a projects/ann twin", self.program.root)
        twin = self.program.root / "twin"
        shell(self.plan_save("search"), twin)
        token = f"m{len(self.moves)}"
        lines = [*self.tools, INSPECTION]
        assert json.loads(self.order("commands", token, lines, kills=0)) == [shell(line, twin) for line in lines]
        assert shell(INSPECTION, self.program.work) == shell(INSPECTION, twin)
        self.inputs = [*self.inputs, (token, {})]

    def regenerate(self):
        self.plan_save("checkout")
        token, _ = self.inputs.pop()
        self.order("undo", f"u{len(self.moves)}", token)
        script = self.program.root / "during checkout"
        if script.exists():  # the undo has written nothing
            shell(script.read_text(), self.program.work)
            script.unlink()
        self.check(self.program.work)
        self.send()

    def edit_message(self):
        self.tools[self.draw.randrange(2)] = self.draw.choice(TOOLS)
        self.regenerate()


@pytest.fixture
def _git(monkeypatch):
    program("git")
    for name, value in GIT_ENVIRONMENT.items():
        monkeypatch.setenv(name, value)


@pytest.mark.timeout(600)
@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("seed", range(7))
def test_the_folder_and_each_epoch_hold_what_the_model_says(tmp_path, seed, capsys):
    play = Play(tmp_path, seed, capsys)
    moves = [*MOVES, *play.draw.choices(list(MOVES), list(MOVES.values()), k=16 if seed else 4)]
    play.draw.shuffle(moves)
    play.run(moves)
    assert play.program.deaths or seed, "the seed that CI runs must kill in the middle of some work"


@pytest.mark.timeout(600)
@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("seed", range(7))
@pytest.mark.usefixtures("_git")
def test_no_byte_that_the_agent_did_not_write_is_lost(tmp_path, seed, capsys):
    play = GitPlay(tmp_path, seed, capsys)
    moves = ["task", "task", "edit", "edit", "undo"] * (5 if seed else 2) + ["redo", "restore", "run_again", "epoch"]
    play.draw.shuffle(moves)
    play.run(moves)


@pytest.mark.timeout(600)
@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.usefixtures("_git")
def test_edited_messages_get_current_results_and_lose_nothing(tmp_path, seed, capsys, monkeypatch):
    monkeypatch.setenv("CODER_SHARES_FOLDER", "1" if seed % 2 else "")
    play = EditPlay(tmp_path, seed, capsys)
    moves = ["send", "edit", "regenerate", "edit_message", "edit_message"] * (5 if seed else 3) + ["kill", "epoch"]
    play.draw.shuffle(moves)
    play.run(moves)
