"""Runs executions with known snapshots on the project's machines.

A case is one execution: `processes` with the amounts they begin with, one-way FIFO `channels`, and `ops`, one after the
other:

- ``["send", from, to, id, amount]``: a message is put on a channel; its amount leaves the sender.
- ``["start", process, snapshot]``: a process records itself for a snapshot and puts a marker on each channel that leads
  away.
- ``["deliver", from, to, "app", id]``: the head of a channel arrives, which must be this message.
- ``["deliver", from, to, "marker", snapshot]``: likewise, which must be this marker. The machines make the markers.

`expected` has for each snapshot the operation after which it is complete and not before, the recorded `states`, and the
messages of each channel in order. States may be labels in place of amounts; an operation then ends with who has a new
one.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.support.fakes.snapshot_world import World, channel
from tests.support.prerequisites import others_cases

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.snapshot.chandy_lamport import SnapshotMachine

OURS: list[dict[str, Any]] = json.loads((Path(__file__).parent / "cases" / "overlapping_epochs.json").read_text())
"""Several epochs that record one channel at the same time: no case by others has that."""
OTHERS = [*others_cases("vectors/schedules/single.json"), *others_cases("vectors/schedules/others.json")]
"""One snapshot each: runs of a simulator, the example of a machine-checked proof, and a graph that is not symmetric."""


def run(case: dict[str, Any], machine: Callable[..., SnapshotMachine], world_type: type[World] = World) -> World:
    """Apply the operations one by one; everything that the case states is asserted.

    Raises:
        AssertionError: The machines do not do what the case says: an item is not the next, an epoch completes too
        early,
            late or never, or holds something else.
    """
    numeric = isinstance(case["processes"], dict)
    names = list(case["processes"])
    world = world_type(
        dict(case["processes"]) if numeric else dict.fromkeys(names, 0),
        [channel(*pair) for pair in case["channels"]],
        machine=machine,
    )
    labels = dict(case.get("initial") or {})
    recorded: dict[tuple[str, int], str | None] = {}
    amounts: dict[str, int] = {}
    complete_after: dict[int, int] = {}
    for place, op in enumerate(case["ops"], start=1):
        log_length = len(world.log)
        match op:
            case ["start", name, snapshot]:
                world.start(name, snapshot + 1)
            case ["send", source, target, message, *rest]:
                amounts[message] = rest[0] if rest and isinstance(rest[0], int) else 0
                world.send(source, target, message.encode(), amounts[message])
                labels.update(rest[0] if rest and isinstance(rest[0], dict) else {})
            case ["deliver", source, target, "app", message, *rest]:
                what = world.deliver(channel(source, target), amount=amounts[message])
                assert what == ("message", message.encode()), f"operation {place}: {what}"
                labels.update(rest[0] if rest else {})
            case ["deliver", source, target, "marker", snapshot]:
                what = world.deliver(channel(source, target))
                assert what == ("marker", snapshot + 1), f"operation {place}: {what}"
            case _:
                raise AssertionError(f"an operation that nobody wrote a rule for: {op}")
        for entry in world.log[log_length:]:
            if entry[0] == "record":
                recorded[entry[1], entry[2]] = labels.get(entry[1])
        for snapshot in map(int, case["expected"]):
            if snapshot not in complete_after and world.complete(snapshot + 1):
                complete_after[snapshot] = place
    for text, expected in case["expected"].items():
        snapshot = int(text)
        epoch = int(text) + 1
        assert complete_after.get(snapshot) == expected["complete_after_op"]
        if expected["states"] is not None:
            states = world.states(epoch) if numeric else {name: recorded[name, epoch] for name in names}
            assert states == expected["states"]
        held = {str(c): [payload.decode() for payload in items] for c, items in world.in_flight(epoch).items()}
        assert held == {
            name: [entry[0] if isinstance(entry, list) else entry for entry in items]
            for name, items in expected["channels"].items()
        }
    return world
