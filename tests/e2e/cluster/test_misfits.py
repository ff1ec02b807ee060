"""A worker with another broker, transport or store gets no agents, and is named with the cause (I164)."""

import json
import shutil
import signal
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from protocol.keys import ClusterKeys, read_secret
from simulations.processes.demo.ports import free_ports
from tests.integration.broker import Broker
from tests.support.clusters.carts import Carts
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
async def brokers(tmp_path_factory):
    """The URLs of two brokers that do not route to each other."""
    pair = [Broker(tmp_path_factory.mktemp("broker")) for _ in range(2)]
    with ExitStack() as stack:
        for broker in pair:
            await broker.start()
            stack.callback(broker.kill)
        yield [broker.url for broker in pair]


@pytest.fixture
def cluster(tmp_path, brokers):
    """A cluster with the worker `w1.prod` on the first broker."""
    with closing(Carts(tmp_path)) as carts:
        carts.start_worker("w1.prod", transport=brokers[0])
        assert carts.order() == {1}
        yield carts


def refusals(cluster):
    alerts = json.loads(cluster.cleancut("status", "--json").stdout)["alerts"]["listed"]
    return {alert["participant"]: alert["detail"] for alert in alerts if alert["kind"] == "not-joined"}


def status_of(port, path, token=""):
    with closing(HTTPConnection("127.0.0.1", port, timeout=20)) as connection:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        return connection.getresponse().status


def test_misfits_are_named_and_the_other_workers_keep_answering(cluster, brokers, tmp_path):
    """The look-alike reaches the right broker and store under other names, and must join."""
    refused_port, member_port = free_ports(2)
    shutil.copytree(tmp_path / "store", tmp_path / "copy", ignore=shutil.ignore_patterns(".tmp-*", "probes"))
    (tmp_path / "link").symlink_to(tmp_path / "store")
    cluster.start_worker("broker", transport=brokers[1], listen=f"127.0.0.1:{refused_port}")
    cluster.start_worker("transport")
    cluster.start_worker("store", transport=brokers[0], store=tmp_path / "copy")
    alias = brokers[0].replace("127.0.0.1", "localhost")
    cluster.start_worker("look.alike", transport=alias, store=tmp_path / "link", listen=f"127.0.0.1:{member_port}")

    cluster.wait_for_hosts("w1.prod", "look.alike")
    assert cluster.order() == {2}
    block_until(lambda: refusals(cluster).keys() == {"broker", "transport", "store"}, seconds=60)
    for name, cause in refusals(cluster).items():
        assert f"another {name}" in cause

    # Both have a port for their supervisor, although they use a broker.
    viewer = ClusterKeys.from_secret(read_secret(tmp_path / "cluster.secret")).token("viewer")
    assert status_of(refused_port, "/livez") == 200
    assert status_of(refused_port, "/healthz") == 503
    assert status_of(member_port, "/healthz") == 200
    assert status_of(member_port, "/metrics", viewer) == 200
    assert status_of(member_port, "/metrics") == 401
    assert status_of(member_port, "/") == 404


@pytest.mark.thorough
def test_a_crashed_worker_that_returns_on_another_broker_is_named_and_loses_nothing(cluster, brokers):
    cluster.start_worker("w2", transport=brokers[0])
    cluster.wait_for_hosts("w1.prod", "w2")
    assert cluster.order() == {2}
    cluster.document("epoch", "trigger")

    cluster.end("w2", signal.SIGKILL)
    cluster.start_worker("w2", transport=brokers[1])

    block_until(lambda: "another broker" in refusals(cluster).get("w2", ""))

    cluster.end("w2", signal.SIGKILL)
    cluster.start_worker("w2", transport=brokers[0])
    assert cluster.order() == {3}


@pytest.mark.thorough
def test_a_worker_behind_a_broker_runs_although_its_port_is_taken(cluster, brokers, tmp_path):
    cluster.start_worker("w2", transport=brokers[0], listen=brokers[0].removeprefix("mqtt://"))
    cluster.wait_for_hosts("w1.prod", "w2")
    assert "probes and metrics are not served" in (tmp_path / "w2.log").read_text()
