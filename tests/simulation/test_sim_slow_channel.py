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


def test_duration_and_slowest_channel_cover_an_election():
    options = Options(seed=1, nodes=3, coordinators=3, tick_ns=SECOND, faults_ns=5 * SECOND, markers="in-use")
    crash = Fault(kind="crash-at", point="order.sent", at_ns=1500 * MS, for_ns=3 * SECOND)
    recorder = Recorder()
    assert run(Run(options=options, faults=[crash]), recorder=recorder).ok
    ledger = recorder.cluster.log.leader.ledger
    (record,) = [record for record in ledger.state.epochs.values() if len(record.terms) > 1]
    times = recorder.epochs[record.epoch].at
    assert record.duration_ns == pytest.approx(times["committed"] - times["started"], abs=50 * MS)
    assert record.duration_ns > record.took_ns + 100 * MS
    waited_ms = max(member.timings["channels"] for member in record.members.values()) / MS
    assert 100 < waited_ms <= record.duration_ns / MS
    assert any(sentence.startswith("Slowest channel") for sentence in why(record)["sentences"])
