"""The ledger deals shards, and takes them from a member with two epochs (I50)."""

import pytest

from coordinator.ledger import Ledger, MarkLostCommand, RegisterCommand, RollbackCommand, TopologyCommand
from coordinator.ledger.commands import EVEN_SHARES, RebalanceCommand, ReleaseCommand, ReleaseNote, encode_command
from coordinator.ledger.shards import record_former_host
from protocol.limits import SHARD_STAYS_MAX
from protocol.shards import Shards
from tests.unit.coordinator.ledger.ledger_rig import cluster

ALL = Shards.all_of(["c"])
SOME = ALL.first("c", 10)


def hosts(*names):
    log = cluster("door", recovery="auto")
    for name in names:
        assert log.do(RegisterCommand, participant=name, boot_id=name, hosts=("c",))["ok"]
    log.topology()
    return log


def counts(log):
    return {member.id: member.shards.count("c") for member in log.ledger.state.topology.members if member.hosts}


def release(log, shards=SOME, behind=0):
    version = log.ledger.state.topology.version - behind
    return log.do(ReleaseCommand, session=2, topology=version, shards=shards, shared_ledger=True)


def sealed(log):
    epoch = log.start()["epoch"]
    for member in log.ledger.state.topology.members:
        log.report(epoch, member.id)
    assert log.seal(epoch, previous=log.ledger.state.sealed_manifest)["ok"]
    return epoch


def roll_back(log):
    state = log.ledger.state
    assert log.do(RollbackCommand, incarnation=state.incarnation + 1, epoch=0, membership=state.membership, cause="")[
        "ok"
    ]


@pytest.mark.parametrize("lost", [False, True])
def test_the_second_epoch_takes_released_shards_unless_their_host_is_lost(lost):
    log = hosts("a")
    assert release(log)["ok"]
    log.topology()
    log.commit(sealed(log))
    assert not log.ledger.state.suspended
    epoch = sealed(log)
    if lost:
        log.do(MarkLostCommand, session=2, cause="gone")
    log.commit(epoch)
    replica = Ledger("shop")
    replica.load(log.ledger.dump())
    assert counts(log)["a"] == (1024 if lost else 1014)
    assert replica.state.suspended_shards().count("c") == (0 if lost else 10)


@pytest.mark.parametrize("wrong", [{"behind": 1}, {"shards": Shards.all_of(["other"])}])
def test_a_late_or_impossible_release_is_refused(wrong):
    assert not release(hosts("a"), **wrong)["ok"]


def test_a_rollback_spreads_a_lost_hosts_shards_and_records_the_former_host():
    log = hosts("a", "b", "c")
    assert counts(log) == {"a": 342, "b": 342, "c": 340}
    roll_back(log)
    log.do(MarkLostCommand, session=2, cause="gone")
    roll_back(log)
    assert counts(log) == {"b": 512, "c": 512}
    assert [(shard_stay.host, shard_stay.shards.count("c")) for shard_stay in log.ledger.state.shard_stays] == [
        ("a", 342)
    ]


def test_old_shard_placements_drop_the_host_name_and_keep_their_shards():
    state = Ledger("shop").state
    for number in range(2 * SHARD_STAYS_MAX):
        record_former_host(state, f"host-{number}", SOME if number else ALL, number)
    assert len(state.shard_stays) == SHARD_STAYS_MAX
    assert state.shard_stays[0].host == ""
    assert state.shard_stays[0].shards == ALL


def test_an_older_coordinator_stops_only_at_a_registration_with_hosts():
    assert "hosts" not in encode_command(RegisterCommand(participant="a", boot_id="a"), at=0)
    assert '"v":3' in encode_command(RegisterCommand(participant="a", boot_id="a", hosts=("c",)), at=0)


@pytest.mark.parametrize("by_rollback", [False, True])
@pytest.mark.parametrize(("fields", "shares"), [({}, [32] * 32 + [0]), ({"even": True}, [32] + [31] * 32)])
def test_33_hosts_get_even_shares_but_stored_entries_keep_their_placement(fields, shares, by_rollback):
    log = cluster("door", recovery="auto")
    for number in range(33):
        assert log.do(RegisterCommand, participant=f"h{number:02}", boot_id="b", hosts=("c",))["ok"]
    state = log.ledger.state
    if by_rollback:
        log.do(RollbackCommand, incarnation=2, epoch=0, membership=state.membership, cause="", **fields)
    else:
        log.do(TopologyCommand, version=state.topology.version + 1, **fields)
    assert list(counts(log).values()) == shares


def test_an_older_build_stops_before_an_even_topology():
    assert f'"v":{EVEN_SHARES},' in encode_command(TopologyCommand(version=1, even=True), at=0)


def test_an_invalid_release_does_not_fail_the_others_of_its_entry():
    log = hosts("a", "b")
    notes = tuple(ReleaseNote(session=session, shards=SOME, shared_ledger=True) for session in (3, 99, 2))
    result = log.do(RebalanceCommand, topology=log.ledger.state.topology.version, releases=notes)
    assert result["participants"] == ["", "", "a"]
    assert [record.id for record in log.ledger.participants.all() if record.releasing] == ["a"]
