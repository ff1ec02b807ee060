"""An epoch that was taken on six hosts is restored on two, and then on twelve (D12).

A twin freezes inside a charge (A8).
"""

import asyncio
import signal

import msgspec
import pytest

from simulations.processes.demo import bank, charges, summary
from simulations.processes.demo.cluster import LocalCluster
from simulations.processes.demo.process import EXIT_ENDED
from simulations.processes.demo.recovery import recovery_of
from tests.e2e.programs.process import OddSpec
from tests.e2e.real_cluster import cleancut, real_cluster
from tests.e2e.recovery.recovery_rig import kill, recovered
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)

AUTO = {"recovery": "auto", "takeover_after_ms": 0, "max_rollbacks": 0}


@pytest.mark.thorough
async def test_a_snapshot_of_six_hosts_restores_on_two_and_on_twelve(tmp_path):
    """In-flight messages come once, in order per original channel: every sum holds, and every cut verifies offline."""
    async with real_cluster(tmp_path, participants=6, policy=AUTO, takes=True, busy=True) as cluster:
        record = await cluster.commit_one()
        while not record["in_flight"]:
            record = await cluster.commit_one()
        six = hosts_of(cluster, record["epoch"])
        assert len(six) == 6

        await asyncio.gather(*(kill(cluster, name) for name in cluster.specs))
        two = await others_start(cluster, "few", 2)
        last = await recovered(cluster, 2)
        assert last["epoch"] == record["epoch"], "and its messages in flight"
        assert last["members_count"] == 2
        record = await cluster.commit_one()
        assert sorted(record["members"]) == ["few-1", "few-2"]
        placed = hosts_of(cluster, record["epoch"])
        assert everybody(placed) == everybody(six)
        assert sorted(len(agents) for agents in placed.values()) == [7, 8], "fair shares"
        while not record["in_flight"]:
            record = await cluster.commit_one()

        for child in two:
            child.kill()
            await child.wait()
        await others_start(cluster, "many", 12)
        last = await recovered(cluster, 3)
        assert last["epoch"] == record["epoch"]
        assert last["members_count"] == 12
        record = await cluster.commit_one()
        assert len(record["members"]) == 12
        again = hosts_of(cluster, record["epoch"])
        assert everybody(again) == everybody(six)
        assert sorted(len(agents) for agents in again.values()) == [1] * 9 + [2] * 3, "fair shares"
        await cluster.check_invariants()


def hosts_of(cluster, epoch):
    """Participant -> its agents, as the manifest has them."""
    manifest = summary.read_manifest(cluster.open_store(), epoch)
    return {member.participant: list(member.agents) for member in manifest.members}


def everybody(placed):
    """All agents."""
    return sorted(agent for agents in placed.values() for agent in agents)


async def others_start(cluster, prefix, count):
    """Hosts that nobody knew take over what the lost ones had, once all of them are there."""
    await cluster.call("PUT", "/v1/policy", {"takeover_after_ms": 0})
    first = next(iter(cluster.specs.values()))
    names = [f"{prefix}-{index + 1}" for index in range(count)]
    specs = [msgspec.structs.replace(first, id=name, agents=(), odd=(), takes=True) for name in names]
    started = await asyncio.gather(*(cluster.start_without_waiting(spec) for spec in specs))

    async def there():
        known = (await cluster.call("GET", "/v1/participants?fresh=1"))["participants"]
        return {row["id"] for row in known if row["state"] in {"joining", "member"}} >= set(names)

    await until(there, f"{count} spares have registered", 90)
    await cluster.call("PUT", "/v1/policy", {"takeover_after_ms": 200})
    return started


HELD = pytest.mark.parametrize("held", [True, False], ids=["held by an epoch", "held by none"])
LATE = "notebook/late"


@pytest.mark.thorough
@HELD
async def test_a_returning_host_keeps_its_adopted_agents_without_delay(tmp_path, held):
    """Its own program does not name the agent, and no other host takes agents over, so a wait would last for ever."""
    async with real_cluster(tmp_path, policy=AUTO, takes=True) as cluster:
        await a_newcomer_gives_its_agent_to(cluster, "bank-3", held=held)
        await kill(cluster, "bank-3")
        await cluster.join("bank-3")
        await recovered(cluster, 3)
        placed = hosts_of(cluster, (await cluster.commit_one())["epoch"])
        assert LATE in placed["bank-3"]
        assert placed["late"] == []
        await cluster.check_invariants()


@pytest.mark.thorough
@HELD
async def test_an_agent_returns_to_its_original_host_if_its_adopter_is_lost(tmp_path, held):
    """If no epoch holds the agent, the rollback goes back to before it began, and it begins at home."""
    async with real_cluster(tmp_path, policy={**AUTO, "takeover_after_ms": 500}, takes=True) as cluster:
        await a_newcomer_gives_its_agent_to(cluster, "bank-3", held=held)
        cluster.participants["bank-3"].ended_on_purpose = True
        await kill(cluster, "bank-3")
        await recovered(cluster, 3)
        placed = hosts_of(cluster, (await cluster.commit_one())["epoch"])
        assert LATE in placed["late"]
        assert sorted(placed) == ["bank-1", "bank-2", "late"]
        await cluster.check_invariants()


async def a_newcomer_gives_its_agent_to(cluster, name, *, held):
    """The newcomer joins after epoch 1. `agent move` takes another epoch first; a restore of epoch 1 does not."""
    assert (await cluster.commit_one())["epoch"] == 1
    first = next(iter(cluster.specs.values()))
    late = msgspec.structs.replace(first, id="late", agents=(), odd=(("notebook", "late"),), takes=False)
    await cluster.start_participant(late, module="tests.e2e.programs.process")
    if held:
        code, document, _ = await cleancut("agent", "move", LATE, name, "--dir", str(cluster.folder))
        assert code == 0, document
    else:
        await cluster.call("POST", "/v1/epochs/1/restore", {"moves": {LATE: name}, "wait": True})
    await recovered(cluster, 2)


@pytest.mark.thorough
async def test_the_adopting_host_resolves_the_charges_of_a_lost_host(tmp_path):
    """It is killed inside a charge, after others since the epoch.

    Nobody can read the effect ledger on its disk any more.
    """
    cluster = LocalCluster(tmp_path, coordinator_count=1)
    await asyncio.to_thread(cluster.prepare, {"kind": "manual", "pause_ms": 0})
    outside = await charges.start_bank(tmp_path)
    try:
        await cluster.start_coordinators()
        specs = [
            OddSpec(**msgspec.structs.asdict(spec) | {"takes": True})
            for spec in bank.make_specs(cluster, outside.url, participants=3, transport="websocket")
        ]
        await asyncio.gather(*(cluster.start_participant(spec, module="tests.e2e.programs.process") for spec in specs))
        await cluster.call("PUT", "/v1/policy", {**bank.POLICY, "interval_ms": 2_000, "takeover_after_ms": 500})
        await outside.wait_charge()
        cashier = next(spec for spec in specs if ("cashier", "main") in spec.agents)
        killed = cluster.participants[cashier.id]
        killed.ended_on_purpose = True
        for _ in range(3):
            charge = await outside.wait_charge()
        killed.kill()
        await killed.wait()

        async def taken():
            found = await recovery_of(cluster)
            return found and found["state"] == "running" and found["incarnation"] == 2 and found["last"]

        last = await until(taken, "incarnation 2 runs without it")
        assert last["members_count"] == 2
        await outside.wait_charge()
        await bank.last_epoch(cluster)
        result = bank.Result(participants=3)
        await bank.verify(cluster, outside, result)
        assert result.problems == []
        assert [bank_charge.order for bank_charge in outside.charges()].count(charge.order) == 1
        assert result.charges_duplicated == 0
        assert result.charges_lost == 0
        assert result.rollbacks == 1
    finally:
        await cluster.stop()
        await outside.child.stop()


async def test_zombie_frozen_in_a_charge_does_not_charge_after_it_is_replaced(tmp_path):
    """Its successor finds out at the bank what became of the charge. The twin's claim, result and sends are refused."""
    cluster = LocalCluster(tmp_path, coordinator_count=1)
    await asyncio.to_thread(cluster.prepare, {"kind": "manual", "pause_ms": 0})
    outside = await charges.start_bank(tmp_path)
    try:
        await cluster.start_coordinators()
        specs = bank.make_specs(cluster, outside.url, participants=3, transport="websocket")
        # A frozen wallet's request may time out. That fails its turn, which rightly logs a traceback.
        specs = with_wallet_on_first_host(specs)
        await asyncio.gather(*(cluster.start_participant(spec) for spec in specs))
        await cluster.call("PUT", "/v1/policy", bank.POLICY)
        await outside.wait_charge()
        cashier = next(spec for spec in specs if ("cashier", "main") in spec.agents)
        frozen = cluster.participants[cashier.id]
        frozen.ended_on_purpose = True
        charge = await outside.wait_charge()
        frozen.signal(signal.SIGSTOP)
        try:
            await cluster.start_participant(cashier)

            async def begun():
                found = await recovery_of(cluster)
                return found and found["state"] == "running" and found["incarnation"] == 2

            await until(begun, "incarnation 2 runs")
        finally:
            frozen.signal(signal.SIGCONT)
        assert await asyncio.wait_for(frozen.wait(), 30) == EXIT_ENDED
        log = frozen.log.read_text()
        assert "ended: FencedError: " in log
        assert "Traceback" not in log
        await outside.wait_charge()
        await bank.last_epoch(cluster)
        result = bank.Result(participants=3)
        await bank.verify(cluster, outside, result)
        assert result.problems == []
        assert [bank_charge.order for bank_charge in outside.charges()].count(charge.order) == 1
        assert result.rollbacks == 1
    finally:
        await cluster.stop()
        await outside.child.stop()


def with_wallet_on_first_host(specs):
    """Move the wallet away from the cashier, which runs on the second host."""
    wallet = ("wallet", "main")
    first, second, *others = specs
    first = msgspec.structs.replace(first, agents=(*first.agents, wallet))
    second = msgspec.structs.replace(second, agents=tuple(agent for agent in second.agents if agent != wallet))
    return [first, second, *others]
