"""`epoch why` names the channel that delayed a committed epoch."""

import pytest

from coordinator.leader.blame import why
from simulations.commands.pictures.recorder import Recorder
from simulations.options import Fault, Options, Run
from simulations.run import run
from simulations.world.event_queue import MS, SECOND


@pytest.mark.parametrize("markers", ["all", "in-use"])
def test_only_the_delayed_epoch_names_the_blocked_channel(markers):
    options = Options(seed=1, nodes=3, coordinators=1, tick_ns=300 * MS, faults_ns=5 * SECOND, markers=markers)
    blocked = Fault(kind="block", who="p3", other="p1", at_ns=1500 * MS, for_ns=3 * SECOND)
    recorder = Recorder()
    assert run(Run(options=options, faults=[blocked]), recorder=recorder).ok
    explanations = map(why, recorder.cluster.log.processes["c1"].ledger.state.epochs.values())
    (slow,) = [explanation for explanation in explanations if "Slowest channel" in str(explanation)]
    assert slow["state"] == "committed"
    assert slow["sentences"][1].startswith("Slowest channel: p3->p1, ")
    assert [row["channel"] for row in slow["phases"] if "channel" in row] == ["p3->p1"]
