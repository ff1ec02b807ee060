"""The field `workspace` in turns, the log and epochs."""

# ruff: noqa: ASYNC240 - small files

import asyncio
import os
import random
import shutil
from pathlib import Path

import pytest

from cleancut import (
    Agent,
    CallFailed,
    ConfigError,
    DeadLetter,
    LocalProtocolError,
    current_workspace,
    handler,
    migration,
    value,
    workspace,
)
from cleancut.testing import Cluster, Moment
from participant.runtime.workspaces.tracker import ChangeTracker
from participant.runtime.workspaces.working_copy import WorkingCopy
from protocol.epochs.digests import pack_key
from protocol.storage.listing import list_sizes
from protocol.trees import journal
from protocol.trees.journal import Entangled, Journal
from tests.integration.in_process.state.coding_agent import ANN, Coder, Do, Show, saved, shell
from tests.support.folders import read, stored, write
from tests.support.programs import generated_files
from tests.support.waiting import until


class Hasty(Coder, kind="coder"):
    failure = DeadLetter()


@pytest.fixture
def ann(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path / "projects" / "ann"


@pytest.mark.thorough(but=["1", "4"])
@pytest.mark.parametrize("seed", range(1, 41))
async def test_the_folder_matches_the_oracle(tmp_path, seed):
    await generated_files.run(seed, tmp_path)


MUTANTS = {
    "remnants are taken in": (WorkingCopy, "_attribute_by_note", WorkingCopy._record_outside),
    "outside edits are reverted": (journal, "by_agent", lambda change: change.kind not in journal.CHECKPOINTS),
    "a recorded step applies nothing": (ChangeTracker, "_is_missing", lambda *_: False),
    "a replayed step overwrites an edit": (Journal, "superseded", lambda *_: set()),
    "a replayed handler overwrites an edit": (Journal, "edited_ahead", lambda *_: set()),
    "a parallel step keeps half an edit": (Journal, "entangled", lambda *_: Entangled(set(), set())),
}


@pytest.mark.thorough(but=["remnants are taken in"])
@pytest.mark.parametrize("bug", MUTANTS)
async def test_the_oracle_finds_a_mutant(tmp_path, monkeypatch, bug):
    monkeypatch.setattr(*MUTANTS[bug])
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(1, 41):
            await generated_files.run(seed, tmp_path / str(seed))


@pytest.mark.parametrize("sleeps", [False, True])
async def test_a_restore_puts_the_files_back_without_a_message_and_keeps_what_it_replaces(ann, sleeps):
    write(ann, {"main.py": b"good\n"})
    async with Cluster(hosts=[Coder]) if sleeps else Cluster(Coder("ann")) as cluster:
        await cluster.call(ANN, Do("true"))
        good = await cluster.epoch()
        await cluster.call(ANN, Do("echo bad > main.py"))
        write(ann, {"mine": b"by hand"})
        await cluster.restore(good)
        await until(lambda: (ann / "main.py").read_bytes() == b"good\n")
        await cluster.idle()
        assert read(ann) == {"main.py": b"good\n", "mine": b"by hand"}
        files, get = await saved(cluster)
        assert [stored(get, replaced.tree) for replaced in files.replaced] == [
            {"main.py": b"bad\n", "mine": b"by hand"}
        ]


async def test_files_follow_their_agent_and_are_fetched_when_they_are_needed(ann):
    async with Cluster(Coder("ann"), Coder("bob")) as cluster:
        await cluster.call(ANN, Do("echo one > a"))
        epoch = await cluster.epoch()
        shutil.rmtree(ann)
        await cluster.restore(epoch, placement={"p1": [], "p2": [ANN, "coder/bob"]})
        await cluster.idle()
        await cluster.epoch()
        assert not ann.exists()
        assert await cluster.call(ANN, Show("a")) == "one\n"


async def test_an_epoch_has_what_the_steps_of_an_open_turn_have_changed(ann):
    async with Cluster(hosts=[Coder]) as cluster:
        await cluster.send(ANN, Do("echo one >> a; echo ran >> ../../calls", "ask", repeatable=False))
        await cluster.idle()
        epoch = await cluster.epoch()
        await cluster.crash("p1")
        shutil.rmtree(ann)
        await cluster.restore(epoch)
        await cluster.idle()
        await cluster.answer(cluster.questions()[0].token, True)
        assert await cluster.call(ANN, Do("cat a ../../calls")) == "one\nran\n"


@pytest.mark.parametrize("repeatable", [True, False])
async def test_a_recorded_step_whose_files_are_lost_does_not_count_as_done(ann, repeatable):
    async with Cluster(hosts=[Hasty], local="local") as cluster:
        await cluster.call(ANN, Do("true"))
        epoch = await cluster.epoch()
        await cluster.call(ANN, Do("echo one >> a", repeatable=repeatable))
        await cluster.crash("p1")
        shutil.rmtree("local/p1/workspaces")
        await cluster.restore(epoch)
        await cluster.idle()
        assert read(ann) == ({"a": b"one\n"} if repeatable else {})
        assert ["no log or epoch here has" in letter.reason for letter in cluster.dead_letters] == [True] * (
            not repeatable
        )


@pytest.mark.parametrize(("between", "then"), [("b", {"a": b"1\n", "b": b"2\n"}), ("a", {"a": b"2\n1\n"})])
async def test_a_message_that_is_retried_keeps_what_other_turns_have_done_since(ann, between, then):
    async with Cluster(hosts=[Hasty]) as cluster:
        await cluster.send(ANN, Do("echo 1 >> a", "fail"))
        assert await cluster.call(ANN, Do(f"ls; echo 2 >> {between}")) == ""
        Path("fixed").touch()
        await cluster.retry_dead_letters()
        await cluster.idle()
        assert read(ann) == then


@pytest.mark.skipif(not Path("/proc/self").exists(), reason="needs /proc")
async def test_a_cancelled_command_is_ended_and_its_changes_are_taken_back(ann):
    async with Cluster(hosts=[Coder]) as cluster:
        await cluster.send(ANN, Do("for i in $(seq 3000); do echo x >> a; sleep 0.02; done"))
        await until((ann / "a").exists)
        await cluster.participant_of(ANN).cancel(ANN)
        assert await asyncio.wait_for(cluster.call(ANN, Do("ls")), 20) == ""


async def test_a_rollback_waits_for_the_step_that_still_runs(ann):
    async with Cluster(hosts=[Coder], local="local") as cluster:
        await cluster.call(ANN, Do("true"))
        epoch = await cluster.epoch()
        await cluster.send(
            ANN, Do("echo 1 >> a; until test -e ../go; do sleep 0.01; done; echo 2 >> a", repeatable=False)
        )
        await until((ann / "a").exists)
        await cluster.restore(epoch)
        (ann.parent / "go").touch()
        assert await cluster.call(ANN, Do("cat a")) == "1\n2\n"


async def test_an_epoch_writes_what_has_changed_and_drops_what_is_gone(ann):
    write(ann, {"large": random.Random(1).randbytes(6_000_000)})
    async with Cluster(hosts=[Coder]) as cluster:
        await cluster.call(ANN, Do("true"))
        await cluster.restore(await cluster.epoch())
        for number in range(20):
            await cluster.call(ANN, Do(f"seq {number} 3000 > {number}" if number else "echo x >> large"))
            files, get = await saved(cluster)
        assert stored(get, files.trees["files"]) == read(ann)
        assert sum(size for _, size in list_sizes(cluster.store, "packs/")) < 6_700_000
        assert len(files.shelves) < 16
        await cluster.call(ANN, Do("rm large"))
        files, _ = await saved(cluster)
        assert sum(ref.bytes for shelf in files.shelves for ref in shelf.refs) < 1_000_000


async def test_a_sleeping_agent_is_read_and_a_forgotten_one_leaves_only_its_folder(ann):
    async with Cluster(hosts=[Coder], local="local", durability="turn", idle_after=1) as cluster:
        await cluster.call(ANN, Do("echo one > a"))
        await cluster.advance(10)
        await cluster.epoch()
        await cluster.advance(10)
        await until(lambda: cluster.statistics()["agents_asleep"], seconds=10)
        assert await cluster.call(ANN, Show("a")) == "one\n"
        await cluster.call(ANN, Do("echo two > a", "forget"))
        await cluster.epoch()
        await until(lambda: not os.listdir("local/p1/workspaces"))
        assert await cluster.call(ANN, Do("cat a")) == "two\n"


async def test_what_exceeds_the_limit_is_skipped_with_an_alert_and_never_deleted(ann):
    def alerts():
        listed = cluster.participants["p1"]._driver.alerts.collect().listed
        return [alert.detail for alert in listed if alert.kind == "unsaved-files"]

    async with Cluster(hosts=[Hasty]) as cluster:
        with pytest.raises(CallFailed):
            await cluster.call(ANN, Do("echo 1 >> a; truncate -s 30M huge", "fail"))
        assert await cluster.call(ANN, Do("ls")) == "huge\n"
        assert alerts() == ["not saved, because the workspace would have more than 20,000,000 bytes: huge"]
        await cluster.call(ANN, Do("rm huge"))
        assert not alerts()


@pytest.mark.parametrize(("pattern", "why"), [("one", "workspace of coder/ann"), ("local/{name}", "own folder")])
async def test_a_folder_of_somebody_else_is_refused(ann, pattern, why):
    class Greedy(Hasty, kind="coder"):
        files = workspace(pattern)

    async with Cluster(hosts=[Greedy], local="local", idle_after=1) as cluster:
        await cluster.send(ANN, Do("true"))
        await cluster.advance(10)
        await cluster.epoch()
        with pytest.raises(CallFailed, match=why):
            await cluster.call("coder/bob", Do("true"))


async def test_folder_marker_is_a_file_without_extended_attributes(ann, monkeypatch):
    monkeypatch.delattr(os, "setxattr", raising=False)
    await generated_files.run(5, Path.cwd())
    assert (ann.parent / ".ann.cleancut").exists()


async def test_a_moment_restores_files_into_a_separate_folder_and_a_migration_keeps_them(ann):
    class Later(Coder, kind="coder", state_version=2):
        count = value(int, default=0)

        @staticmethod
        @migration(1)
        async def from_1(old, ctx):
            await asyncio.sleep(0)
            return old | {"count": 1}

    async with Cluster(hosts=[Coder]) as cluster:
        await cluster.call(ANN, Do("echo one > a"))
        await cluster.send(ANN, Do("echo two >> a", "ask", repeatable=False))
        await cluster.idle()
        await cluster.epoch()
    write(ann, {"a": b"later"})
    async with Cluster.at(Moment(cluster.store), Later, stand_ins={shell: shell}) as again:
        await again.idle()
        await again.answer(again.questions()[0].token, True)
        assert await again.call(ANN, Do("cat a; rm a")) == "one\ntwo\n"
    assert read(ann) == {"a": b"later"}


async def test_a_damaged_pack_is_rewritten_from_the_folder(ann):
    async with Cluster(Coder("ann"), local="local") as cluster:
        await cluster.call(ANN, Do("echo one > a"))
        before, _ = await saved(cluster)
        cluster.store.delete(pack_key(pack := before.shelves[0].index.pack))
        shutil.rmtree("local/p1/workspaces")
        driver = cluster.participants["p1"]._driver
        driver.epoch_writer.capturer.avoid(pack, [driver.core.roster.get(ANN)])
        files, get = await saved(cluster)
        assert stored(get, files.trees["files"]) == {"a": b"one\n"}


async def test_an_agent_has_two_workspaces_and_a_handler_that_blocks(ann):
    class Double(Agent, kind="coder"):
        files = workspace("projects/{name}")
        drafts = workspace("drafts/{name}", ignore="*.log")

        @handler(blocking=True)
        def on_do(self, ctx, do: Do) -> None:
            ctx.step(shell, do.command, str(current_workspace("drafts")))
            ctx.commit()
            shutil.copy(self.drafts / "a", self.files / "b")

    async with Cluster(hosts=[Double]) as cluster:
        await cluster.call(ANN, Do("echo 1 | tee a a.log"))
        files, get = await saved(cluster)
        assert [stored(get, tree) for tree in files.trees.values()] == [{"b": b"1\n"}, {"a": b"1\n"}]


def test_invalid_use_is_reported():
    for arguments in ({"folder": None}, {"folder": "a", "ignore": [1]}, {"folder": "a", "bytes_max": "1G"}):
        with pytest.raises(ConfigError, match="such as"):
            workspace(**arguments)
    with pytest.raises(LocalProtocolError, match="use it in on_start"):
        _ = Coder("ann").files.path
    with pytest.raises(AttributeError, match="is a workspace"):
        Coder("ann").files = "./other"
