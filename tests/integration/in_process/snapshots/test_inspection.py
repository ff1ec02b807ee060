"""What a participant tells of itself before a restore: its code, and what reached the world after an epoch."""

from __future__ import annotations

from typing import Any

import msgspec

from participant import Agent, Context, handler, value
from participant.runtime.cluster.operators.restore_check import inspect
from participant.sinks import MemorySink
from participant.testing import Cluster
from protocol.control.messages import Inspect, Inspected


class Buy(msgspec.Struct, frozen=True):
    cents: int


async def charge(cents: int) -> str:
    return f"receipt {cents}"


class Buyer(Agent, kind="buyer", state_version=2, renamed_from=("shopper",)):
    spent = value(int, default=0)

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> None:
        receipt = await ctx.step(charge, buy.cents)
        self.spent += buy.cents
        ctx.emit("receipts", receipt)


class Other(Agent, kind="other"):
    pass


async def asked(cluster: Cluster, epoch: int, **changes: Any) -> Inspected:
    participant = cluster.participant_of("buyer/main")
    given = {
        "agents": participant.agents,
        "factories": participant._program.factories,
        "sinks": participant._driver.sinks,
        "steps": participant._driver.steps,
        **changes,
    }
    return await inspect(Inspect(session=1, request=7, epoch=epoch), **given)


async def test_outputs_and_effects_of_turns_that_an_epoch_does_not_hold_are_listed_and_others_are_not() -> None:
    """Two purchases are each followed by an epoch.

    The check of a restore must list exactly the charges and receipts that came after its epoch, since it cannot undo
    them.
    """
    async with Cluster(Buyer("main"), sinks=[MemorySink("receipts")]) as cluster:
        await cluster.send("buyer/main", Buy(1))
        await cluster.idle()
        first = await cluster.epoch()
        await cluster.idle()
        await cluster.send("buyer/main", Buy(2))
        await cluster.idle()
        second = await cluster.epoch()
        await cluster.idle()
        answer = await asked(cluster, first.number)
        assert answer.session == 1
        assert answer.request == 7
        assert answer.outputs_count == 1
        assert answer.effects_count == 1
        assert [(output.place, output.agent) for output in answer.outputs] == [("receipts", "buyer/main")]
        assert "done" in answer.effects[0].detail
        assert "charge" in answer.effects[0].place
        answer = await asked(cluster, second.number)
        assert answer.outputs_count == 0
        assert answer.effects_count == 0
        answer = await asked(cluster, 0)
        assert answer.outputs_count == 2
        assert answer.effects_count == 2


def made(name: str) -> Agent:
    return Other(name)


async def test_code_is_reported_once_per_class_also_of_kinds_that_can_be_taken_from_others() -> None:
    async with Cluster(Buyer("main"), sinks=[MemorySink("receipts")]) as cluster:
        answer = await asked(cluster, 0, factories={"buyer": Buyer, "other": Other, "made": made})
        assert [code.kind for code in answer.codes] == ["buyer", "other"]
        buyer = answer.codes[0]
        assert buyer.state_version == 2
        assert buyer.renamed_from == ("shopper",)
        assert buyer.fields == (("spent", "value", "msgpack"),)
        assert answer.notes == ("agents of kind made are made by a function; their class is not known in advance",)


class Mute(MemorySink):
    outputs_after = None  # type: ignore[assignment]


class Broken(MemorySink):
    async def outputs_after(self, epoch: int) -> list[tuple[str, str, int]]:
        raise OSError("the disk is gone")


async def test_sink_that_cannot_list_outputs_is_reported_and_blocks_nothing() -> None:
    async with Cluster(Buyer("main"), sinks=[MemorySink("receipts")]) as cluster:
        answer = await asked(cluster, 0, sinks=[Mute("mute"), Broken("broken")], steps=None)
        assert answer.outputs_count is None
        assert answer.effects_count is None
        assert answer.notes == (
            "sink mute cannot list the outputs that it accepted after an epoch",
            "sink broken failed to list its outputs: the disk is gone",
        )
