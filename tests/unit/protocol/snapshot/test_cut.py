"""protocol.snapshot.cut: what is refused, and which violation is named first."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from protocol.epochs.manifest import IncomingCut, LocalSnapshot, OutgoingCut
from protocol.ids import ParticipantId
from protocol.snapshot.cut import Violation, check_channel, check_cut, violations
from tests.support.fakes.snapshot_world import World, channel

C = channel("a", "b")
OUT = OutgoingCut(target="b", sent=5, digest="b3:x")
IN = IncomingCut(source="a", received=2, closed_at=5, digest="b3:x", items=3, messages=3)


def good() -> tuple[World, dict[ParticipantId, LocalSnapshot]]:
    world = World({"a": 10, "b": 10, "c": 10}, [channel("a", "b"), channel("b", "a"), channel("c", "a")])
    world.send("a", "b", b"before", 1)
    world.deliver(C, amount=1)
    world.send("a", "b", b"in flight", 1)
    for name in "abc":
        world.start(name, 1)
    for c in world.channels:
        while world.queues[c]:
            world.deliver(c)
    return world, world.snapshots(1)


def changed(
    snapshots: dict[ParticipantId, LocalSnapshot], name: str, **fields: Any
) -> dict[ParticipantId, LocalSnapshot]:
    mine = ParticipantId(name)
    return {**snapshots, mine: msgspec.structs.replace(snapshots[mine], **fields)}


def test_good_cut_passes():
    world, snapshots = good()
    assert check_cut(world.topology, snapshots) is None
    assert list(violations(world.topology, snapshots)) == []


def test_good_channel_passes():
    assert check_channel(C, OUT, IN) is None


@pytest.mark.parametrize(
    ("outgoing", "incoming", "kind", "number"),
    [
        ({"sent": 1}, {}, "orphan", 2),
        ({"sent": 4}, {}, "orphan-in-channel", 5),
        ({"sent": 6}, {}, "lost", 6),
        ({}, {"items": 2, "messages": 2}, "lost", None),
        ({}, {"items": 4}, "duplicate", None),
        ({}, {"received": 4, "closed_at": 3, "items": 0, "messages": 0}, "counted-twice", 4),
        ({"digest": "b3:y"}, {}, "digest", None),
        ({"sent": -1}, {"received": -2}, "incomplete", None),
        ({}, {"messages": 4}, "incomplete", None),
    ],
)
def test_each_fault_of_a_channel_is_reported(outgoing: dict, incoming: dict, kind: str, number: int | None):
    found = check_channel(C, msgspec.structs.replace(OUT, **outgoing), msgspec.structs.replace(IN, **incoming))
    assert found is not None
    assert found.kind == kind
    assert found.number == number
    assert found.channel == C
    assert found.detail


def test_missing_ends_are_incomplete_and_say_whose():
    no_sender = check_channel(C, None, IN)
    no_receiver = check_channel(C, OUT, None)
    assert no_sender is not None
    assert no_receiver is not None
    assert no_sender.kind == "incomplete"
    assert no_receiver.kind == "incomplete"
    assert "a did not report" in no_sender.detail
    assert "b never closed it" in no_receiver.detail


def test_missing_participant_is_reported():
    world, snapshots = good()
    del snapshots[ParticipantId("b")]
    found = check_cut(world.topology, snapshots)
    assert found == Violation(kind="incomplete", participant=ParticipantId("b"), detail="no report")
    assert [str(violation).split(" (")[0] for violation in violations(world.topology, snapshots)] == [
        "incomplete at participant b: no report",
        "incomplete at a->b",
        "incomplete at b->a",
    ]


def test_a_report_from_a_non_member_is_foreign():
    world, snapshots = good()
    snapshots[ParticipantId("z")] = snapshots[ParticipantId("a")]
    found = check_cut(world.topology, snapshots)
    assert found is not None
    assert found.kind == "foreign"
    assert found.participant == "z"


@pytest.mark.parametrize(
    "fields",
    [
        {"participant": "c"},
        {"session": 7},
        {"topology": 2},
        {"cluster": "other"},
        {"epoch": 2},
        {"incarnation": 2},
    ],
)
def test_report_of_another_cut_is_foreign(fields: dict[str, Any]):
    world, snapshots = good()
    found = check_cut(world.topology, changed(snapshots, "b", **fields))
    assert found is not None
    assert found.kind == "foreign"
    assert found.participant == "b"
    assert str(next(iter(fields.values()))) in found.detail


@pytest.mark.parametrize(
    "fields",
    [
        {"outgoing": (OutgoingCut(target="c", sent=0, digest=""),)},
        {"incoming": (IncomingCut(source="c", received=0, closed_at=0, digest="", items=0, messages=0),)},
        {"outgoing": (OutgoingCut(target="b", sent=0, digest=""),)},
        {"outgoing": (OutgoingCut(target="a", sent=1, digest=""),) * 2},
    ],
    ids=["to a participant without channel", "from one", "to itself", "twice"],
)
def test_channel_that_does_not_exist_is_foreign(fields: dict[str, Any]):
    world, snapshots = good()
    found = check_cut(world.topology, changed(snapshots, "b", **fields))
    assert found is not None
    assert found.kind == "foreign"
    assert found.participant == "b"
    assert found.channel is not None


def test_channel_that_is_missing_from_a_report_is_incomplete():
    world, snapshots = good()
    for fields in ({"outgoing": ()}, {"incoming": ()}):
        found = check_cut(world.topology, changed(snapshots, "b", **fields))
        assert found is not None
        assert found.kind == "incomplete"
        assert found.channel is not None


def test_first_violation_is_the_same_whatever_order_the_reports_came_in():
    world, snapshots = good()
    bad = changed(changed(snapshots, "a", outgoing=()), "b", session=7, outgoing=())
    forwards = dict(sorted(bad.items()))
    backwards = dict(sorted(bad.items(), reverse=True))
    assert check_cut(world.topology, forwards) == check_cut(world.topology, backwards)
    assert [v.kind for v in violations(world.topology, bad)] == ["foreign", "incomplete", "incomplete"]


def test_violation_reads_as_a_sentence():
    text = str(check_channel(C, msgspec.structs.replace(OUT, sent=1), IN))
    assert text == "orphan at a->b (sent 1, received 2, item 2): received before the cut, sent after it"
    assert str(Violation(kind="incomplete", participant=ParticipantId("p"), detail="no report")) == (
        "incomplete at participant p: no report"
    )
