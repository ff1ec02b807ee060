"""A partial revert destroys nothing, and leaves files and repository in agreement. The repositories are real."""

import pytest

from participant.runtime.workspaces.folder import Folder
from protocol.trees.revert import Change, revert_safely
from tests.support.folders import Blobs, shell
from tests.support.prerequisites import program

ORIGIN = """git init -qb main --template= origin; cd origin; echo a > a; echo b > b; git add .; git commit -qm first
    git clone -q --template= . ../work
    echo colleague | tee -a b new; git add .; git commit -qm colleague"""


@pytest.fixture
def work(tmp_path):
    program("git")
    shell(ORIGIN, tmp_path)
    return tmp_path / "work"


def undo(work, *commands, shared=False, may_replay=False):
    """Run commands of a person and the agent in turn, revert the agent's, and return the conflicts."""
    blobs = Blobs()
    folder = Folder(work, blobs)
    trees = []
    for command in commands:
        shell(command, work)
        trees.append(folder.save())
    changes = [Change(before, after, shared) for before, after in zip(trees[::2], trees[1::2], strict=False)]
    tree, conflicts = revert_safely(blobs, changes, trees[-1], may_replay=may_replay)
    folder.checkout(tree)
    return {path.decode(): reason for path, reason in conflicts.items()}


@pytest.mark.parametrize("mode", [{}, {"shared": True}, {"may_replay": True}], ids=["private", "shared", "rollback"])
@pytest.mark.parametrize(
    "commands",
    [
        ("true", "mv a c", "echo other > a"),
        ("true", "mv a b", "echo other > a"),
        ("true", "mkdir d; tail -1 a > d/c; echo a > a", "echo typo >> a"),
        ("true", "echo '    precious' >> b; echo a > a", "echo typo >> a"),
        ("true", "tail -1 a > c", "touch own", "echo a > a", "echo typo >> a"),
        ("true", "echo a > a", "echo typo >> a", "echo precious > c"),
        ("true", "tail -1 a > c; echo moved > a; git commit -am move", "git tag mine"),
        ("true", "git stash", "echo typo >> a"),
        ("true", "git checkout -b side; git commit -am side; git checkout main", "echo typo >> a"),
        ("git stash", "git stash pop", "git commit --allow-empty -m mine"),
        (
            "git checkout -b side; git commit -am side; git checkout main",
            "git restore -s side a; git branch -D side",
            "git tag mine",
        ),
        ("true", "git reset --hard; git branch side", "git commit --allow-empty -m mine"),
    ],
    ids=lambda commands: " / ".join(commands[1:]),
)
def test_uncommitted_work_survives(work, commands, mode):
    shell("echo precious >> a", work)
    assert undo(work, *commands, **mode)
    assert "precious" in shell("grep -rh --exclude-dir=.git . .; git grep . $(git rev-list --all)", work)
    assert shell("git fsck --no-dangling && echo intact", work) == "intact\n"


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("edit", ["true", "echo mine >> b", "echo mine >> a; git commit -am mine; git gc"])
@pytest.mark.parametrize(
    ("setup", "command"),
    [
        ("true", "git pull"),
        ("true", "git pull; echo agent >> new"),
        ("git update-index --split-index", "git pull"),
        ("git fetch", "git checkout -b side origin/main"),
        ("git pull", "git checkout --detach HEAD~"),
    ],
)
def test_next_commit_neither_drops_nor_adds_a_colleagues_work(work, setup, command, edit, shared):
    undo(work, setup, command, edit, shared=shared)
    assert "colleague" not in shell("git add -A; git diff -U0 HEAD | grep '^[+-]'", work)


def test_only_committed_files_stay_with_their_repository(work):
    conflicts = undo(work, "true", "echo 1 | tee -a a b c; git commit -m agent a", shared=True)
    assert conflicts == {".git": "changed", "a": "committed"}
    assert shell("git status -s", work) == ""


def test_files_of_a_nested_repository_stay_with_it(work):
    assert undo(work.parent, "true", "git -C work pull", shared=True).keys() == {"work/.git", "work/b", "work/new"}


def test_created_files_stay_if_a_changed_file_is_a_conflict(work):
    assert undo(work, "true", "echo 1 | tee -a a b c", "echo mine >> a") == {"a": "changed", "c": "last-copy"}
    assert shell("cat b c", work) == "b\n1\n"


def test_conflict_in_a_created_file_keeps_no_other(work):
    assert undo(work, "true", "echo 1 | tee a c d", "echo mine >> c") == {"c": "changed"}
