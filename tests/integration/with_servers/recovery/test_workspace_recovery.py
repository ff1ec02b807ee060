"""Deploys, replays and crash recovery lose no files, and a failed save is reported."""

# ruff: noqa: ASYNC240 - small files; the tests take an imported fixture

import asyncio
import errno
import json
import re
import shutil
from pathlib import Path

import pytest

from cleancut import DidNotHappen, Happened, Participant, Rejected
from cleancut.testing import Cluster
from coordinator.cli.exits import Exit
from coordinator.cli.root import run
from coordinator.leader import rollbacks
from coordinator.ledger.commands import RollbackCommand
from participant.agents.steps import drain
from participant.runtime.execution.steps.gate import Drain
from participant.runtime.workspaces import service
from participant.runtime.workspaces.folder import Folder
from participant.runtime.workspaces.manager import WorkspaceManager
from tests.integration.in_process.state.coding_agent import saved
from tests.integration.with_servers.recovery.shared_folder_rig import (
    ANN,
    Coder,
    Script,
    Shared,
    both_kinds,
    do,
    parked,
    restart,
    start,
    until_paused,
)
from tests.support.folders import read, shell, stored, write
from tests.support.waiting import until


async def retrievable(team, caplog, path):
    """The contents of a path in the trees that notices have named."""
    files, get = await saved(team)
    named = re.findall(r"--tree (\w+)", caplog.text)
    return [stored(get, old.tree).get(path) for old in files.replaced if old.tree[3:15] in named]


# --- drains -----------------------------------------------------------------------------------------------------------


@pytest.mark.thorough(but=["continues-Coder", "crashes-Shared"])
@both_kinds
@pytest.mark.parametrize("ending", ["continues", "crashes"])
async def test_edits_during_a_suspension_survive_replays_and_an_undo(ann, kind, ending):
    lines = ["handler:echo draft > a; echo 1 >> b", "once:cp a c", "handler:echo ! >> a", "ask"]
    async with start(kind) as team:
        gate = team.participants["p1"]._driver.steps.gate
        with gate.draining(Drain(None, drain.deadlines(0, 1), lambda _: ())):
            await team.send(ANN, Script(lines))
            await until(gate.agents_suspended)
            write(ann, {"a": b"edited", "mine": b"1"})
            if ending == "crashes":
                await restart(team)
        await until(team.questions)
        await restart(team)
        await team.answer(team.questions()[0].token, "yes")
        await team.idle()
        assert read(ann) == {"a": b"edited!\n", "b": b"1\n", "c": b"edited", "mine": b"1"}
        await team.undo(ANN)
        assert read(ann) == {"a": b"edited", "mine": b"1"}


async def test_edits_during_a_deploy_stay(ann, monkeypatch):
    monkeypatch.setattr(drain, "_LEAD_IN_SECONDS_MAX", 0)
    monkeypatch.setattr(drain, "_EXTRA_LEAD_IN_SHARE", 0)
    async with Participant(hosts=[Coder], folder="data") as team:
        gate = team._driver.steps.gate
        await team.ingest(ANN, Script(["once:echo 1 >> a # pause", "handler:echo draft > b", "once:cp b c"]), token="m")
        await until(Path("paused").exists)
        leaving = asyncio.create_task(team.leave())
        await until(lambda: gate.drains)
        Path("continue").touch()
        await leaving
        assert read(ann) == {"a": b"1\n", "b": b"draft\n"}
        write(ann, {"b": b"edited", "mine": b"1"})
    async with Participant(hosts=[Coder], folder="data") as team:
        await do(team, "true")
        assert read(ann) == {"a": b"1\n", "b": b"edited", "c": b"edited", "mine": b"1"}


# --- the replay before a step in doubt --------------------------------------------------------------------------------


class SlowReplay(Coder, kind="coder", undo=50):
    async def run_line(self, ctx, line):
        if line != "hold":
            return await super().run_line(ctx, line)
        if Path("hold").exists():
            Path("hold").rename("held")
            await until(lambda: not Path("held").exists())
        return None


@pytest.mark.thorough(but=["0-False-decision0", "2-True-decision3"])
@pytest.mark.parametrize(
    ("position", "killed", "decision"),
    [(0, False, Happened("")), (0, True, DidNotHappen()), (2, False, DidNotHappen()), (2, True, Happened(""))],
)
async def test_a_kill_or_an_edit_in_the_replay_before_a_step_in_doubt_loses_nothing(
    ann, caplog, position, killed, decision
):
    """A step is interrupted after it has written files.

    The replay pauses before that step, and a person edits the folder. The step's files and the person's edits must both
    survive, also if the replay is killed.
    """
    lines = ["echo 1 >> a", "handler:echo 2 >> a", "once:echo 3 | tee -a a b # pause", "handler:touch c"]
    lines.insert(position, "hold")
    edits = {"mine": b"new", "old": b"edited"}
    write(ann, {"old": b"old"})
    async with start(SlowReplay) as team:
        await until_paused(team, *lines)
        await team.crash("p1")
        Path("hold").touch()
        await team.resume()
        await until(Path("held").exists)
        assert not (ann / "b").exists()
        write(ann, edits | {"b": b"contested"})
        if killed:
            await restart(team)
        Path("held").unlink()
        await team.idle()
        assert read(ann) == edits | {"a": b"1\n2\n3\n", "b": b"3\n"}

        assert b"contested" in await retrievable(team, caplog, "b")

        await team.settle(*parked(team), decision)
        await team.idle()
        assert read(ann) == edits | {"a": b"1\n2\n3\n", "b": b"3\n", "c": b""}
        await team.undo(ANN)
        assert read(ann) == edits


# --- automatic recovery -----------------------------------------------------------------------------------------------


async def recover(team, epoch):
    """Crash, and roll back as the coordinator does by itself. That of a `Cluster` only acts on request."""
    await team.crash("p1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rollbacks, "RollbackCommand", lambda **fields: RollbackCommand(**fields | {"automatic": True}))
        await team.restore(epoch)
    await team.idle()


@both_kinds
async def test_only_a_requested_restore_reverts_lost_turns_in_a_shared_folder(ann, kind):
    async with Cluster(hosts=[kind], local="local", durability="epoch") as team:
        await do(team, "true")
        epoch = await team.epoch()
        await team.restore(epoch)
        await do(team, "handler:test -e ../../crashed || touch a")
        await do(team, "handler:test -e ../../crashed || touch b")
        Path("crashed").touch()
        await recover(team, epoch)
        assert sorted(read(ann)) == (["a", "b"] if kind is Shared else [])
        await team.restore(epoch)
        assert await do(team, "ls") == ""


async def test_turns_that_recovery_repeats_in_a_shared_folder_take_effect_once_and_can_be_undone(ann, caplog):
    async with Cluster(hosts=[Shared], local="local", durability="epoch") as team:
        await do(team, "echo 0 > b")
        epoch = await team.epoch()
        await do(team, "handler:echo 0 > b")
        await do(team, "echo 1 >> a", "handler:echo 2 >> a", token="first")
        await do(team, "touch c")
        await team.undo(ANN)
        await do(team, "once:echo 3 | tee -a a b; touch c")
        caplog.clear()
        for _ in range(2):
            await recover(team, epoch)
            assert read(ann) == {"a": b"1\n2\n3\n", "b": b"0\n3\n", "c": b""}
        # Only the repeated append produces new content, which could be somebody's edit.
        assert re.findall(r"Files were replaced.*: (.*)\.", caplog.text) == ["a"]
        await team.undo(ANN, "first")
        assert read(ann) == {"b": b"0\n"}


async def test_an_edit_while_recovery_repeats_a_handler_can_be_retrieved(ann, caplog):
    async with Cluster(hosts=[Shared], local="local", durability="epoch") as team:
        await do(team, "true")
        epoch = await team.epoch()
        Path("paused").touch()
        await do(team, "handler:echo 1 > a # pause")
        await do(team, "echo 2 > b")
        Path("paused").unlink()
        recovery = asyncio.create_task(recover(team, epoch))
        await until(Path("paused").exists)
        write(ann, {"b": b"edited", "mine": b"1"})
        Path("continue").touch()
        await recovery
        assert read(ann) == {"a": b"1\n", "b": b"2\n", "mine": b"1"}
        assert await retrievable(team, caplog, "b") == [b"edited"]


# --- restores and moves of shared folders -----------------------------------------------------------------------------


class SkipsReplays(Shared, kind="coder", undo=50):
    """Once the file ``skip`` exists, repeated inputs do nothing, as if a restore had left them out."""

    async def run_line(self, ctx, line):
        return None if Path("skip").exists() else await super().run_line(ctx, line)


@pytest.mark.parametrize("command", ["git commit -qam mine", "git stash -q"])
async def test_a_shared_restore_keeps_a_commit_made_while_a_tool_ran(repository, caplog, command):
    async with start(SkipsReplays) as team:
        await do(team, "true")
        epoch = await team.epoch()
        await until_paused(team, "touch b # pause")
        shell(f"echo mine > a; {command}", repository)
        commits = shell("git rev-list --all", repository)
        Path("continue").touch()
        await team.idle()
        Path("skip").touch()
        for _ in range(2):
            await team.restore(epoch)
            await do(team, "true")
            assert shell("git rev-list --all; ls", repository) == f"{commits}a\n"
        assert re.search(r"Not reverted.*: \.git", caplog.text)


async def test_a_shared_restore_reverts_a_turn_whose_input_arrives_again_at_once(ann, monkeypatch):
    monkeypatch.setattr(WorkspaceManager, "_turn_follows", lambda _: True)
    async with start(SkipsReplays) as team:
        await do(team, "touch a")
        epoch = await team.epoch()
        await do(team, "touch b")
        Path("skip").touch()
        await team.restore(epoch)
        await do(team, "true")
        assert sorted(read(ann)) == ["a"]


async def test_commits_that_a_shared_restore_kept_are_not_repeated(repository):
    async with start(Shared) as team:
        await do(team, "true")
        epoch = await team.epoch()
        for name in ("second", "third"):
            await do(team, f"echo {name} > a", "git add a", f"git commit -qm {name}")
        await team.restore(epoch)
        assert await do(team, "git status -s; git log --format=%s") == "third\nsecond\nfirst\n"


@pytest.mark.parametrize("history", ["only failures", "commit before", "commit after"])
async def test_a_shared_restore_reverts_the_turns_that_failed_after_its_epoch(ann, history):
    """In a shared folder, rejected turns leave files before and after an epoch, and a person adds a file.

    A restore must revert only the later turn. Its change is reapplied once if the turn runs again.
    """

    async def fail(command):
        with pytest.raises(Rejected):
            await do(team, command, "reject")

    async with start(SkipsReplays) as team:
        if history != "only failures":
            await do(team, "true")
        await fail("touch before")
        epoch = await team.epoch()
        await fail("echo 1 >> after")
        write(ann, {"mine": b"1"})
        if history == "commit after":
            await do(team, "true")
        await team.restore(epoch)
        await team.idle()
        await restart(team)
        assert read(ann) == {"before": b"", "after": b"1\n", "mine": b"1"}
        Path("skip").touch()
        await team.restore(epoch)
        await do(team, "true")
        assert sorted(read(ann)) == ["before", "mine"]


async def test_a_shared_restore_reverts_an_interrupted_turn_that_it_leaves_out(ann):
    async def command(line):
        assert await asyncio.to_thread(run, [*line.split(), "--dir=data"]) == 0

    async with Participant(hosts=[Shared], folder="data") as team:
        await do(team, "touch a")
        await command("epoch trigger --name saved")
        await team.ingest(ANN, Script(["touch b", "handler:true # pause"]), token="m")
        await until(Path("paused").exists)
        await command("epoch restore saved --leave-out-all --yes")
        assert await do(team, "ls") == "a\n"


async def move_to_empty_disk(team, folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service, "edited_agents", lambda *_: ())  # like a periodic epoch, it visits no idle agent
        await team.epoch()
    await team.crash("p1")
    shutil.rmtree(folder)
    await team.resume()


@pytest.mark.parametrize(("first", "second"), [(ANN, "coder/bob"), ("coder/bob", ANN)])
async def test_the_files_of_a_conversation_that_missed_a_move_arrive_after_the_next(ann, first, second):
    async with start(Shared) as team:
        await do(team, "touch a")
        await move_to_empty_disk(team, ann)
        await do(team, "touch b", agent="coder/bob")
        await move_to_empty_disk(team, ann)
        await do(team, "true", agent=first)
        assert await do(team, "ls; rm a", agent=second) == "a\nb\n"
        await move_to_empty_disk(team, ann)
        await do(team, "true", agent=second)
        assert await do(team, "ls", agent=first) == "b\n"


async def test_saved_files_that_a_newer_save_lacks_can_be_retrieved(ann, caplog):
    async with start(Shared) as team:
        await do(team, "touch b", agent="coder/bob")
        await do(team, "echo 1 > a")
        for _ in range(2):
            await move_to_empty_disk(team, ann)
            await do(team, "true", agent="coder/bob")
        for _ in range(2):
            await do(team, "true")
        assert await retrievable(team, caplog, "a") == [b"1\n"]
        assert caplog.text.count("cleancut files get") == 1


# --- failed saves -----------------------------------------------------------------------------------------------------


def full_disk(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


async def test_a_savepoint_and_a_backup_fail_and_name_the_edits_that_they_lack(ann, monkeypatch, capsys):
    async def warnings_of(line, code=Exit.FAILED):
        assert await asyncio.to_thread(run, [*line.split(), "--dir=data", "--json"]) == code
        output = capsys.readouterr()
        warnings = json.loads(output.out)["warnings"]
        assert all(f"warning: {warning}" in output.err for warning in warnings)
        return warnings

    async with Participant(hosts=[Coder], folder="data") as team:
        await do(team, "touch a")
        write(ann, {"mine": b"1"})
        with monkeypatch.context() as patch:
            patch.setattr(Folder, "save", full_disk)
            for line in ("epoch trigger --name saved", "backup copy"):
                [warning] = await warnings_of(line)
                assert re.search(f"{ANN}.*No space left", warning)
        assert await warnings_of("backup copy", code=0) == []


async def test_a_test_cluster_warns_of_edits_that_an_epoch_lacks(ann, monkeypatch):
    async with start() as team:
        await do(team, "touch a")
        write(ann, {"mine": b"1"})
        monkeypatch.setattr(Folder, "save", full_disk)
        with pytest.warns(RuntimeWarning, match="No space left"):
            await team.epoch()
