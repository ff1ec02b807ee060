"""The kernel fails the store of real processes: agents work on, the cause is named, and epochs commit again by
themselves.
"""

import os
import subprocess
from contextlib import contextmanager

import pytest

from protocol.epochs.digests import manifest_key
from simulations.processes.demo import children
from tests.e2e.real_cluster import cleancut, real_cluster
from tests.e2e.storage.full_disk import turns
from tests.stores.disk_faults import epochs, no_inodes, no_space, remounted, rest
from tests.support.prerequisites import program, small_disk
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)


def read_only(disk, cluster):
    return remounted(disk, "ro", "rw")


@contextmanager
def no_access(disk, cluster):
    (disk / "store").chmod(0)
    yield
    (disk / "store").chmod(0o700)


@contextmanager
def failing_fsync(disk, cluster):
    """Of one participant's files and folders in the store. Its logs use fdatasync."""
    command = [program("strace"), "-f", "-o", os.devnull, "-e", "inject=fsync:error=EIO", "-e", "trace=fsync"]
    with subprocess.Popen([*command, "-p", str(cluster.participants["bank-1"].pid)], stderr=subprocess.PIPE) as tracer:
        try:
            assert b"attached" in tracer.stderr.readline()
            yield
        finally:
            tracer.terminate()
            tracer.communicate()


FAULTS = {no_space: "ENOSPC", no_inodes: "ENOSPC", read_only: "EROFS", no_access: "EACCES", failing_fsync: "EIO"}


async def outlast(cluster, fault, cause):
    async def newer(number, test):
        return next((epoch["epoch"] for epoch in await epochs(cluster) if epoch["epoch"] > number and test(epoch)), 0)

    last = (await epochs(cluster))[0]["epoch"]
    with fault:
        await cluster.call("PUT", "/v1/policy", {"kind": "periodic", "interval_ms": 100, "deadline_ms": 1_000})
        failed = await until(
            lambda: newer(last, lambda each: cause in str(each["abort"])), f"an epoch aborts with {cause}"
        )
        before = await turns(cluster)

        async def work():
            return await turns(cluster) > before

        await until(work, "agents work on")
    await until(lambda: newer(failed, lambda each: each["state"] == "committed"), f"an epoch commits after {cause}")
    await rest(cluster)


async def test_each_fault_is_reported_and_heals_by_itself(tmp_path, monkeypatch):
    # Root's processes obey modes only without these capabilities.
    start = children.start
    plain = [program("setpriv"), "--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search"]
    monkeypatch.setattr(children, "start", lambda name, command, **more: start(name, [*plain, *command], **more))
    with small_disk(tmp_path / "disk", "8m") as disk:
        async with real_cluster(tmp_path, participants=2, store=disk / "store") as cluster:
            await cluster.commit_one()
            for fault, cause in FAULTS.items():
                await outlast(cluster, fault(disk, cluster), cause)
            await cluster.check_invariants()
            lost = (await cluster.commit_one())["epoch"]
            cluster.open_store().delete(manifest_key(lost))
            code, found, _ = await cleancut("store", "check", "--dir", str(tmp_path))
            assert code == 4, "only the ledger knows of a lost manifest"
            assert found["damaged"] == [lost], "only the ledger knows of a lost manifest"
