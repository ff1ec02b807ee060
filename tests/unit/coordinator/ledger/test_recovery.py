"""A ledger that is recreated from the store, from what is left of the old one (P12)."""

import copy
from itertools import pairwise

import pytest

from coordinator.ledger import Ledger, PinCommand
from coordinator.ledger.commands import ReadmitCommand, RetireCommand
from coordinator.ledger.recovery import candidates, numbers_of, recover, stored_record
from coordinator.runtime.disasters.traces import StoreEvidence
from protocol.epochs.ledger_copy import Numbers
from protocol.epochs.manifest import ManifestMember
from protocol.epochs.suspension import SuspendedPart
from tests.support.fakes.coordinator_world import RECOVERING, SECOND, cluster
from tests.unit.coordinator.ledger.rollback_rig import NOTHING, NOW

DIGEST = "b3:" + "0" * 64
ROWS = [
    ManifestMember(participant=name, session=number, snapshot=DIGEST, agents=(f"worker/{name}",))
    for number, name in enumerate("ab", 1)
]


def commit(world, *epochs):
    for epoch in epochs:
        world.run(1, until=world.ready)
        world.run(1)
        world.trigger()
        world.run(until=lambda epoch=epoch: world.state_of(epoch) == "committed")


@pytest.fixture
def world():
    made = cluster("a", "b", policy=RECOVERING)
    commit(made, 1, 2, 3)
    return made


def in_store(world, *epochs):
    records = {}
    for record in map(world.epoch, epochs):
        records[record.epoch] = stored_record(
            record.epoch, record.manifest, record.incarnation, record.started_at, members=2
        )
        records[record.epoch].topology = record.topology
    return records


def recovered(state, stored, *, at=NOW, rows=ROWS):
    ledger = Ledger(state.cluster)
    ledger.state = state = copy.deepcopy(state)
    epoch = candidates(state, stored)[0]
    recover(state, stored, epoch=epoch, rows=rows, seen=NOTHING, at=at)
    ledger.load(ledger.dump())
    return ledger


@pytest.mark.parametrize("left", ["all", "nothing"])
def test_everybody_is_awaited_and_nothing_runs_before_a_rollback_to_the_newest_epoch(world, left):
    old = world.ledger.state if left == "all" else Ledger(world.ledger.state.cluster).state
    ledger = recovered(old, in_store(world, 1, 2, 3))
    assert ledger.lineage.recovery_epoch == 3
    assert ledger.state.incarnation_begun is False
    assert [(member.id, member.agents) for member in ledger.participants.lost_members()] == [
        (row.participant, row.agents) for row in ROWS
    ]
    assert ledger.state.sealed_manifest == world.epoch(3).manifest
    assert ledger.lineage.ancestry.undone(incarnation=2, epoch=5), "whatever the lost ledger has begun since"


def test_a_recovery_from_an_old_backup_is_ahead_of_all_recoveries_that_it_does_not_know(world):
    backup = world.ledger.state
    stored = in_store(world, 3)
    first = recovered(backup, stored, at=NOW).state
    second = recovered(first, stored, at=NOW + SECOND).state
    third = recovered(backup, stored, at=NOW + 2 * SECOND).state
    with_a_wrong_clock = recovered(third, stored, at=0).state
    for numbers in zip(*map(numbers_of, (backup, first, second, third, with_a_wrong_clock)), strict=True):
        assert all(earlier + 10 <= later for earlier, later in pairwise(numbers))


def test_what_an_operator_has_given_up_stays_given_up(world):
    world.kill_participant("b")
    world.run(2)
    world.restore(2, allow_unclaimed=True)
    world.run(until=lambda: world.running(2))
    ledger = recovered(world.ledger.state, in_store(world, 1, 2, 3))
    assert ledger.state.base == 2
    assert ledger.lineage.given_up_since(2) == {"worker/b"}
    assert [record.epoch for record in ledger.retirement.kept()] == [1, 2, 3]


def test_recovery_drops_missing_epochs_and_savepoints_and_readmits_the_backups_epoch(world):
    ledger = world.ledger
    ledger.savepoints.pin(PinCommand(epoch=3, name="lost"))
    ledger.retirement.retire(
        RetireCommand(epochs=((1, 1),), through=3, incarnation=1, rules=ledger.state.retention_in_force)
    )
    assert ledger.state.horizon == 2
    made = recovered(ledger.state, in_store(world, 1))
    assert [record.epoch for record in made.retirement.kept()] == [1]
    assert made.state.savepoints == {}
    assert made.state.horizon == 0


def test_old_ledger_does_not_keep_a_resumed_agent_suspended(world):
    state = world.ledger.state
    part = SuspendedPart(participant="c", session=9, epoch=1, started_at=1, snapshot=DIGEST, agents=("worker/c",))
    state.suspended = (part,)
    assert recovered(state, in_store(world, 1, 3), rows=[*ROWS, part.row()]).state.suspended == (part,)
    assert recovered(state, in_store(world, 1, 3)).state.suspended == ()


def test_a_running_ledger_readmits_a_backups_epoch_only_if_it_matches(world):
    ledger = world.ledger
    ledger.retirement.retire(
        RetireCommand(epochs=((1, 1),), through=3, incarnation=1, rules=ledger.state.retention_in_force)
    )

    def readmit(**other):
        fields = {"epoch": 1, "manifest": world.epoch(1).manifest, "incarnation": 1, "lost": (2, 3)}
        result = ledger.retirement.readmit(ReadmitCommand(started_at=0, members=2, **fields | other))
        return result.get("code"), [record.epoch for record in ledger.retirement.kept()]

    assert readmit(manifest=DIGEST) == ("not-committed", [2, 3])
    assert readmit(lost=(2, 2)) == ("epoch-committed", [2, 3])
    assert readmit() == (None, [1])


@pytest.mark.parametrize(
    ("epoch", "numbers", "said"),
    [
        (3, Numbers(1, 2, 3, 9), ""),
        (1, NOTHING, ""),
        (4, NOTHING, "the store has epoch 4"),
        (3, Numbers(2, 0, 3, 0), "incarnation 2"),
        (3, Numbers(1, 3, 3, 1), "session 3"),
        (3, Numbers(1, 2, 4, 1), "epoch 4"),
    ],
)
def test_ledger_is_stale_if_the_store_has_a_number_it_never_issued(world, epoch, numbers, said):
    unknown = StoreEvidence(epoch, numbers, None).unknown_to(world.ledger.state)
    assert said in unknown
    assert bool(unknown) == bool(said)
