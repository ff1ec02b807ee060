"""Whole clusters on a real S3 server that fails. Minutes: `make test-stores`."""

import asyncio
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from coordinator.cli.commands.operations.store_doctor import probed
from protocol.limits import PACK_TARGET_BYTES
from protocol.storage import connect
from tests.e2e.real_cluster import cleancut, real_cluster
from tests.e2e.storage.full_disk import turns
from tests.stores.disk_faults import epochs, rest
from tests.stores.shelves import KEEP_TWO
from tests.support.servers.s3_server import FAULTS
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize(
    "command", ["coordinator.cli demo --seconds 10", "simulations.processes.chaos --seconds 40 --seed 1"]
)
def test_demo_and_chaos_lose_nothing(url, proxy, tmp_path, command):
    proxy.at_random(0.05)
    arguments = [*command.split(), "--store", url, "--dir", tmp_path / "run", "--json"]
    ended = subprocess.run([sys.executable, "-m", *arguments], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert json.loads(ended.stdout)["rollbacks"]
    assert proxy.faults.keys() >= {*FAULTS}
    print(ended.stdout, proxy.faults)


@pytest.mark.parametrize(("fault", "cause"), [(503, "503 SlowDown"), ("hold", "upload")])
async def test_agents_work_through_half_a_minute_without_the_bucket(url, proxy, tmp_path, fault, cause):
    async with real_cluster(tmp_path, participants=2, store=url) as cluster:
        await cluster.commit_one()
        proxy.choose = lambda method, path: fault
        await cluster.call("PUT", "/v1/policy", {"kind": "periodic", "deadline_ms": 5_000})
        for _ in range(10):
            before = await turns(cluster)
            await cluster.work_for(3)
            assert await turns(cluster) > before
        assert cause in str((await cluster.epoch(2))["abort"])
        proxy.at_random(0)

        async def healed():
            return sum(epoch["state"] == "committed" for epoch in await epochs(cluster)) > 1

        await until(healed, "an epoch commits by itself")
        proxy.release.set()
        await rest(cluster)
        await cluster.check_invariants()


async def test_checks_and_copies_find_no_damage_while_the_collector_works(url, proxy, tmp_path):
    async with real_cluster(
        tmp_path, participants=2, store=url, policy={"kind": "periodic", "interval_ms": 300}
    ) as cluster:
        where = ("--dir", str(tmp_path))
        assert (await cleancut("policy", "set", *KEEP_TWO, *where))[0] == 0
        proxy.at_random(0.03)
        for _ in range(5):
            commands = (("gc",), ("check",), ("usage",), ("copy", url, str(tmp_path / "copy")))
            _, *readers = await asyncio.gather(*(cleancut("store", *command, *where) for command in commands))
            assert [code for code, _, _ in readers] == [0, 0, 0], readers
        proxy.at_random(0)
        await rest(cluster)
        await cluster.commit_one()
        assert (await cleancut("store", "gc", *where))[0] == 0
        _, found, _ = await cleancut("store", "check", *where)
        assert found["ok"] is True
        assert len(found["whole"]) == 2
        assert found["orphans"] == {}
        assert (await cleancut("store", "check", "--store", str(tmp_path / "copy")))[0] == 0


async def test_a_cluster_moves_from_a_folder_to_a_bucket(url, tmp_path):
    async with real_cluster(tmp_path, participants=2, policy={"recovery": "auto"}) as cluster:
        last = (await cluster.commit_one())["epoch"]
        [one] = cluster.coordinators
        for child in (one.child, *cluster.participants.values()):
            child.kill()
            await child.wait()
        assert (await cleancut("store", "copy", cluster.store, url))[0] == 0
        (tmp_path / "store").rename(tmp_path / "away")
        cluster.store_folder = cluster.variables["CLEANCUT_STORE"] = url
        cluster.specs = {name: msgspec.structs.replace(spec, store=url) for name, spec in cluster.specs.items()}
        await cluster.restart(one)
        await asyncio.gather(*map(cluster.join, cluster.specs))
        await cluster.commit_one()
        assert (await cluster.call("GET", "/v1/incarnations?fresh=1"))["rollbacks"][0]["epoch"] == last
        await cluster.check_invariants()
        _, found, _ = await cleancut("doctor", "--dir", str(tmp_path))
        assert f"{url} can be written" in str(found)
        assert probed(url, cluster.name) == (True, f"{url} has conditional writes", "")


def test_a_listing_of_several_pages_and_a_pack_of_full_size(url):
    store = connect(url, "shop", writable=True)
    keys = sorted(f"packs/{n % 7}/{n}" for n in range(2_100))
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(store.put, keys, [b"x"] * len(keys)))
    assert list(store.list("")) == keys
    data = os.urandom(PACK_TARGET_BYTES)
    store.put("large", data)
    assert store.put("large", data).value == "already-there"
