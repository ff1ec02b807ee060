"""The disk under a process's own files is full: it waits, says so, can be ended, and continues when there is room."""

import asyncio
import errno
import itertools
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from coordinator.cli.root import run
from participant import Agent, Context, Participant, handler, value
from participant.effects.entries import State
from protocol.errors import ConfigError
from protocol.system.disk_space import DiskSpace
from tests.e2e import real_cluster as real
from tests.e2e.storage.folder_rig import FEW, cleancut, start, work
from tests.e2e.storage.full_disk import fill
from tests.stores.disk_faults import no_inodes, no_space, rest
from tests.support.prerequisites import program as program_path
from tests.support.prerequisites import small_disk
from tests.support.waiting import block_until, until

__all__ = ["cleancut", "start"]  # Imported fixtures.

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def disk(tmp_path):
    with small_disk(tmp_path / "disk", "8m") as disk:
        yield disk


def full(status, cause="ENOSPC"):
    return {problem["name"] for problem in status["problems"] if cause in problem["detail"]}


@pytest.fixture
def status(disk, capsys):
    def status():
        capsys.readouterr()
        run(["status", "--json", "--dir", str(disk / "shop")])
        return json.loads(capsys.readouterr().out)

    return status


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
def test_full_disk_pauses_the_program_and_loses_nothing_acknowledged(tmp_path, disk, status, cleancut, durability):
    out = tmp_path / "out"
    log = tmp_path / "log"
    folder = str(disk / "shop")

    def counts():
        """Rows of acknowledged and handled input."""
        return [tuple(map(int, line.split())) for line in out.read_text().split("\n")[:-1]]

    @contextmanager
    def running():
        command = [sys.executable, Path(__file__).with_name("counting_program.py"), folder, durability]
        with out.open("w") as one, log.open("w") as two, subprocess.Popen(command, stdout=one, stderr=two) as program:
            try:
                block_until(lambda: len(counts()) > 2)
                yield program
            finally:
                program.kill()

    def both_wait():
        """The journal waits only once its last block is used up, so give it something to write."""
        found = full(status())
        if "journal" not in found:
            run(["policy", "set", "--tolerable-failures", str(next(numbers)), "--timeout", "1", "--dir", folder])
        return found >= {"journal", "disk-full"}

    numbers = itertools.count(101)
    with running() as program:
        cleancut("policy set --interval 100ms --deadline 300ms --tolerable-failures 100", folder)
        with no_space(disk, None):
            block_until(both_wait)
            taken = counts()[-1][0]
            epoch = status()["epochs"]["newest"]
            assert "the disk is full" in log.read_text()
        block_until(lambda: counts()[-1][1] > taken + 5 and (status()["epochs"]["newest_committed"] or 0) > epoch)
        block_until(lambda: not full(status()) & {"journal", "disk-full"})
        with no_space(disk, None):
            block_until(both_wait)
            program.terminate()
            assert program.wait(30) == 1
        taken = counts()[-1][0]
    with running():
        assert counts()[0] in {(taken, taken), (taken + 1, taken + 1)}


def test_a_log_waits_for_an_inode(disk, start, status):
    program = start("disk/shop")
    program.order()
    block_until(lambda: status()["epochs"]["committed"])
    with no_inodes(disk, None):
        print("first", file=program.stdin, flush=True)
        block_until(lambda: "disk-full" in full(status()))
        assert not Path("charges").exists()
    assert list(program.order()["buyer/a"]) == ["first"]


def test_a_program_that_waits_can_free_its_own_store(disk, start, status, cleancut):
    program = start("disk/shop")
    work(program, cleancut, "abcdefghijkl", "disk/shop")
    fill(disk)
    reserve = disk / "shop/coordinator/reserve"
    size = reserve.stat().st_size
    keep = 100
    while reserve.stat().st_size == size:  # until the journal's last block is used up
        cleancut(f"policy set --keep-last {(keep := keep + 1)}", "disk/shop")
    print(*range(20), file=program.stdin, flush=True)
    block_until(lambda: "disk-full" in full(status()))
    cleancut(f"policy set {FEW}", "disk/shop")
    cleancut("store gc", "disk/shop")
    assert len(program.order()["buyer/a"]) == 32


@dataclass
class Again:
    pass


class Restless(Agent, kind="restless"):
    turns = value(int, default=0)

    @handler
    async def on_again(self, ctx: Context, again: Again) -> None:
        self.turns += 1
        await asyncio.sleep(0.001)
        ctx.send(self.id, again)


async def one() -> int:
    return 1


class Stepper(Agent, kind="stepper"):
    turns = value(int, default=0)

    @handler
    async def on_again(self, ctx: Context, again: Again) -> None:
        self.turns += await ctx.step(one)


async def test_turns_do_not_pile_up_in_memory(disk, caplog):
    agent = Restless("a")
    async with Participant(agent, folder=disk / "shop") as participant:
        await participant.ingest(agent.id, Again())
        with no_space(disk, None):
            await until(lambda: "/local/" in caplog.text, "the log waits")
            before = agent.turns
            await asyncio.sleep(0.3)  # nothing must happen
            assert agent.turns <= before + 1
        await until(lambda: agent.turns > before + 10, "turns go on")


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
async def test_what_a_failed_fsync_has_dropped_is_written_to_a_new_file(tmp_path, monkeypatch, code):
    """I18. The first fdatasync in the log and in the journal fails, and so does the first fsync of its folder after
    that.
    """
    sizes = {}
    failed = set()
    folders = set()

    def sync(descriptor, *, appended=False):
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if armed and appended and path.parent.name not in failed:
            failed.add(path.parent.name)
            with path.open("r+b") as file:
                file.seek(sizes[path.stat().st_ino])
                file.write(bytes(path.stat().st_size - file.tell()))
            raise OSError(code, os.strerror(code))
        if path.name in failed - folders:
            folders.add(path.name)
            raise OSError(code, os.strerror(code))
        sizes[os.fstat(descriptor).st_ino] = os.fstat(descriptor).st_size

    armed = False
    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "fdatasync", partial(sync, appended=True))
    async with Participant(Stepper("a"), folder=tmp_path / "shop") as participant:
        armed = True
        for _ in range(3):
            await participant.ingest("stepper/a", Again())
            await participant.wait_idle()
    assert failed == folders == {"log", "coordinator"}
    async with Participant(agent := Stepper("a"), folder=tmp_path / "shop") as participant:
        assert agent.turns == len(await participant.effects(State.DONE)) == 3


def test_a_program_that_starts_on_a_full_disk_waits_and_lets_its_store_be_cleaned(tmp_path, disk, cleancut):
    folder = str(disk / "shop")
    log = tmp_path / "log"

    @contextmanager
    def running():
        command = [sys.executable, Path(__file__).with_name("counting_program.py"), folder, "turn"]
        with log.open("w") as file, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=file) as program:
            try:
                yield program
            finally:
                program.kill()

    for again in (False, True):
        ballast = fill(disk)
        with running() as program:
            block_until(lambda: "the disk is full" in log.read_text())
            if again:
                cleancut("store gc", folder)
            ballast.unlink()
            assert all(program.stdout.readline() for _ in range(3)), log.read_text()


async def test_sigterm_ends_a_start_that_waits(disk, caplog):
    fill(disk)
    running = asyncio.create_task(Participant(Restless("a"), folder=disk / "shop").run())
    await until(lambda: "startup is waiting" in caplog.text, "it waits")
    signal.raise_signal(signal.SIGTERM)
    with pytest.raises(ConfigError, match="No space left"):
        await running


def test_a_quota_is_waited_for_and_another_error_is_not(tmp_path):
    codes = [errno.EIO, errno.EDQUOT]
    seen = []

    def fail():
        raise OSError(codes[-1], os.strerror(codes.pop()))

    space = DiskSpace(lambda: seen.append(space.wait_reason.partition(":")[0]))
    space.may_wait = True
    with pytest.raises(OSError, match="Input/output"):
        space.call(tmp_path, fail)
    assert seen == ["EDQUOT"]
    assert space.wait_reason == ""


BUSY = {"kind": "periodic", "interval_ms": 100, "deadline_ms": 1_000, "keep_last": 1_000}


async def says(cluster, coordinator, problem, cause="ENOSPC"):
    async def found():
        return problem in full((await cluster.status_of(coordinator))[1], cause)

    await until(found, f"{coordinator.id} names {problem}")


async def sessions(cluster):
    rows = (await cluster.call("GET", "/v1/participants"))["participants"]
    return {(row["session"], row["state"]) for row in rows}


async def test_participants_and_a_single_coordinator_wait_for_disk_space(tmp_path, disk):
    policy = {"durability": "turn"}
    async with real.real_cluster(disk, participants=2, store=tmp_path / "store", policy=policy) as cluster:
        before = await sessions(cluster)
        leader = await cluster.leader()
        await cluster.call("PUT", "/v1/policy", BUSY)
        with no_space(disk, cluster):
            await says(cluster, leader, "disk-full")
            await says(cluster, leader, "journal")
        await rest(cluster)
        await cluster.commit_one()
        assert await sessions(cluster) == before
        await cluster.check_invariants()


@pytest.mark.thorough
async def test_a_leader_that_waits_hands_its_participants_over_and_comes_back(tmp_path):
    with ExitStack() as stack:
        disks = {name: stack.enter_context(small_disk(tmp_path / name, "2m")) for name in ("c1", "c2", "c3")}
        async with real.real_cluster(tmp_path, coordinators=3, participants=2) as cluster:
            before = await sessions(cluster)
            first = await cluster.leader()
            await cluster.call("PUT", "/v1/policy", BUSY)
            with no_space(disks[first.id], cluster):
                await says(cluster, first, "journal")
                cluster.coordinators.sort(key=lambda each: each is first)
                second = cluster.coordinator((await cluster.wait_leader(other_than=first.id))[0])
                await rest(cluster)
                await cluster.commit_one()
            await cluster.call("PUT", "/v1/policy", BUSY)
            with no_space(disks[second.id], cluster):
                await says(cluster, second, "journal")
                cluster.signal(second.child, signal.SIGTERM)
                await cluster.expect_exit(second.child, 0)
            await cluster.wait_leader(other_than=second.id)
            await rest(cluster)
            await cluster.commit_one()  # the quorum needs the first one
            await cluster.restart(second)
            assert await sessions(cluster) == before
            await cluster.check_invariants()


@pytest.mark.thorough
async def test_a_coordinator_starts_on_a_full_store_and_cleans_it(tmp_path, disk):
    async with real.real_cluster(tmp_path, participants=1, store=disk / "store") as cluster:
        leader = await cluster.leader()
        await cluster.commit_one()
        cluster.signal(leader.child, signal.SIGTERM)
        await cluster.expect_exit(leader.child, 0)
        with no_space(disk, cluster):
            await cluster.restart(leader)
            await cluster.wait_leader()
            assert (await cluster.call("POST", "/v1/store/gc", {}))["ok"]


@pytest.mark.thorough
@pytest.mark.usefixtures("disk")  # who may mount may trace, too
async def test_io_errors_at_each_fsync_end_neither_a_participant_nor_the_coordinator(tmp_path):
    command = [
        program_path("strace"),
        "-f",
        "-o",
        os.devnull,
        "-e",
        "inject=fsync,fdatasync:error=EIO",
        "-e",
        "trace=fsync,fdatasync",
    ]
    async with real.real_cluster(tmp_path, participants=2, policy={"durability": "turn"}) as cluster:
        before = await sessions(cluster)
        leader = await cluster.leader()
        await cluster.call("PUT", "/v1/policy", BUSY | {"deadline_ms": 60_000})
        for child, problem in ((cluster.participants["bank-1"], "disk-full"), (leader.child, "journal")):
            with subprocess.Popen([*command, "-p", str(child.pid)], stderr=subprocess.DEVNULL) as tracer:  # noqa: ASYNC220
                try:
                    await says(cluster, leader, problem, "EIO")
                finally:
                    tracer.terminate()
        await rest(cluster)
        await cluster.commit_one()
        assert await sessions(cluster) == before
        await cluster.check_invariants()
