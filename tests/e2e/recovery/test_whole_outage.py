"""Workers that return together after an outage continue from their logs, however long it has lasted (I163)."""

import signal
import time
from contextlib import closing

import pytest

from tests.support.clusters.carts import TAKEOVER_SECONDS, Carts

pytestmark = pytest.mark.timeout(180)


@pytest.mark.thorough(but=["w2 w1"])
@pytest.mark.parametrize("returning", ["w2 w1", "w1 w2", "c1 w1 w2", "w2 c1 w1", "w1 w2 c1"])
def test_an_outage_longer_than_the_takeover_wait_causes_no_rollback(tmp_path, returning):
    """A web server survives the outage. It cannot take over, so it must not make the wait run."""
    with closing(Carts(tmp_path)) as cluster:
        for name in ("web", "w1", "w2"):
            cluster.start_worker(name)
        cluster.wait_for_hosts("w1", "w2")
        assert cluster.order() == {1}

        for name in returning.split():
            cluster.end(name, signal.SIGKILL)
        time.sleep(TAKEOVER_SECONDS + 1)  # the outage itself
        for name in returning.split():
            start = cluster.start if name == "c1" else cluster.start_worker
            start(name)

        assert cluster.order() == {2}
        assert cluster.document("status")["recovery"]["rollbacks"] == 0
