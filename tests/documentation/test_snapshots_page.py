"""docs/design/snapshots.md: its diagram runs on the real state machine, and its tables agree with the code."""

import re
from pathlib import Path
from typing import get_args

import pytest
from msgspec.structs import replace

from protocol.limits import CONCURRENT_EPOCHS_MAX, MIB, RECORDING_BYTES_MAX
from protocol.snapshot.cut import Kind, check_cut
from tests.support.fakes.snapshot_world import World, channel

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/design/snapshots.md").read_text(encoding="utf-8")
EPOCH = 1
PEER = {"a": "b", "b": "a"}
EXAMPLES = dict(re.findall(r"(?m)^\| `([a-z-]+)` \|.*\|(.*)\|$", PAGE))
"""The last column of the table of violations, by kind."""


def play_note(world, name, text):
    if text.startswith("StartEpoch"):
        world.start(name, EPOCH)
    assert world.log[-1] == ("record", name, EPOCH)
    assert text.endswith(f"records ${world.processes[name].cuts[EPOCH].state}")


def play_send(world, name, number, content):
    if content != "marker":  # the state machine has sent that itself
        world.send(name, PEER[name], content.encode(), int(content.removeprefix("$")))
    assert world.queues[channel(name, PEER[name])][-1].first_seq == number


def play_arrival(world, name, number, content):
    incoming = channel(PEER[name], name)
    assert world.queues[incoming][0].first_seq == number
    if content == "marker":
        assert world.deliver(incoming) == ("marker", EPOCH)
    else:
        assert world.deliver(incoming, amount=int(content.removeprefix("$"))) == ("message", content.encode())


@pytest.fixture
def world():
    """Two participants that have done what the diagram shows, line by line."""
    world = World({"a": 100, "b": 100}, [channel("a", "b"), channel("b", "a")])
    diagram = PAGE.partition("  participant b\n")[2].partition("```")[0]
    for line in diagram.splitlines():
        if note := re.fullmatch(r"  Note over (\w): (.*)", line):
            play_note(world, *note.groups())
            continue
        source, target, number, content = re.fullmatch(r"  (\w+)-+>>(\w+): item (\d+), (.*)", line).groups()
        if target == "net":
            play_send(world, source, int(number), content)
        else:
            play_arrival(world, target, int(number), content)
    return world


def test_worked_cut_is_consistent_and_has_the_stated_sum(world):
    assert world.complete(EPOCH)
    assert world.violation(EPOCH) is None
    in_flight = [int(amount[1:]) for amounts in world.in_flight(EPOCH).values() for amount in amounts]
    terms = [*world.states(EPOCH).values(), *in_flight]
    assert f"{' + '.join(map(str, terms))} = {world.total} dollars" in PAGE


@pytest.mark.parametrize(("source", "target"), PEER.items())
def test_table_of_channels_has_what_the_participants_report(world, source, target):
    snapshots = world.snapshots(EPOCH)
    (outgoing,) = snapshots[source].outgoing
    (incoming,) = snapshots[target].incoming
    in_flight = b", ".join(world.in_flight(EPOCH)[channel(source, target)]).decode() or "nothing"
    counts = f"{outgoing.sent} | {incoming.received} | {incoming.closed_at} | {incoming.items}"
    assert f"| {source} → {target} | {counts} | {in_flight} |" in PAGE


def test_every_kind_of_violation_is_listed():
    assert tuple(EXAMPLES) == get_args(Kind)


@pytest.mark.parametrize("kind", [kind for kind in get_args(Kind) if kind != "order"])
def test_each_example_causes_its_violation(world, kind):
    snapshots = world.snapshots(EPOCH)
    (incoming,) = snapshots["a"].incoming
    for field, text in re.findall(r"`(\w+)=(.+?)`", EXAMPLES[kind]):
        incoming = replace(incoming, **{field: text if text.isalpha() else int(text)})
    # A report with more messages than items would be refused for that alone.
    incoming = replace(incoming, messages=incoming.items)
    snapshots["a"] = replace(snapshots["a"], incoming=(incoming,))
    assert check_cut(world.topology, snapshots).kind == kind


def test_items_in_the_wrong_order_are_refused_by_their_digest(world):
    closed = world.processes["a"].cuts[EPOCH].closed
    recorded = closed[channel("b", "a")]
    closed[channel("b", "a")] = replace(recorded, items=recorded.items[::-1])
    assert world.violation(EPOCH).kind == "digest"


@pytest.mark.parametrize("model", ["cut.pml", "idle.pml"])
def test_listed_invariants_are_those_that_the_model_asserts(model):
    (row,) = (line for line in PAGE.splitlines() if model in line)
    asserted = re.findall(r"HOLDS\(([IL]\d+),", (ROOT / "tests/model" / model).read_text(encoding="utf-8"))
    assert set(re.findall(r"\b[IL]\d+\b", row)) == set(asserted)


def test_stated_limits_are_those_of_the_code():
    assert f"{RECORDING_BYTES_MAX // MIB} MiB by default" in PAGE
    assert f"and up to {CONCURRENT_EPOCHS_MAX}." in PAGE
