"""Forgetting and erasing agents by a pattern, the cost of the search, and an erasure that outlives its leader."""

import signal
from collections import Counter

import pytest

from cleancut import Say
from participant.runtime.cluster.hosting import forgetting
from participant.runtime.lifecycle.erasure import Erasure
from protocol.agent_selection import AgentPattern
from protocol.epochs import layers
from protocol.errors import Refused
from tests.integration.with_servers.security.erasure_rig import (
    ANN,
    BOB,
    PRIVATE,
    PUBLIC,
    SHORT_RETENTION,
    serve_customers,
)
from tests.support.waiting import until


def test_only_star_and_question_mark_are_special():
    pattern = AgentPattern("customer/a.[1]?-*")
    assert "customer/a.[1]é-" in pattern
    assert not any(agent in pattern for agent in ("customer/ax[1]x-", "customer/a.1x-", "customer/A.[1]x-"))


@pytest.mark.parametrize("text", ["", "*", "*/ann", "customer", "customer/", None])
def test_a_pattern_needs_one_kind_and_a_name(text):
    with pytest.raises(Refused, match="as in customer/test-"):
        AgentPattern(text)


@pytest.mark.thorough(but=["folder"])
@pytest.mark.parametrize("site", ["folder", "database", "raft"], indirect=True)
async def test_a_pattern_erases_its_forgotten_agents_and_no_others(site, monkeypatch):
    monkeypatch.setattr(forgetting, "_PAGE_MAX", 2)
    team = await serve_customers(site)
    agents = ["customer/a", ANN, "customer/anna", "customer/aé"]
    for agent in agents:
        await team.call(agent, Say(PRIVATE))
    await site.command("epoch trigger")
    team = await site.restart("p2")
    assert "forget --match 'customer/a*'" in await site.command("agent erase --match customer/a* --yes", code=6)
    assert "would forget 4 agents" in await site.command("agent forget --match customer/a*", code=6)
    assert "no agent matches" in await site.command("agent forget --match customer/z* --yes", code=3)
    assert await team.client.forget_agents("customer/a*", dry_run=True) == agents
    assert "forgot 1 agent" in await site.command("agent forget --match customer/a?n --yes")
    assert len(await team.client.forget_agents("customer/a*")) == 3

    assert "would erase 4 agents" in await site.command("agent erase --match customer/*", code=6)
    assert "would erase 6 messages" in await site.command("agent erase --match customer/* --dry-run")
    assert site.outside_epochs(PRIVATE)
    report = await team.client.erase_agents("customer/*")
    assert report["agents"] == agents
    assert report["skipped"] == [BOB]
    assert site.outside_epochs(PRIVATE) == set()
    newest = (await site.command("status --json"))["epochs"]["newest"]
    assert report["epochs"][-1]["epoch"] < newest
    assert await team.call(BOB, Say(PUBLIC)) == f"{PUBLIC} {PUBLIC}"
    await site.command(SHORT_RETENTION)
    await site.command("agent erase --match customer/a* --yes")
    assert site.holding(PRIVATE) == set()


async def test_a_pattern_finds_sleeping_agents(site, monkeypatch):
    monkeypatch.setattr(forgetting, "_PAGE_MAX", 2)
    team = await site.start(idle_after=0.01)
    await site.command("policy set --interval 100ms --pause 0s")
    agents = ["customer/a", "customer/a1", "customer/a2", "customer/a3"]
    for agent in (*agents, BOB):
        await team.call(agent, Say(""))
    await until(lambda: not list(team._running().roster.hosts))
    assert await team.client.forget_agents("customer/a*") == agents
    assert await team.client.forget_agents("customer/*", dry_run=True) == [BOB]


async def test_a_layer_that_epochs_share_is_searched_once(site, monkeypatch):
    team = await serve_customers(site)
    for number in range(4):
        await team.call(f"customer/{number}", Say(""))
        await site.command("epoch trigger")
    await site.command(f"agent forget {ANN}")
    searched = []
    skim = layers.skim_layer
    monkeypatch.setattr(layers, "skim_layer", lambda *arguments: searched.append(arguments[2]) or skim(*arguments))
    assert len((await site.command(f"agent erase {ANN} --dry-run --json"))["epochs"]) >= 4
    assert set(Counter(searched).values()) == {1}


@pytest.mark.parametrize("site", ["raft"], indirect=True)
async def test_the_next_leader_continues_an_erasure(site, monkeypatch):
    await serve_customers(site)
    await site.command(f"agent forget {ANN}")
    phases = Counter()
    run_phase = Erasure._run_phase
    coordinator = site.shop.made.c1

    async def kill_leader_in_purge(self, request, findings):
        phases[request.phase] += 1
        if request.phase == "purge" and phases["purge"] == 1:
            await coordinator.end(signal.SIGKILL)
            await coordinator.start()
        await run_phase(self, request, findings)

    monkeypatch.setattr(Erasure, "_run_phase", kill_leader_in_purge)
    assert "erased 2 messages" in await site.command(f"agent erase {ANN}")
    assert phases == {"preview": 1, "check": 1, "erase": 1, "purge": 2, "search": 1}
    assert site.outside_epochs(PRIVATE) == set()
