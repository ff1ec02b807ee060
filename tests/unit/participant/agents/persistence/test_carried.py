"""State passes unchanged through a host that cannot decode it: from a log or an epoch, into the next epoch."""

from random import Random

import pytest

from participant.agents.persistence import logged_state
from participant.agents.persistence.carried import MissingKind
from participant.snapshots.loading import load_agent
from protocol.errors import RecoveryError
from tests.support.fakes.agents_world import AgentWorld
from tests.support.fakes.turnlog_world import ALLOWED, Do, Pickled, Whole, Worker, replayed
from tests.unit.participant.logs.migrated_agents import ORDERS, InCents, do, fields, world_of


class JsonWorker(Worker, kind="worker", serializer="json"):
    pass


def resumed(carrier, cls):
    """A world in which `cls` has loaded the carrier's second epoch, which builds on the first."""
    carrier.epoch(1)
    snapshot = carrier.epoch(2)[carrier.host.id]
    assert carrier.written_bytes == 0
    world = AgentWorld(cls("a"))
    load_agent(world.host, snapshot, carrier.read, now=0, allowed=ALLOWED)
    return world


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("old_class", [MissingKind, Worker])
def test_logged_turns_reach_the_next_epoch_without_their_class(seed, old_class):
    random = Random(seed)
    canary = world_of(InCents)
    for _ in range(25):
        count = random.choice((1, 3, 200))
        do(canary, *((random.choice(ORDERS), str(random.randrange(300)), random.randrange(999)) for _ in range(count)))
    carrier = AgentWorld(old_class("worker/a"))
    carrier.host.may_carry = True
    replayed(canary, carrier)
    assert fields(resumed(carrier, InCents)) == fields(canary)


@pytest.mark.parametrize(
    ("cls", "field", "expected"), [(Whole, "seen", ["tea"]), (Pickled, "things", {"tea": {7, "tea"}})]
)
def test_captured_and_pickled_state_is_carried(cls, field, expected):
    canary = world_of(cls)
    do(canary, ("say", "tea", 7), agent=f"{cls.kind}/a")
    carrier = AgentWorld(MissingKind(f"{cls.kind}/a"))
    replayed(canary, carrier)
    assert getattr(resumed(carrier, cls).host.agent, field) == expected


@pytest.mark.parametrize("cls", [Worker, JsonWorker])
def test_overlays_and_removed_keys_of_an_epoch_are_carried(cls):
    canary = AgentWorld(cls("a"))
    canary.handle(Do(tuple(("key", str(number), number) for number in range(5000))))
    canary.epoch(1)
    canary.handle(Do((("unkey", "3", 0), ("key", "4", -1))))
    snapshot = canary.epoch(2)["worker/a"]
    assert any(field.removed for field in snapshot.fields)
    carrier = AgentWorld(MissingKind("worker/a"))
    load_agent(carrier.host, snapshot, canary.read, now=0)
    assert fields(resumed(carrier, cls)) == fields(canary)


@pytest.mark.parametrize("changes", [[("count", "", 7)], []])
def test_state_that_was_too_large_to_log_is_never_mistaken_for_empty(monkeypatch, changes):
    monkeypatch.setattr(logged_state, "LOGGED_STATE_BYTES_MAX", 3)
    canary = world_of(Worker)
    do(canary, *changes)
    with pytest.raises(RecoveryError, match="worker/a"):
        replayed(canary, AgentWorld(MissingKind("worker/a")))
