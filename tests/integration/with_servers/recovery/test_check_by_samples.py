"""The page's preview of going back costs about the same with many sleeping agents as with few."""

from functools import partial

import pytest

from participant import Agent, value
from participant.runtime.cluster.operators import state_check
from participant.runtime.persistence.epochs import writer
from protocol.errors import ObjectCorrupt
from protocol.limits import SLEEPERS_FILED_AT
from protocol.offline.reader import EpochReader
from protocol.restore.damage import check_epoch
from tests.integration.in_process.sleep.damaged_packs import damage
from tests.integration.in_process.sleep.sleeping_guests import ANN, Do, Guest, crowd, filed
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

COUNT = 3 * SLEEPERS_FILED_AT + 10


class Unfit(Agent, kind="guest"):
    did = value(int, default=0)


async def test_check_samples_sleeping_agents_but_counts_them_exactly(tmp_path, monkeypatch):
    """Many agents sleep in files, and a few are then forgotten, changed or added.

    A sampled check must decode few of them, and its totals must still equal those of a full check.
    """
    decoded = []
    read = state_check.read_fields
    async with shop(tmp_path) as world:

        async def check(**body):
            status, plan = await world.call("POST", f"/v1/epochs/{epoch}/check", {"brief": True, **body})
            assert status == 200, plan
            return plan

        host = await world.join("p1", hosts=[Guest], idle_after=0.01)
        await host.call(ANN, Do("remind"))
        await until(lambda: host.statistics()["agents_asleep"])
        await crowd(host, ANN, COUNT - 1)
        for agent, what in (("guest/0", "forget"), ("guest/777", "forget"), ("guest/778", "a"), ("guest/new", "a")):
            await host.call(agent, Do(what))
        epoch = (await world.call("POST", "/v1/epochs", {"wait": True}))[1]["epoch"]
        await world.call("POST", f"/v1/epochs/{epoch}/pin", {"name": "kept"})
        whole = await check()
        total = whole["counts"]["matched"]
        assert total >= COUNT - 1
        assert whole["unread"] == {}

        monkeypatch.setattr(state_check, "read_fields", lambda *given: decoded.append(1) or read(*given))
        plan = await check(samples=True)
        assert 0 < len(decoded) < COUNT / 4, "by the participant"
        assert plan["counts"]["matched"] < COUNT / 4, "by the coordinator"
        assert plan["ok"] is True
        assert plan["counts"]["matched"] + plan["unread"]["guest"] == total

        for hosts, fate in (([Unfit], "refused"), ([], "unclaimed")):
            await world.crash("p1")
            await world.join("p1", hosts=hosts)
            plan = await check(samples=True)
            assert plan["counts"][fate] + sum(plan["unread"].values()) == total
            assert not plan["ok"]
        assert plan["unread"] == {}


@pytest.mark.thorough(but=["turn"])
async def test_damage_is_found_in_a_sleeper_that_is_no_sample(inn, monkeypatch):
    monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=12))
    await inn.restart()
    for letter in "abcdefghijk":
        await inn.do(f"guest/{letter}", letter)
    older = await inn.epoch()
    await inn.do("guest/z", "fragile")
    epoch = await filed(inn, 12)
    damage(inn.store, b"fragile")
    reader = EpochReader.open(inn.store, epoch.number, samples=True)
    assert "guest/z" not in reader.agents()
    with pytest.raises(ObjectCorrupt, match=f"epoch {older.number} is the newest without it.*guest/z"):
        check_epoch(inn.store, reader, lambda: True)
