"""The ledger refuses to retire epochs if anything has changed since the collector chose them (P5, P6)."""

import pytest

from coordinator.ledger import PinCommand
from coordinator.ledger.commands import RetireCommand
from coordinator.retention import Retention
from protocol.epochs.suspension import SuspendedPart
from tests.support.fakes.coordinator_world import EVERY_SECOND, cluster


@pytest.fixture
def ledger():
    world = cluster("a", policy=EVERY_SECOND)
    world.run(until=lambda: world.state_of(4) == "committed")
    return world.ledger


def retire(ledger, **other):
    """The code of the refusal, and the epochs that are kept afterwards."""
    fields = {"epochs": ((1, 2),), "through": 4, "incarnation": 1, "rules": ledger.state.retention_in_force}
    result = ledger.retirement.retire(RetireCommand(**{**fields, **other}))
    return result.get("code"), [record.epoch for record in ledger.retirement.kept()]


def test_old_epochs_are_retired(ledger):
    assert retire(ledger) == (None, [3, 4])


@pytest.mark.parametrize(
    ("other", "code"),
    [
        ({"incarnation": 2}, "incarnation-changed"),
        ({"rules": Retention(keep_last=3)}, "still-kept"),
        ({"epochs": ((1, 4),)}, "still-kept"),
    ],
)
def test_invalid_selection_retires_nothing(ledger, other, code):
    assert retire(ledger, **other) == (code, [1, 2, 3, 4])


def test_an_epoch_that_was_pinned_meanwhile_stays(ledger):
    assert ledger.savepoints.pin(PinCommand(epoch=2, name="before"))["ok"]
    assert retire(ledger) == ("still-kept", [1, 2, 3, 4])


def test_an_epoch_with_suspended_agents_stays(ledger):
    part = SuspendedPart(participant="b", session=2, epoch=2, started_at=1, snapshot="b3:1", agents=("a/b",))
    ledger.state.suspended = (part,)
    assert retire(ledger) == ("still-kept", [1, 2, 3, 4])
