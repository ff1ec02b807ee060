"""The ledger's rules of sealed epochs that end without a manifest."""

import json

import pytest

from coordinator.ledger import ForsakeCommand, Ledger, encode_command, parse_result
from coordinator.ledger.commands import COMMAND_VERSION, LATER_KINDS, VERSIONS
from protocol.epochs.digests import digest
from tests.unit.coordinator.ledger.ledger_rig import MANIFEST, cluster, sealed

OTHER = digest(b"another manifest")


def abandon(log, epoch=1, manifest=MANIFEST, **fields):
    fields = {"phase": "manifest", "cause": "its parts are gone", "participant": "a", **fields}
    return log.do(ForsakeCommand, epoch=epoch, manifest=manifest, **fields)


def test_only_a_sealed_epoch_can_be_abandoned():
    log = cluster("a")
    assert abandon(log)["code"] == "unknown"
    log.start()
    assert abandon(log)["code"] == "not-sealed"
    log.report(1, "a")
    log.seal(1)
    assert log.commit(1)["ok"]
    assert abandon(log)["code"] == "ended"
    log.start()
    log.abort(2)
    assert abandon(log, 2)["code"] == "ended"


def test_epoch_that_is_sealed_with_another_manifest_is_not_abandoned():
    log = sealed("a")
    assert abandon(log, manifest=OTHER)["code"] == "sealed"
    assert log.ledger.epochs.get(1).state == "sealed"


def test_abandoned_epoch_is_aborted_with_its_cause_and_never_commits():
    log = sealed("a", "b")
    assert abandon(log) == {"ok": True, "epoch": 1}
    record = log.ledger.epochs.get(1)
    state = log.ledger.state
    assert record.state == "aborted"
    assert record.manifest == ""
    assert record.abort.participant == "a"
    assert record.abort.phase == "manifest"
    assert record.abort.cause == "its parts are gone"
    assert state.aborted_count == 1
    assert state.committed_count == 0
    assert state.failures == 1
    assert state.ended_through == 1
    assert log.ledger.epochs.open() == ()
    assert log.commit(1)["code"] == "not-sealed"
    assert log.seal(1)["code"] == "ended"
    assert abandon(log)["code"] == "ended"
    assert log.report(1, "a") == "late"


def test_next_epoch_is_sealed_behind_the_newest_that_has_a_manifest():
    log = sealed("a")
    assert log.commit(1)["ok"]
    log.start()
    log.report(2, "a")
    assert log.seal(2, OTHER, previous=MANIFEST)["ok"]
    assert abandon(log, 2, OTHER)["ok"]
    log.start()
    log.report(3, "a")
    assert log.seal(3, OTHER, previous=OTHER)["code"] == "chain-moved"
    assert log.seal(3, OTHER, previous=MANIFEST)["ok"]


def test_later_epochs_that_are_sealed_already_stay_as_they_are():
    log = cluster("a", max_concurrent=3)
    names = [digest(bytes([number])) for number in range(4)]
    for number in (1, 2, 3):
        log.start()
        log.report(number, "a")
        assert log.seal(number, names[number], previous=names[number - 1] if number > 1 else "")["ok"]
    assert abandon(log, 2, names[2])["ok"]
    assert log.ledger.state.sealed_manifest == names[3]
    assert abandon(log, 3, names[3])["ok"]
    assert log.ledger.state.sealed_manifest == names[1]
    assert log.commit(1, names[1])["ok"]


def test_an_operators_abort_does_not_count_as_a_failure():
    log = sealed("a")
    assert abandon(log, phase="operator")["ok"]
    assert log.ledger.state.failures == 0


def test_deposed_leader_abandons_nothing():
    log = sealed("a")
    assert abandon(log, term=log.term - 1)["code"] == "stale-term"
    assert log.ledger.epochs.get(1).state == "sealed"


def test_older_build_stops_before_an_abandon_entry():
    """An older build would still take the epoch for sealed, after the others have ended it."""
    log = sealed("a")
    before = log.ledger.dump()
    text = encode_command(
        ForsakeCommand(id=("c1.1", 99), term=1, epoch=1, manifest=MANIFEST, phase="manifest", cause="gone"), at=1
    )
    document = json.loads(text)
    assert document["v"] == VERSIONS["forsake"] == LATER_KINDS > COMMAND_VERSION
    for unknown in ({**document, "kind": "forsaken"}, {**document, "v": COMMAND_VERSION}):
        assert parse_result(log.ledger.apply(json.dumps(unknown)))["code"] == "unsupported-version"
        assert log.ledger.dump() == before


@pytest.mark.parametrize("cause", ["", "x" * 400])
def test_replica_loaded_from_a_dump_behaves_identically(cause):
    log = sealed("a")
    abandon(log, cause=cause)
    other = Ledger(log.ledger.state.cluster)
    other.load(log.ledger.dump())
    assert other.digest() == log.ledger.digest()
