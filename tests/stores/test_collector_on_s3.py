"""The collector on a real S3 server, behind a proxy that fails."""

import pytest

from protocol.epochs.walk import walk_epoch
from tests.e2e.real_cluster import real_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(240)


async def test_a_bucket_ends_with_the_kept_epochs_and_nothing_else(url, proxy, tmp_path):
    async with real_cluster(tmp_path, participants=2, store=url) as cluster:
        epochs = [(await cluster.commit_one())["epoch"] for _ in range(6)]
        faults = ["cut answer", None, 503]
        proxy.choose = lambda method, path: (
            faults.pop() if faults and method == "DELETE" and "/probes/" not in path else None
        )
        await cluster.call("PUT", "/v1/policy", {"keep_last": 3, "keep_hourly": 0, "keep_daily": 0})
        store = cluster.open_store()
        kept = epochs[-3:]
        named = {stored_object.key for epoch in kept for stored_object in walk_epoch(store, epoch)}
        await until(
            lambda: named == {key for prefix in ("epochs/", "snapshots/", "packs/") for key in store.list(prefix)},
            "the collector has outlasted the faults by itself",
        )
        assert not faults
        await cluster.call("POST", "/v1/store/gc", {"thorough": True})
        cluster.check_store(kept)
