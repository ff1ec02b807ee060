"""All control connections close, and none can be opened for a while. Only the silence timeout may end a session."""

import pytest

from coordinator.leader.leases import Leases
from protocol.limits import SILENCE_NS
from simulations.cluster.cluster import SimulatedCluster
from simulations.faults.scenarios.catalog import Scenario, play
from simulations.faults.scenarios.checks import require
from simulations.options import Fault, Options, Run
from simulations.world.event_queue import SECOND
from simulations.world.violations import Violation

pytestmark = pytest.mark.simulation

WORKERS = ("p1", "p2")


def require_first_sessions(cluster, _injector):
    for record in cluster.log.leader.ledger.participants.all():
        require(record.live and record.session <= len(WORKERS), f"{record.id} lost its session")


def restart_proxy(outage_seconds, **transport):
    start_ns = 3 * SECOND
    outage_ns = outage_seconds * SECOND
    options = Options(
        seed=1,
        nodes=len(WORKERS),
        recovery=True,
        lease_ns=SILENCE_NS,
        tick_ns=SECOND,
        faults_ns=start_ns + outage_ns + 8 * SECOND,
        **transport,
    )
    faults = []
    for worker in WORKERS:
        faults.append(Fault(kind="cut-control", who=worker, at_ns=start_ns))
        faults.append(Fault(kind="block-control", who=worker, at_ns=start_ns + 1, for_ns=outage_ns))
    play(Scenario(what="A proxy restarts.", runs=(Run(options=options, faults=faults),), check=require_first_sessions))


@pytest.mark.parametrize("transport", [{"broker": True}, {"listens": True}, {}], ids=["mqtt", "no-answer", "memory"])
def test_sessions_survive_a_short_outage(transport):
    restart_proxy(4, **transport)


def test_sessions_survive_behind_a_firewall_that_refuses_all_probes(monkeypatch):
    monkeypatch.setattr(SimulatedCluster, "probe_address", lambda *_: "refuses")
    restart_proxy(10, listens=True)


def test_sessions_end_after_the_silence_timeout():
    with pytest.raises(Violation, match="lost its session"):
        restart_proxy(17, broker=True)


def test_mutant_that_takes_a_closed_connection_for_death_is_caught(monkeypatch):
    monkeypatch.setattr(Leases, "_ends_with_connection", lambda *_: True)
    with pytest.raises(Violation, match="lost its session"):
        restart_proxy(4, broker=True)
