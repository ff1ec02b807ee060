"""Scripts of tokens in a small network: the assignment's expected snapshots exactly, and the rules under
other delays.
"""

from __future__ import annotations

from random import Random

import pytest

from protocol.snapshot.chandy_lamport import SnapshotMachine
from tests.conformance.cos418_runner import OTHERS, Cos418World, read_snap, recorded_draws
from tests.support.prerequisites import shared_path


def test_every_script_of_the_folder_is_a_case() -> None:
    folder = shared_path("vectors/cos418")
    assert {path.stem for path in folder.glob("*.events")} == set(OTHERS)
    assert {path.name for path in folder.glob("*.snap")} == {name for _, names in OTHERS.values() for name in names}


@pytest.mark.parametrize("case", OTHERS)
def test_each_expected_snapshot_is_reproduced_exactly(case: str) -> None:
    top, expected = OTHERS[case]
    world = Cos418World(top, recorded_draws(), machine=SnapshotMachine)
    assert world.run(f"{case}.events") == len(expected)
    for name in expected:
        snap = read_snap(name)
        assert world.snap(snap.id + 1) == snap


@pytest.mark.parametrize("case", ["ring", *OTHERS])
def test_snapshots_are_consistent_under_other_delays(case: str) -> None:
    """The assignment has one sequence of delays; other ones reach interleavings that its snapshots do not."""
    top = OTHERS[case][0] if case in OTHERS else f"{case}.top"
    for seed in range(60):
        world = Cos418World(top, Random(seed).choices(range(5), k=1000), machine=SnapshotMachine)
        snapshots = world.run(f"{case}.events")
        for epoch in range(1, snapshots + 1):
            assert world.violation(epoch) is None
            assert (world.states(epoch), world.in_flight(epoch)) == world.expected_cut(epoch)
            snap = world.snap(epoch)
            assert sum(snap.states.values()) + sum(map(sum, snap.channels.values())) == world.total
