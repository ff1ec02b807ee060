"""Faults of a mounted disk, and the epochs that a cluster takes meanwhile."""

import os
import subprocess
from contextlib import contextmanager

from tests.e2e.storage.full_disk import fill
from tests.support.waiting import until


@contextmanager
def no_space(disk, cluster):
    ballast = fill(disk)
    yield
    ballast.unlink()


@contextmanager
def remounted(disk, options, afterwards):
    subprocess.run(["mount", "-o", f"remount,{options}", disk], check=True)
    yield
    subprocess.run(["mount", "-o", f"remount,{afterwards}", disk], check=True)


def no_inodes(disk, cluster):
    found = os.statvfs(disk)
    return remounted(disk, f"nr_inodes={found.f_files - found.f_ffree}", f"nr_inodes={found.f_files}")


async def epochs(cluster):
    return (await cluster.call("GET", "/v1/epochs?fresh=1"))["epochs"]


async def rest(cluster):
    """Take no more epochs."""

    async def ended():
        return all(epoch["state"] in {"committed", "aborted"} for epoch in await epochs(cluster))

    await cluster.call("PUT", "/v1/policy", {"kind": "manual", "deadline_ms": 15_000})
    await until(ended, "the open epoch ends")
