"""Agents' names that are users' text, in the ledger's small ASCII commands."""

import json

from coordinator.cli.arguments.parameter_types import RENAME
from coordinator.ledger import Ledger, RegisterCommand, encode_command, parse_result
from tests.support.fakes.coordinator_world import LEASE_S, RECOVERING, World
from tests.unit.coordinator.leader.leader_scenarios import commit, recovered


def long_ids(count):
    return tuple(f'worker/{"😀" * 60}"\\{number:03}' for number in range(count))


def begun():
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    return world


def with_lost(agents, **other):
    world = begun()
    world.add("a", **other)
    world.add("b", agents=agents)
    world.run(until=world.ready)
    commit(world, 1)
    world.kill_participant("b")
    return world


def test_names_that_grow_when_escaped_are_registered_and_taken_over_in_parts():
    world = with_lost(long_ids(200), kinds=("worker",))
    world.run(until=recovered(world, 2), limit=20)
    assert world.participants["a"].placed == ("worker/a", *long_ids(200))
    copy = Ledger(world.ledger.state.cluster)
    copy.load(world.ledger.dump())
    assert copy.dump() == world.ledger.dump()


def test_a_restore_whose_names_fit_no_command_is_refused():
    world = with_lost(long_ids(60))
    world.run(LEASE_S + 1)
    request = world.restore(1, allow_unclaimed=True)
    world.run(1)
    assert "do it in parts" in world.answers[request]["sentence"]


def test_only_a_command_with_such_a_name_has_a_version_at_which_older_replicas_stop():
    def entry(agent):
        command = RegisterCommand(id=("c", 1), term=1, participant="a", boot_id="b", agents=(agent,))
        return json.loads(encode_command(command, at=1))

    assert entry("worker/ann")["v"] == 1
    assert entry("worker/Ann")["v"] == 3
    assert parse_result(Ledger("c").apply(json.dumps({**entry("worker/Ann"), "v": 1})))["code"] == "malformed"


def test_both_names_of_a_rename_may_hold_an_equals_sign():
    assert RENAME.convert("user/YQ===person/cn=ann", None, None) == ("user/YQ==", "person/cn=ann")
