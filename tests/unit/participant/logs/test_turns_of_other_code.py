"""Logged turns are replayed on the state that they were made on, and migrations come after them."""

from random import Random

import msgspec
import pytest

from participant import migration
from participant.agents.persistence import logged_state
from participant.logs.turns.records import TurnRecord, decode_records, encode_record
from participant.logs.turns.replay import BrokenLog
from protocol.errors import RecoveryError
from tests.support.fakes.turnlog_world import Whole, Worker, World, body_of, replayed
from tests.unit.participant.logs.migrated_agents import ORDERS, InCents, do, fields, world_of


class Raises(Worker, kind="worker", state_version=2):
    @staticmethod
    @migration(1)
    def _to_cents(state):
        raise KeyError("euros")


class Loud(Whole, kind="whole", state_version=2):
    @staticmethod
    @migration(1)
    def _louder(state):
        return {"capture": [word.upper() for word in state["capture"]]}


def as_released(world, versions):
    """Rewrite a log as a release did that named versions only at the start of a process."""
    old = World(made=[])
    old.writer.process_started(1, 1, versions, "")
    records = old.writer.take()
    for _, batch in world.batches:
        for record in decode_records(body_of(batch)):
            unnamed = msgspec.structs.replace(record, version=0, state=b"") if type(record) is TurnRecord else record
            records.append(encode_record(unnamed))
    old.batches = [(1, records)]
    return old


@pytest.mark.parametrize("seed", range(12))
def test_new_code_finds_what_the_old_code_had_and_migrates_it_once(seed):
    random = Random(seed)
    old = world_of(Worker)
    for _ in range(25):
        size = random.choice((1, 3, 3, 400))
        words = ["x" * random.choice((1, 60)) + str(random.randrange(size * 3)) for _ in range(size)]
        kinds = random.sample(ORDERS, 2)
        do(old, *((random.choice(kinds), word, random.randrange(10**6)) for word in words))
    new = world_of(InCents, logged=False)
    replayed(old, new)
    assert fields(new) == fields(old) | {"count": 100 * fields(old)["count"]}


def test_an_agent_with_custom_state_is_migrated_after_its_turns():
    old = world_of(Whole)
    new = world_of(Loud, logged=False)
    for word in ("one", "two"):
        do(old, ("say", word, 0), agent="whole/a")
    replayed(old, new)
    assert new.hosts["whole/a"].agent.seen == ["ONE", "TWO"]


def test_a_log_with_turns_of_two_versions_fits_only_the_newer_code():
    old = world_of(Worker)
    new = world_of(InCents)
    do(old, ("count", "", 7), ("key", "old", 1))
    replayed(old, new)
    new.batches = list(old.batches)
    new.next = old.next
    new.arrived = old.arrived
    do(new, ("count", "", 5), ("key", "new", 2))

    again = world_of(InCents, logged=False)
    replayed(new, again)
    assert fields(again) == fields(new)
    assert fields(again)["count"] == 705
    assert fields(again)["numbers"] == {"old": 1, "new": 2}
    with pytest.raises(RecoveryError, match="worker/a: it needs code with state_version 2, and its class has 1") as no:
        replayed(new, world_of(Worker, logged=False))
    assert not isinstance(no.value, BrokenLog)


def test_a_migration_that_raises_for_all_does_not_fit():
    old = World(made=[Worker(name) for name in "abc"])
    for agent in old.hosts:
        do(old, ("count", "", 7), agent=agent)
    with pytest.raises(RecoveryError, match="euros"):
        replayed(old, World(made=[Raises(name) for name in "abc"]))


def test_turns_of_a_release_that_named_no_version_fit_only_the_version_of_their_process():
    old = world_of(Worker)
    do(old, ("count", "", 7))
    released = as_released(old, {"worker/a": 1})
    same = world_of(Worker, logged=False)
    replayed(released, same)
    assert fields(same)["count"] == 7
    with pytest.raises(RecoveryError, match="its turns need code with state_version 1, and its class has 2"):
        replayed(released, world_of(InCents, logged=False))


def test_turns_on_a_state_too_large_to_log_fit_only_their_own_version(monkeypatch):
    monkeypatch.setattr(logged_state, "LOGGED_STATE_BYTES_MAX", 3)
    old = world_of(Worker)
    same = world_of(Worker, logged=False)
    do(old, ("count", "", 7))
    replayed(old, same)
    assert fields(same)["count"] == 7
    with pytest.raises(RecoveryError, match="its turns need code with state_version 1"):
        replayed(old, world_of(InCents, logged=False))
