"""What arrives at one participant, item by item, and what its epochs hold: our cases, and those of Apache Flink's
tests.

A case has `inputs`, the number of channels that lead to the participant, and `ops`, where a number is a channel:

- ``["data", channel]``: a message arrives; its place in `ops` is its name.
- ``["marker", channel, epoch]``
- ``["close", channel]``: the channel has ended permanently.
- ``["cancel", channel, epoch]``: this epoch, and each older one that is still open, is given up.
"""

from __future__ import annotations

from typing import Any

import pytest

from protocol.channels.items import KIND_MESSAGE, encode_message_item, message_payload
from protocol.ids import Epoch, ParticipantId
from protocol.snapshot.chandy_lamport import (
    ChannelClosed,
    ChannelEnded,
    EpochAborted,
    EpochDropped,
    ItemsReceived,
    LocalPartComplete,
    MarkerReceived,
    SnapshotMachine,
    TopologySet,
)
from tests.support.fakes.snapshot_world import NOW, channel
from tests.support.prerequisites import others_cases


def held(*places: int) -> dict[str, Any]:
    return {"status": "complete", "in_flight": list(places)}


GIVEN_UP = {"status": "aborted"}
OURS: list[dict[str, Any]] = [
    {
        "name": "one-message-in-two-epochs",
        "inputs": 2,
        "ops": [
            ["data", 1], ["marker", 0, 1], ["data", 1], ["marker", 0, 2], ["data", 1], ["data", 0],
            ["marker", 1, 1], ["data", 1], ["marker", 1, 2], ["data", 1],
        ],
        "expected": {"1": held(2, 4), "2": held(4, 7)},
    },
    {
        "name": "one-end-stands-for-two-markers",
        "inputs": 3,
        "ops": [
            ["marker", 0, 1], ["data", 1], ["marker", 0, 2], ["data", 1], ["close", 1], ["data", 2], ["marker", 2, 1],
            ["data", 2], ["marker", 2, 2], ["data", 0], ["marker", 2, 3], ["data", 0], ["marker", 0, 3],
        ],
        "expected": {"1": held(1, 3, 5), "2": held(3, 5, 7), "3": held(11)},
    },
    {
        "name": "all-end-before-any-marker-but-one",
        "inputs": 3,
        "ops": [["data", 2], ["close", 2], ["close", 0], ["data", 1], ["marker", 1, 4], ["data", 1], ["close", 1]],
        "expected": {"4": held()},
    },
    {
        "name": "late-marker-of-an-epoch-that-was-given-up",
        "inputs": 2,
        "ops": [
            ["marker", 0, 1], ["data", 1], ["marker", 0, 2], ["data", 1], ["cancel", 0, 1], ["data", 1],
            ["marker", 1, 1], ["data", 1], ["marker", 1, 2],
        ],
        "expected": {"1": GIVEN_UP, "2": held(3, 5, 7)},
    },
    {
        "name": "older-epochs-are-given-up-with-a-newer-one",
        "inputs": 2,
        "ops": [
            ["marker", 1, 1], ["marker", 1, 2], ["data", 0], ["cancel", 1, 3], ["marker", 0, 1], ["marker", 0, 2],
            ["marker", 0, 3], ["marker", 0, 4], ["data", 1], ["marker", 1, 4],
        ],
        "expected": {"1": GIVEN_UP, "2": GIVEN_UP, "3": GIVEN_UP, "4": held(8)},
    },
]  # fmt: skip
OTHERS = others_cases("vectors/flink-unaligned/cases.json")


@pytest.mark.parametrize("case", [*OURS, *OTHERS], ids=lambda case: case["name"])
def test_each_epoch_holds_what_the_case_expects(case: dict[str, Any]) -> None:
    inputs = [channel(f"input-{index}", "operator") for index in range(case["inputs"])]
    machine = SnapshotMachine(ParticipantId("operator"))
    machine.step(TopologySet(incoming=tuple(inputs), outgoing=()), NOW)
    last = dict.fromkeys(inputs, 0)
    closed: dict[int, list[ChannelClosed]] = {}
    status: dict[int, str] = {}
    for place, op in enumerate(case["ops"]):
        c = inputs[op[1]]
        match op[0]:
            case "data":
                last[c] += 1
                item = encode_message_item(str(place).encode())
                effects = machine.step(ItemsReceived(channel=c, first=last[c], items=[item]), NOW)
            case "marker":
                last[c] += 1
                effects = machine.step(MarkerReceived(channel=c, epoch=Epoch(op[2]), number=last[c]), NOW)
            case "close":
                last[c] += 1
                effects = machine.step(ChannelEnded(channel=c, number=last[c]), NOW)
            case "cancel":
                effects = machine.step(EpochAborted(epoch=Epoch(op[2]), ended_through=op[2]), NOW)
                status.setdefault(op[2], "aborted")
            case _:
                raise AssertionError(f"an operation that nobody wrote a rule for: {op}")
        for effect in effects:
            if isinstance(effect, ChannelClosed):
                closed.setdefault(effect.epoch, []).append(effect)
            elif isinstance(effect, LocalPartComplete):
                status[effect.epoch] = "complete"
            elif isinstance(effect, EpochDropped):
                status[effect.epoch] = "aborted"
                closed.pop(effect.epoch, None)
    assert status == {int(text): expected["status"] for text, expected in case["expected"].items()}
    for text, expected in case["expected"].items():
        if expected["status"] == "complete":
            parts = closed[int(text)]
            assert sorted(part.channel for part in parts) == sorted(inputs)
            recorded = [
                [int(message_payload(item)) for item in part.items if item[0] == KIND_MESSAGE] for part in parts
            ]
            assert all(positions == sorted(positions) for positions in recorded)
            assert sorted(position for positions in recorded for position in positions) == expected["in_flight"]
    assert not machine.open_epochs
    assert not machine.recording
