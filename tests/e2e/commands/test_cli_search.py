"""``cleancut agent list --fields`` on three coordinators and two busy workers, each in its own process."""

import sys
from contextlib import closing

import pytest

from tests.support.clusters.cli_cluster import ROOT, CliCluster


@pytest.mark.timeout(400)
def test_each_coordinator_gives_a_consistent_cut_and_so_does_the_store_alone(tmp_path):
    """Two players hit one ball in turns, so at any one moment their counts differ by at most one."""
    search = ("agent", "list", "--fields", "hits")
    with closing(CliCluster(tmp_path / "ping", 3)) as cluster:
        for name in ("c1", "c2", "c3"):
            cluster.start(name)
        for name, other in (("left", "right"), ("right", "left")):
            program = [sys.executable, str(ROOT / "examples/ping_pong.py"), str(cluster.folder), name, other]
            cluster.run(name, program, until="a member")
        addresses = [row["address"] for row in cluster.document("status")["coordinators"]]
        results = [cluster.document(*search, "--dir", str(cluster.folder), "--coordinators", at) for at in addresses]
    assert len({result["epoch"] for result in results}) == 3

    stopped = cluster.document(*search)
    for result in (*results, stopped):
        left, right = (row["fields"]["hits"] for row in result["agents"])
        assert abs(left - right) <= 1
    assert cluster.document(*search, "--epoch", str(results[0]["epoch"])) == results[0]
