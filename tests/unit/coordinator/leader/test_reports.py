"""Reports wait at the leader for the seal, and nobody is misled meanwhile."""

import json

import msgspec
import pytest

from coordinator.ledger import Ledger, parse_result
from coordinator.runtime.api import views
from protocol.ids import IDENTITY_CHARS
from protocol.limits import REPORT_WAIT_NS
from tests.support.fakes.coordinator_world import CLUSTER, MS, SECOND, cluster

IDENTITY = "a" * IDENTITY_CHARS


def entries(world):
    commands = [json.loads(text) for text in world.log]
    return commands[[command["kind"] for command in commands].index("start") :]


def kinds(world):
    return [entry["kind"] for entry in entries(world)]


def commit(world):
    world.run(until=lambda: world.state_of(1) == "committed")
    assert all(member.snapshot for member in world.epoch(1).members.values())
    assert world.epoch(1).state_bytes == 100 * len(world.participants)
    assert world.replicas_agree()


def waiting_for_c():
    world = cluster("a", "b", "c", identity=IDENTITY)
    world.participants["c"].reports = False
    world.trigger()
    world.run(REPORT_WAIT_NS / SECOND / 2)
    assert kinds(world) == ["start"]
    return world


@pytest.mark.parametrize("fate", ["", "refuse", "lose", "silent"])
@pytest.mark.parametrize("identity", [IDENTITY, ""])
def test_a_small_epoch_has_three_entries(fate, identity):
    world = cluster(*"abcd", identity=identity, jitter_ns=5 * MS)
    world.proposal_faults["seal"] = fate
    world.trigger()
    commit(world)
    assert kinds(world) == ["start", "seal", "commit"]


def test_reports_too_large_for_the_seal_are_proposed_immediately():
    world = cluster(*(f"{'p' * 58}{number}" for number in range(80)), identity=IDENTITY, coordinators=1)
    began = world.now
    world.trigger()
    commit(world)
    assert kinds(world) == ["start", "reports", "seal", "commit"]
    assert world.now - began < REPORT_WAIT_NS


def test_reports_enter_the_ledger_after_the_time_limit_and_the_seal_carries_the_rest():
    world = waiting_for_c()
    world.run(REPORT_WAIT_NS / SECOND)
    assert world.epoch(1).reported_count == 2
    world.participants["c"].send(world.participants["c"].report(1))
    commit(world)
    assert [len(entry.get("reports", ())) for entry in entries(world)] == [0, 2, 1, 0]


def test_the_leader_shows_reports_that_wait():
    world = waiting_for_c()
    leader = world.leader
    shown = views.epoch_full(leader.ledger.epochs.get(1), leader.machine.live(world.now))
    assert shown["reported_count"] == 2
    assert [member["phase"] for member in shown["members"].values()] == ["reported", "reported", "channels"]
    sentences = leader.machine.why(1, world.now)["sentences"]
    assert "2 of 3 members have reported" in sentences[0]
    assert [sentence[0] for sentence in sentences if "has been waiting" in sentence] == ["c"]
    assert world.replicas_agree()


def test_an_aborted_epoch_says_who_had_reported():
    world = waiting_for_c()
    world.abort(1)
    world.run(until=lambda: world.state_of(1) == "aborted")
    assert world.epoch(1).reported_count == 2
    assert [note.participant for note in world.epoch(1).abort.waiting] == ["c"]


def test_the_first_of_two_different_reports_counts():
    world = waiting_for_c()
    a = world.participants["a"]
    c = world.participants["c"]
    a.send(msgspec.structs.replace(a.report(1), snapshot="b3:" + "0" * 64))
    c.send(c.report(1))
    commit(world)
    assert "conflicts" in a.refusals[0].reason


@pytest.mark.parametrize(
    "step", [("ordered", "c", 1), ("assembled", 1, "CutAssembled"), ("proposed", "seal"), ("stored", 1)]
)
def test_an_epoch_commits_though_its_leader_dies(step):
    world = waiting_for_c()
    c = world.participants["c"]
    c.reports = True
    c.send(c.report(1))
    world.run(until=lambda: step in world.trace)
    world.kill(world.leader)
    world.elect(world.coordinators[1])
    commit(world)


@pytest.mark.parametrize(
    ("code", "spoil"),
    [
        ("incomplete", lambda seal: seal["reports"].pop()),
        ("incomplete", lambda seal: seal["reports"][1].update(seal["reports"][0])),
        ("incomplete", lambda seal: seal["reports"][1].update(session=99)),
        ("incomplete", lambda seal: seal["reports"][1].update(epoch=2)),
        ("incomplete", lambda seal: seal["reports"].append({**seal["reports"][0], "snapshot": seal["manifest"]})),
        ("chain-moved", lambda seal: seal.update(previous=seal["manifest"])),
        ("malformed", lambda seal: seal.update(v=1)),  # as older coordinators answer
    ],
)
def test_a_seal_that_is_refused_leaves_none_of_its_reports(code, spoil):
    world = cluster("a", "b", identity=IDENTITY)
    world.trigger()
    commit(world)
    ledger = Ledger(CLUSTER)
    for text in world.log[:-2]:
        ledger.apply(text)
    seal = json.loads(world.log[-2])
    spoil(seal)
    assert parse_result(ledger.apply(json.dumps(seal)))["code"] == code
    assert ledger.epochs.get(1).state == "started"
    assert ledger.epochs.get(1).reported_count == 0
