"""Draining and rebalancing under faults, and the continuous policy on measured turns."""

import asyncio
from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from coordinator.leader.events import PolicyChanged
from participant import Agent, Context, handler
from simulations.faults.skew import generate_skew
from simulations.run import run
from simulations.workloads import catalog
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.customers import Once
from simulations.world.event_queue import SECOND

pytestmark = pytest.mark.simulation


@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("seed", range(2))
def test_shards_go_where_the_operator_wants_them(seed):
    outcome = run(generate_skew(seed))
    assert outcome.ok, outcome.text


class Poller(Agent, kind="poller"):
    @handler
    async def on_once(self, ctx: Context, once: Once) -> None:
        await asyncio.sleep(Random(bytes(ctx.message_id)).uniform(0.8, 1.2))
        ctx.after(29, once)


class OneBusyHost(WorkloadWithoutTotal):
    """Starts half of the agents at one host, and turns the policy on."""

    messages = (Once,)
    hosted = (Poller,)
    has_external_effects = True
    brief = True

    def agents(self, participant):
        return []

    def take(self, agent):
        return Poller(agent.partition("/")[2])

    def check_liveness(self, cluster):
        def placement_after(seconds):
            cluster.world.run(cluster.world.now + seconds * SECOND)
            return {name: process.truth.shards for name, process in cluster.processes.items()}

        def skew(placement):
            counts = Counter(name for name, shards in placement.items() for agent in agents if agent in shards)
            return max(counts.values()) * len(placement) / len(agents)

        before = placement_after(10)
        agents = []
        for name, process in cluster.processes.items():
            own = [agent for number in range(1000) if (agent := f"poller/{number}") in before[name]]
            for agent in own[: 6 if agents else 6 * (len(before) - 1)]:
                agents.append(agent)
                process.enter(lambda: process.run(process.submit(agent, Once(""), agent), name="input"))  # noqa: B023
        leader = cluster.log.leader
        policy = replace(leader.ledger.policy, rebalance="auto", interval_ns=300 * SECOND)
        leader.enter(leader.feed, PolicyChanged(request="rebalance", policy=policy))
        after = placement_after(260)
        version = leader.ledger.state.topology.version
        print(f"the busiest host against the mean: {skew(before):.2f} before, {skew(after):.2f} after")
        assert skew(after) <= 1.25 < skew(before)
        assert placement_after(600) == after
        assert leader.ledger.state.topology.version == version


@pytest.mark.thorough
def test_the_policy_relieves_one_of_eight_hosts_and_then_moves_nothing(monkeypatch):
    monkeypatch.setitem(catalog._KINDS, "skew", OneBusyHost)
    spec = generate_skew(0)
    spec.faults.clear()
    spec.options.nodes = 8
    spec.options.lease_ns = 15 * SECOND
    outcome = run(spec)
    assert outcome.ok, outcome.text
