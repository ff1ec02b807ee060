"""An epoch's states and waiting messages, decoded with code that has changed: what a check of a restore says."""

from __future__ import annotations

import asyncio
import dataclasses

from participant import Agent, Context, handler, keyed, value
from participant.agents.messaging.messages import MessageRegistry
from participant.runtime.cluster.operators.state_check import check_states
from participant.testing import Cluster
from protocol.epochs.digests import manifest_key
from protocol.epochs.documents import decode_manifest
from protocol.ids import Epoch
from protocol.keys import ClusterKeys
from protocol.limits import MIB
from protocol.offline.reader import EpochReader
from protocol.restore.plan import AgentCode, restore_plan, saved_agents
from protocol.shards import Shards
from tests.support.waiting import until


@dataclasses.dataclass(frozen=True)
class Bought:
    item: str
    cents: int


class Buyer(Agent, kind="buyer"):
    last = value(Bought | None, default=None)
    all = keyed(str, Bought)

    @handler
    def on_bought(self, ctx: Context, bought: Bought) -> None:
        self.last = self.all[bought.item] = bought
        ctx.after(1000, bought)


Bought2 = dataclasses.make_dataclass("Bought", [("item", str), ("cents", str)], frozen=True)


class Changed(Agent, kind="buyer"):
    last = value(Bought2 | None, default=None)
    all = keyed(str, Bought2)


async def test_the_restore_plan_refuses_state_that_the_code_cannot_load():
    async with Cluster(Buyer("a"), Buyer("b")) as cluster:
        await cluster.send("buyer/a", Bought("tea", 5))
        await cluster.idle()
        epoch = await cluster.epoch()
        given = {"store": cluster.store, "keys": ClusterKeys.from_secret(bytes(range(32))), "allow_cloudpickle": False}
        agents = ("buyer/a", "buyer/b")

        same = check_states(epoch.number, agents, {"buyer": Buyer}, registry=MessageRegistry([Bought]), **given)
        assert same.states == ()
        assert same.messages == ()
        assert same.notes == ()

        found = check_states(epoch.number, agents, {"buyer": Changed}, registry=MessageRegistry([Bought2]), **given)
        ((agent, why),) = found.states
        assert agent == "buyer/a"
        assert "does not fit its declared type" in why
        assert [agent for agent, _ in found.messages] == ["buyer/a"]

        key = manifest_key(Epoch(epoch.number))
        manifest = decode_manifest(cluster.store.get(key, size_max=MIB))
        saved = saved_agents(EpochReader(cluster.store, manifest))
        plan = restore_plan(
            manifest, saved, [AgentCode(kind="buyer")], unfit=dict(found.states), undecodable=dict(found.messages)
        )
        assert {line.agent: line.fate for line in plan.agents} == {"buyer/a": "refused", "buyer/b": "matched"}
        assert plan.problems() == (f"buyer/a: {why}",)
        assert "cannot be decoded" in plan.agents[0].unhandled[0]


async def never_returns() -> None:
    await asyncio.Event().wait()


class Busy(Agent, kind="busy", state_version=2):
    @handler
    async def on_bought(self, ctx: Context, bought: Bought) -> None:
        await ctx.step(never_returns, repeatable=True)


async def test_the_restore_plan_covers_agents_that_exist_only_in_the_backlog():
    names = {f"busy/{number}" for number in range(20)}
    async with Cluster(hosts=[Busy], max_steps=2) as cluster:
        for name in sorted(names):
            await cluster.send(name, Bought("tea", 5))
        await until(lambda: cluster.participant_of("busy/0").statistics()["backlog_messages"])
        epoch = await cluster.epoch()
        reader = EpochReader.open(cluster.store, epoch.number)
        assert set(reader.agents()) < names

        unhosted = restore_plan(reader.manifest, saved_agents(reader, messages=False), [], here={})
        assert {line.agent for line in unhosted.of("unclaimed")} == names

        without_handler = AgentCode(kind="busy", state_version=2, messages=())
        plan = restore_plan(reader.manifest, saved_agents(reader), [without_handler])
        assert {line.agent for line in plan.of("matched") if line.unhandled} == names

        found = check_states(
            epoch.number,
            (),
            {"busy": Busy},
            store=cluster.store,
            keys=ClusterKeys.from_secret(bytes(range(32))),
            registry=MessageRegistry([Bought2]),
            allow_cloudpickle=False,
            shards=Shards.all_of(["busy"]),
        )
        assert {agent for agent, _ in found.messages} == names
